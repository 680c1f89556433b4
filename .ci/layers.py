"""Checks that imports between the folders of the `verdict` binary point down only. Tests itself first."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path, PurePath

BINARY = Path(__file__).resolve().parent.parent / "server/src/bin/verdict"
# From top to bottom. A module may import those to its right.
LAYERS = {
    (): ["main", "failure", "cli", "demo", "node", "web", "admin", "telemetry", "support"],
    ("web",): ["api", "console", "node", "common"],
}
WITHOUT_CLAP = {"web", "admin"}

COMMENT_OR_LITERAL = re.compile(r"""//[^\n]*|/\*.*?\*/|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.S)

Module = tuple[str, ...]


def paths(module: Module, source: str) -> Iterator[Module]:
    """Yields each path in the source. Groups are expanded, and `self` and `super` become paths from `crate`."""
    tokens = ["", "", *re.findall(r"\w+|::|\S", COMMENT_OR_LITERAL.sub(" ", source))]
    # For each open brace: the module that it is in, and the path before it if it opens a group.
    scopes: list[tuple[Module, Module]] = [(("crate", *module), ())]
    path: Module = ()
    for second_last, last, token in zip(tokens, tokens[1:], tokens[2:], strict=False):
        here, prefix = scopes[-1]
        if token == "::":
            continue
        if last != "::":
            if len(path) > 1:
                yield path
            path = prefix
        if token == "{":
            scopes.append(((*here, last) if second_last == "mod" else here, path))
            path = ()
        elif token == "}":
            scopes.pop()
            path = ()
        elif "as" in (last, token) or (last == "(" and second_last == "pub"):
            path = ()
        elif token == "super":
            path = (path or here)[:-1]
        elif token == "self":
            path = path or here
        else:
            path = (*path, token) if token.isidentifier() or token == "*" else ()


def problems(file: PurePath, source: str) -> Iterator[str]:
    module = tuple(part for part in file.with_suffix("").parts if part != "mod")
    used = sorted(set(paths(module, source)))
    if module[0] in WITHOUT_CLAP and any(path[0] == "clap" for path in used):
        yield f"{file}: uses clap: move the flags to cli"
    for parent, order in LAYERS.items():
        depth = len(parent)
        if module[:depth] != parent or module == parent:
            continue
        if module[depth] not in order:
            yield f"{file}: is in no layer: move it into one of {', '.join(order)}"
            continue
        allowed = order[order.index(module[depth]) :]
        for path in used:
            if path[: depth + 1] == ("crate", *parent) and "".join(path[depth + 1 : depth + 2]) not in allowed:
                yield f"{file}: imports {'::'.join(path)} from above: move what both need down"


def test_self() -> None:
    for file, source, expected in [
        ("web/mod.rs", "use crate::{admin::{cli, node as n}, support as s,};", 0),
        ("web/mod.rs", "use crate::{admin::{a, b}, cli::{self, Tx}};", 2),
        ("web/mod.rs", "fn f() { crate::node::run(); }", 1),
        ("web/mod.rs", "use super::cli;", 1),
        ("web/mod.rs", "use crate::*;", 1),
        ("web/mod.rs", "mod tests { use super::*; } use super::demo;", 1),
        ("web/mod.rs", '// crate::cli\nconst A: &str = "crate::cli }";', 0),
        ("admin/views/a.rs", "use super::super::super::web;", 1),
        ("admin/a.rs", "#[derive(clap::Args)] struct A;", 1),
        ("web/console/mod.rs", "use super::common::Site; pub(super) fn f() {}", 0),
        ("web/console/a.rs", "use crate::web::Site;", 1),
        ("loose.rs", "", 1),
    ]:
        found = list(problems(PurePath(file), source))
        if len(found) != expected:
            sys.exit(f"the check of layers is broken: expected {expected} problems in {source!r}, got {found}")


def main() -> None:
    test_self()
    files = sorted(BINARY.rglob("*.rs"))
    if not files:
        sys.exit(f"no source files in {BINARY}")
    found = [text for file in files for text in problems(file.relative_to(BINARY), file.read_text("utf-8"))]
    if found:
        sys.exit("\n".join(found))
    print(f"imports point down in {len(files)} files")


if __name__ == "__main__":
    main()
