"""Writes the duration of each test to the file that VERDICT_TEST_REPORT names, in JUnit's format."""

import sys
import unittest
from pathlib import Path
from xml.etree import ElementTree


def report_to(path):
    class TimedResult(unittest.TextTestResult):
        def stopTestRun(self):
            super().stopTestRun()
            suite = ElementTree.Element("testsuite")
            for name, seconds in self.collectedDurations:
                case = {"classname": sys.argv[0], "name": name.split()[0], "time": f"{seconds:.3f}"}
                ElementTree.SubElement(suite, "testcase", case)
            Path(path).write_bytes(ElementTree.tostring(suite))

    unittest.TextTestRunner.resultclass = TimedResult
