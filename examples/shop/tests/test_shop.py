"""The example prints what its page shows.

Usage: test_shop.py PATH_OF_THE_VERDICT_BINARY
"""

import subprocess
import sys
import unittest
from pathlib import Path

from rig import BINARY
from rig.ports import free_ports

EXAMPLE = Path(__file__).resolve().parents[1]


class Shop(unittest.TestCase):
    def test_the_orders_end_as_the_page_says(self):
        command = [sys.executable, EXAMPLE / "run.py", f"--verdict={BINARY}", f"--port={free_ports(12)[0]}"]
        expected = (EXAMPLE / "README.md").read_text().split("```text\n")[1].split("```")[0]
        self.assertEqual(subprocess.check_output(command, text=True), expected)


if __name__ == "__main__":
    unittest.main()
