"""Measures for how long points delay the commits of 16 clients. Run it on an idle machine.

Usage: python pauses.py PATH_OF_THE_VERDICT_BINARY
"""

import statistics
import unittest

import points

ROUNDS = 20


class Pauses(points.Points):
    def test_pauses(self):
        self.begin("bank", "shop", "stock")
        # More commits would take both cores of a small machine.
        with self.load(pause=1):
            for verb in ("dump", "create"):
                pauses = [self.take(verb)[1]["paused_ms"] for _ in range(ROUNDS)]
                print(f"point {verb}: median {statistics.median(pauses)} ms, longest {max(pauses)} ms")


if __name__ == "__main__":
    unittest.main()
