"""Reads the source code and the hand-written texts, strictly."""

import json
import math
import re
import tomllib
from collections.abc import Iterable
from datetime import timedelta
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]


class SourceError(Exception):
    """The code cannot be read as expected, or a hand-written text does not match it."""


def read(path: str) -> str:
    """A file of the repository, without its module of Rust tests."""
    if not (ROOT / path).is_file():
        raise SourceError(f"{path} is missing: correct its path in tools/reference/generator")
    text = (ROOT / path).read_text(encoding="utf-8")
    return re.sub(r"(?ms)^#\[cfg\(test\)\]\nmod \w+ \{$.*?^\}$", "", text)


def read_texts(page: str) -> dict[str, Any]:
    return tomllib.loads(read(f"tools/reference/generator/{page}.toml"))


def rust_files(folder: str) -> list[str]:
    return sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / folder).rglob("*.rs"))


def find_one(path: str, pattern: str) -> str:
    """The first group of a pattern that must match exactly once."""
    found: list[str] = re.findall(pattern, read(path), re.DOTALL)
    if len(found) != 1:
        raise SourceError(f"{path} has {len(found)} matches of `{pattern}`, not 1: adapt tools/reference/generator")
    return found[0]


def check_described(what: str, in_code: Iterable[str], described: Iterable[str], page: str) -> None:
    """Fails unless the texts of a page cover exactly the names that the code has."""
    actual, known = set(in_code), set(described)
    problems = [f"add {name}" for name in sorted(actual - known)]
    problems += [f"remove {name}" for name in sorted(known - actual)]
    if problems:
        raise SourceError(f"the {what} have changed. In tools/reference/generator/{page}.toml: {'; '.join(problems)}")


def evaluate(expression: str) -> int | timedelta:
    """A Rust expression that is a product or a shift of integers, or a `Duration` of one."""
    if time := re.fullmatch(r"Duration::from_(secs|millis)\((.*)\)", expression):
        return timedelta(milliseconds=1000 if time[1] == "secs" else 1) * _integer(time[2])
    return _integer(expression)


def _integer(expression: str) -> int:
    parts = re.fullmatch(r"([\d_]+(?: \* [\d_]+)*)(?: << (\d+))?", expression)
    if not parts:
        raise SourceError(f"`{expression}` cannot be evaluated: extend tools/reference/generator/source.py")
    return math.prod(map(int, parts[1].split(" * "))) << int(parts[2] or 0)


def as_toml(expression: str) -> str:
    """A Rust literal, duration or enum variant, as a configuration file has it."""
    if expression.startswith(("[", '"')):
        return json.dumps(json.loads(expression))
    if expression.isalpha():
        return f'"{expression.lower()}"'
    value = evaluate(expression)
    if isinstance(value, timedelta) and value.microseconds:
        return f'"{value // timedelta(milliseconds=1)}ms"'
    return f'"{value.total_seconds():g}s"' if isinstance(value, timedelta) else str(value)
