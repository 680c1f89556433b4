"""The example participant passes `verdict participant check`, and the check reports each case as it ends.

Usage: test_check.py PATH_OF_THE_VERDICT_BINARY
"""

import json
import re
import shlex
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from rig import BINARY, ROOT
from rig.ports import free_ports
from rig.tiers import only_in_full


def documented_command() -> list[str]:
    """Its last argument starts the participant."""
    page = (ROOT / "docs/any-language.md").read_text().replace("\\\n", "")
    (line,) = re.findall(r"^verdict (participant check .*participant\.py.*)", page, re.M)
    line = line.replace("7501", str(free_ports(1)[0])).replace("exec python", f"exec {sys.executable}")
    return [str(BINARY), *shlex.split(line)]


@only_in_full
class Check(unittest.TestCase):
    def test_the_example_passes(self) -> None:
        count = "SELECT total(NOT is_confirmed), total(is_confirmed) FROM booking"
        code = f'import sqlite3, sys; print(*map(int, sqlite3.connect(sys.argv[1]).execute("{count}").fetchone()))'
        flags = ["--effects", f"{sys.executable} -S -c '{code}' $DATA/rooms.db", "--output=json"]
        cases = json.loads(subprocess.run([*documented_command(), *flags], cwd=ROOT, stdout=subprocess.PIPE).stdout)
        others = {case["case"]: case["problem"] for case in cases if not case["passed"]}
        self.assertEqual(others, {"ReadOnlyIsRemembered": None, "RecordsAreDeleted": None})

    def test_results_are_printed_at_once_and_outlast_failed_starts(self) -> None:
        *command, run = documented_command()
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # Each start but the first fails, with a status that shows whether the first case was printed by then.
        run = f"mkdir {folder}/started 2>/dev/null && {run}; grep -q ^ok {folder}/output && exit 7; exit 8"
        with (folder / "output").open("w") as output:
            code = subprocess.run([*command, run], cwd=ROOT, stdout=output).returncode
        text = (folder / "output").read_text()
        self.assertRegex(text, r"^ok +CommitAndRollback\nFAILED +SeparateBranches: .*does not start.*status: 7\n")
        self.assertRegex(text, r"(?s)FAILED +Inquire: .*\n\n\d+ cases, \d+ failed, 0 skipped\n$")
        self.assertEqual(code, 1)


if __name__ == "__main__":
    unittest.main()
