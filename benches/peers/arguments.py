"""Types of command-line arguments. They refuse a mistake before minutes are spent on measuring."""

import argparse
import shutil
from pathlib import Path


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text} is not a whole number above 0")
    return int(text)


def executable(text: str) -> Path:
    path = shutil.which(text)
    if not path:
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return Path(path).absolute()


def output_file(text: str) -> Path:
    path = Path(text)
    if path.is_dir() or not path.parent.is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a file in an existing folder")
    return path
