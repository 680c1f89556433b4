"""Runs rows of failures.py. It checks the outcomes, and that each failure is overcome while it lasts.

Usage: python test_failures.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import sys
import unittest

from faults.network import enter_own_network
from faults.rows import FULL_RATE, ROWS
from faults.site import Site
from faults.work import PATIENCE
from rig.tiers import IS_FULL
from test_scenarios import DRIVERS

OF_NODES = ["half-one", "disk-busy", "half-apps", "disk-follower", "half-databases"]
# Outside of a full run, each of these rows has one driver.
OF_SDKS = [("app-killed", "python"), ("app-frozen", "typescript"), ("leader-cut", "java"), ("app-killed-key", "go")]


def cases():
    if IS_FULL:
        return [(name, sdk) for name in ROWS for sdk in DRIVERS]
    return [(name, "rust") for name in OF_NODES] + OF_SDKS


class Failures(unittest.TestCase):
    def test_locks_are_freed_and_commits_go_on(self):
        site = Site(self.enterContext(contextlib.ExitStack()), {sdk for _, sdk in cases()})
        self.addCleanup(lambda: print(site.logs(), file=sys.stderr))
        for name, sdk in cases():
            with self.subTest(row=name, sdk=sdk):
                # A busy machine has no steady rate.
                measures = [each for each in ROWS[name].run(site, sdk) if each.goal and each.what != FULL_RATE]
                self.assertEqual([each for each in measures if each.seconds > PATIENCE], [])


if __name__ == "__main__":
    if reason := enter_own_network():
        print(reason if IS_FULL else f"skipped: {reason}")
        sys.exit(IS_FULL)
    unittest.main()
