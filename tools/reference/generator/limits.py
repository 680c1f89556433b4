"""limits.md: the values of the constants that limits.toml names, and the limits in the configuration."""

import re
from collections import Counter
from datetime import timedelta
from typing import Any

from .configuration import Files
from .markdown import table
from .source import ROOT, SourceError, check_described, evaluate, find_one, read, read_texts, rust_files

# Code that limits nothing in the product.
SKIPPED = re.compile(r"/(demo|testkit|tests)/|/tests\.rs$")
CONSTANT = re.compile(r"^ *(?:pub\S* )?const ((?:\w+_)?(?:MAX|LONGEST)(?:_\w+)?): [^=]+=\s+([^;]+);", re.MULTILINE)


def find_constants() -> dict[str, str]:
    """The expression of each constant, by `FILE NAME`. The second of a name in one file is `FILE NAME#2`."""
    constants = {}
    members = re.findall(r'"(.*?)"', find_one("Cargo.toml", r"\nmembers = \[(.*?)\]"))
    crates = [crate.relative_to(ROOT) for member in members for crate in ROOT.glob(member)]
    for crate in crates:
        if crate.parts[0] in ("examples", "sim-tests"):
            continue
        for path in rust_files(f"{crate}/src"):
            seen: Counter[str] = Counter()
            for name, expression in [] if SKIPPED.search(path) else CONSTANT.findall(read(path)):
                seen[name] += 1
                constants[f"{path} {name}" + (f"#{seen[name]}" if seen[name] > 1 else "")] = expression
    return constants


def format_value(value: int | timedelta, unit: str) -> str:
    """In the largest unit that gives a whole number."""
    if isinstance(value, timedelta):
        value, unit = value // timedelta(milliseconds=1), "ms"
    larger = {
        "bytes": {"MiB": 1 << 20, "KiB": 1 << 10},
        "ms": {"days": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1000},
    }
    for name, size in larger.get(unit, {}).items():
        if value % size == 0:
            return f"{value // size:,} {name}"
    return f"{value:,} {unit}".strip()


def limit_row(limit: dict[str, Any], constants: dict[str, str]) -> list[str]:
    if unknown := limit.keys() - {"what", "constant", "match", "unit", "beyond"}:
        raise SourceError(f"limits.toml has unknown fields: {sorted(unknown)}")
    expression = constants[limit["constant"]] if "constant" in limit else find_one(*limit["match"])
    return [limit["what"], format_value(evaluate(expression), limit.get("unit", "")), limit["beyond"]]


def render(files: Files) -> list[str]:
    texts, constants = read_texts("limits"), find_constants()
    shown = [limit["constant"] for limits in texts["fixed"].values() for limit in limits if "constant" in limit]
    unlisted = [f"{path} {name}" for path, names in texts["unlisted"].items() for name in names.split()]
    check_described("constants that may be limits", constants, shown + unlisted, "limits")
    configurable = [
        [f"`{name}`", key.default, f"[{scope}](configuration.md#{scope}-{name.partition('.')[0]})", key.meaning]
        for scope, keys in (("cluster", files.cluster), ("node", files.node))
        for name, key in keys.items()
        if name.startswith("limits.") or name in texts["other_keys"]
    ]
    blocks = [
        "# Limits",
        "## Configurable limits",
        texts["configurable"],
        table(["Key", "Default", "Set for the", "What it limits"], configurable),
        "## Fixed limits",
    ]
    for title, limits in texts["fixed"].items():
        rows = [limit_row(limit, constants) for limit in limits]
        blocks += [f"### {title}", table(["What", "At most", "Beyond it"], rows), texts["notes"].get(title, "")]
    return blocks
