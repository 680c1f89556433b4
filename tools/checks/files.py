"""Lists the files that the checks read."""

import subprocess
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def listed(*paths: str) -> list[str]:
    """The files that match Git's path patterns, also those that are not added yet."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *paths]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    return sorted({name for name in names if (ROOT / name).is_file()})


def linted(*paths: str) -> list[str]:
    lines = (ROOT / ".ci/unlinted.txt").read_text().splitlines()
    skipped = [line for line in lines if line and not line.startswith("#")]
    return [name for name in listed(*paths) if not any(fnmatch(name, pattern) for pattern in skipped)]
