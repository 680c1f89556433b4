"""The conformance suite against a branch table that Python serves.

Usage: python test_conformance.py PATH_OF_THE_VERDICT_BINARY
"""

import subprocess
import sys
import unittest
from pathlib import Path
from urllib.parse import urlsplit

from rig import BINARY
from rig.databases import MariaDb
from rig.ports import free_ports
from rig.tiers import only_in_full


class Conformance(unittest.TestCase):
    def check(self, script, arguments):
        """Some cases kill the participant."""
        address, program = f"127.0.0.1:{free_ports(1)[0]}", f"{sys.executable} {Path(__file__).with_name(script)}"
        run = f"exec {program} {address} {arguments}"
        payloads = ["--payload", "work", "--refused", "no", "--read-only", "read"]
        command = [BINARY, "participant", "check", f"http://{address}", *payloads, "--run", run]
        checked = subprocess.run([*command, "--effects", f"{program} effects {arguments}"], capture_output=True, text=True)
        self.assertEqual(checked.returncode, 0, checked.stdout + checked.stderr)

    def test_a_branch_table_conforms(self):
        self.check("conforming.py", "$DATA/work.db")

    @only_in_full
    def test_a_branch_table_with_sessions_conforms(self):
        server = MariaDb()
        self.addCleanup(server.stop)
        for driver in ("pymysql", "asyncmy"):
            with self.subTest(driver):
                self.check("conforming_sessions.py", f"$DATA {urlsplit(server.url).port} {driver}")


if __name__ == "__main__":
    unittest.main()
