"""Checks that imports between the crates of the `verdict` binary and within the SDKs point down only, and that tests
take their tools from the test kit. Tests itself first."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path, PurePath

import sdk_folders
from files import listed

ROOT = Path(__file__).resolve().parents[2]
SERVER = ROOT / "server"
# From top to bottom. A crate may depend on those to its right.
CRATES = ["cli", "relay", "demo", "node", "web", "admin", "telemetry", "support", "engine"]
# The same for the modules of a crate.
LAYERS = {"web": ["api", "console", "node", "common"]}
WITHOUT_CLAP = {"web", "admin"}

PRODUCT = [PurePath("server", crate, "src") for crate in CRATES]

SOURCES = [
    "*.py",
    "*.rs",
    "*.ts",
    "*.js",
    "*.mjs",
    "*.java",
    "*.go",
    ":!.ci",
    ":!tools/checks",
    ":!client/testkit",
    ":!tests/support",
    # Users run it with an installed `verdict`, which comes without the test kit.
    ":!examples/shop/run.py",
]
# These look only into strings. A message may name a command, such as `.ci/setup`.
STARTS_NODES = r"""(?:["']|\} )(?:serve|dev)(?:["'],\s*(?:f?["'`]--|\*|\.\.\.)| --)|(?:, | \[)["'](?:serve|dev)["']\]"""
KIT_RULES = {
    r"""["'](?:[./]*/)?\.ci(?:/[\w./-]*)?["']""": "uses a file of .ci/: move that to tests/support",
    r"""["'/](?:initdb|mariadb-install-db)["']""": "creates a database server: run verdict-test-server",
    STARTS_NODES: "starts nodes: use the launcher of its language, see MAY_START_NODES in tools/checks/layers.py",
}
MAY_START_NODES = (
    # The launchers.
    "sdk/go/verdicttest/",
    "sdk/java/verdict-testing/src/main/",
    "sdk/python/src/verdict/_nodes.py",
    "sdk/typescript/src/nodes.ts",
    "server/demo/src/",
    "server/cli/src/",
    "server/tests/suite/support/node_process.rs",
    # Their subject is `verdict dev`, a printed command, or a start that is refused.
    "deploy/tests/test_packages.py",
    "tools/reference/generator/keys.py",
    "examples/python/tests/test_examples.py",
    "sdk/python/tests/test_first_examples.py",
    "tests/console/cluster.js",
    "tests/scenarios/test_passwords.py",
    "server/tests/suite/api/oversized_settings.rs",
    *(f"server/tests/suite/cli/{name}.rs" for name in ("basics", "config", "dev")),
    *(f"server/tests/suite/cluster/{name}.rs" for name in ("backup/mod", "settings", "tls")),
    # It runs the three nodes of `verdict init` with TLS. Go's launcher is public, and has one plain node.
    "sdk/go/tests/client_test.go",
    # It runs Verdict and the other systems under the same supervision.
    "benches/peers/servers.py",
)
# It names files of old commits.
RECORDER = "tests/releases/record.py"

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


def module_of(file: PurePath) -> Module:
    return tuple(part for part in file.with_suffix("").parts if part != "mod")


def problems(file: PurePath, source: str) -> Iterator[str]:
    """`file` is relative to `server/`."""
    crate = file.parts[0]
    module = module_of(file.relative_to(f"{crate}/src"))
    used = sorted(set(paths(module, source)))
    # Only the crate of an enum can name its values for clap.
    if crate in WITHOUT_CLAP and any(path[0] == "clap" and path[1] != "ValueEnum" for path in used):
        yield f"{file}: uses clap: move the flags to cli"
    above = [path for path in used if path[0] in {f"verdict_{name}" for name in CRATES[: CRATES.index(crate)]}]
    if (order := LAYERS.get(crate)) and module != ("lib",):
        if module[0] in order:
            above += [path for path in used if path[0] == "crate" and path[1] not in order[order.index(module[0]) :]]
        else:
            yield f"{file}: is in no layer: move it into one of {', '.join(order)}"
    yield from (f"{file}: imports {'::'.join(path)} from above: move what both need down" for path in above)


def kit_bypasses(file: str, source: str) -> list[str]:
    rules = [rule for rule in KIT_RULES if rule != STARTS_NODES or not file.startswith(MAY_START_NODES)]
    return [f"{file}: {KIT_RULES[rule]}" for rule in rules if re.search(rule, source)]


def test_self() -> None:
    for source, expected in [
        ('ROOT / ".ci"', 1),
        ("'../.ci/a.py', 'bin/initdb'", 2),
        ('"run .ci/setup" # initdb', 0),
        ('[BINARY, "serve", f"--config={path}"]', 1),
        ('spawn(VERDICT, ["dev", ...flags])', 1),
        ('[BINARY, "dev"]', 1),
        ('f"{BINARY} serve --config a"', 1),
        ('ask("serve", database=url) # `verdict dev --port`', 0),
    ]:
        if len(kit_bypasses("a.py", source)) != expected:
            sys.exit(f"the check of the test kit is broken: expected {expected} problems in {source!r}")
    for file, source, expected in [
        ("web/src/lib.rs", "use verdict_admin::{cli, node as n}; use crate::api;", 0),
        ("web/src/lib.rs", "use verdict_cli::{Tx, tx::Saga};", 2),
        ("node/src/a.rs", "fn f() { verdict_relay::run(); }", 1),
        ("web/src/node.rs", "use crate::{common::{a, b}, api::{self, Route}};", 2),
        ("web/src/node.rs", "use super::api;", 1),
        ("web/src/node.rs", "use crate::*;", 1),
        ("web/src/node.rs", "mod tests { use super::*; } use super::console;", 1),
        ("web/src/node.rs", '// crate::api\nconst A: &str = "crate::api }";', 0),
        ("web/src/common/a.rs", "use super::super::api;", 1),
        ("admin/src/a.rs", "#[derive(clap::Args)] struct A;", 1),
        ("web/src/console/mod.rs", "use super::common::Site; pub(super) fn f() {}", 0),
        ("web/src/console/a.rs", "use crate::Site;", 1),
        ("web/src/loose.rs", "", 1),
    ]:
        found = list(problems(PurePath(file), source))
        if len(found) != expected:
            sys.exit(f"the check of layers is broken: expected {expected} problems in {source!r}, got {found}")


def main() -> None:
    test_self()
    files = sorted(file for folder in PRODUCT for file in (ROOT / folder).rglob("*.rs"))
    if not files:
        sys.exit(f"no source files in {SERVER}")
    found = [text for file in files for text in problems(file.relative_to(SERVER), file.read_text("utf-8"))]
    sources = [file for file in listed(*SOURCES) if file != RECORDER]
    found += [text for file in sources for text in kit_bypasses(file, (ROOT / file).read_text("utf-8"))]
    found += sdk_folders.check()
    if found:
        sys.exit("\n".join(found))
    print(f"imports point down in {len(files)} files")


if __name__ == "__main__":
    main()
