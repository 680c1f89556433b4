"""Checks that imports within an SDK point down its list of folders, `folders.txt`. Part of layers.py.

Each line of such a list is one layer: folders and files, then a colon and their job. The top layer comes first.
"""

import ast
import posixpath
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import PurePosixPath

from files import ROOT, listed

# The SDKs use the same names for the same jobs. Python's begin with an underscore.
NAMES = {"testing", "client", "adapters", "services", "events", "participant", "saga", "transaction", "guards", "db"}
NAMES |= {"rpc", "core"}

Sources = dict[str, str]
Imports = Callable[[str, Sources], Iterator[str]]


def python_imports(file: str, sources: Sources) -> Iterator[str]:
    package = ["verdict", *PurePosixPath(file).parts[:-1]]
    for node in ast.walk(ast.parse(sources[file])):
        if isinstance(node, ast.ImportFrom):
            start = package[: len(package) + 1 - node.level] if node.level else []
            start += node.module.split(".") if node.module else []
            paths = [[*start, alias.name] for alias in node.names]
        else:
            paths = [alias.name.split(".") for alias in node.names] if isinstance(node, ast.Import) else []
        for top, *path in paths:
            stems = [stem for parts in (path, path[:-1]) for stem in (parts, [*parts, "__init__"])]
            if top == "verdict":
                yield from [name for stem in stems if (name := "/".join(stem) + ".py") in sources][:1]


def typescript_imports(file: str, sources: Sources) -> Iterator[str]:
    for path in re.findall(r"""\b(?:from|import)\s*\(?["'](\.[^"']*)\.[jt]s["']""", sources[file]):
        if (name := posixpath.normpath(posixpath.join(posixpath.dirname(file), path + ".ts"))) in sources:
            yield name


# The folder with the list, the sources in it, their suffix, and how they import.
SDKS: list[tuple[str, str, str, Imports]] = [
    ("sdk/python", "src/verdict", ".py", python_imports),
    ("sdk/typescript", "src", ".ts", typescript_imports),
]


def problems(layers: str, sources: Sources, imports: Imports) -> Iterator[str]:
    lines = [line.partition(":")[0].split() for line in layers.splitlines() if not line.startswith("#")]
    depths = {entry: depth for depth, entries in enumerate(lines) for entry in entries}
    for entry in depths:
        if not any(name.startswith(entry) for name in sources):
            yield f"{entry} is listed and has no sources"
        if "/" in entry and entry.split("/")[0].lstrip("_") not in NAMES:
            yield f"{entry} is none of {', '.join(sorted(NAMES))}"
    entries = {
        name: max((entry for entry in depths if name.startswith(entry)), key=len, default="") for name in sources
    }
    for name, entry in entries.items():
        if not entry:
            yield f"{name} is in no listed folder"
            continue
        for other in sorted(set(imports(name, sources))):
            if depths.get(entries[other], len(lines)) < depths[entry]:
                yield f"{name} imports {other} from above: move what both need down"


def test_self() -> None:
    for imports, suffix, source, expected in [
        (python_imports, "py", "from ..rpc import Up", 1),
        (python_imports, "py", "def f():\n    from verdict.rpc.Up import a", 1),
        (python_imports, "py", "import verdict.rpc.Up", 1),
        (python_imports, "py", "from . import Down\nimport other.rpc.Up", 0),
        (typescript_imports, "ts", 'import type { A } from "../rpc/Up.js";', 1),
        (typescript_imports, "ts", 'await import("../rpc/Up.js");', 1),
        (typescript_imports, "ts", 'import "./Down.js";', 0),
    ]:
        sources = {f"rpc/Up.{suffix}": "", f"core/Down.{suffix}": source}
        if len(list(problems("rpc/: a\ncore/: b", sources, imports))) != expected:
            sys.exit(f"the check of the SDKs' folders is broken: expected {expected} problems in {source!r}")
    if len(list(problems("misc/: a", {"loose.py": ""}, python_imports))) != 3:
        sys.exit("the check of the SDKs' folders is broken: it accepts a wrong list")


def check() -> Iterator[str]:
    test_self()
    for sdk, folder, suffix, imports in SDKS:
        top = f"{sdk}/{folder}/"
        sources = {name.removeprefix(top): (ROOT / name).read_text("utf-8") for name in listed(f"{top}*{suffix}")}
        layers = (ROOT / sdk / "folders.txt").read_text("utf-8")
        yield from (f"{sdk}: {text}" for text in problems(layers, sources, imports))
