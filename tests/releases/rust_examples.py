"""Records the Rust examples of a release, or compiles those of all releases with today's crates."""

import argparse
import json
import lzma
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
FIXTURES = ROOT / "tests/releases/fixtures"
COMPAT = ROOT / "client/compat"
FIRST = "0.1.0"
BROKEN = "This breaks released Rust programs: see docs/upgrading-rust.md."


def published_edits(version: str) -> list[tuple[str, str]]:
    page = (ROOT / "docs/upgrading-rust.md").read_text("utf-8")
    return re.findall(r"^-(.*)\n\+(.*)$", page, re.M) if version == FIRST else []


def read(file: Path) -> Any:
    return json.loads(lzma.decompress(file.read_bytes()))


def write(file: Path, value: object) -> None:
    file.write_bytes(lzma.compress(json.dumps(value, indent=1).encode()))


def record(version: str, sources: Path) -> None:
    folder = FIXTURES / version / "rust"
    if not re.fullmatch(r"\d+\.\d+\.\d+", version):
        sys.exit("write the version as three numbers, such as 0.1.4")
    if folder.exists():
        sys.exit(f"{folder} exists: move it away to record the release again")
    examples = {}
    for file in sorted(file for it in sources.glob("examples/*/Cargo.toml") for file in it.parent.rglob("*")):
        name = file.relative_to(sources)
        if file.is_file() and name.parts[2] not in ("tests", "README.md"):
            examples[name.as_posix()] = file.read_text("utf-8")
    folder.mkdir(parents=True)
    write(folder / "examples.json.xz", examples)


def releases() -> list[str]:
    found = {path.parents[1].name for path in FIXTURES.glob("*/rust/examples.json.xz")}
    versions = {FIRST, "0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5", *found}
    return sorted(versions, key=lambda version: [int(part) for part in version.split(".")])


def adapt(name: str, text: str, version: str) -> str:
    """Makes the edits that the manual asks of users, and gives each package and program a name of its own."""
    if not name.endswith("Cargo.toml"):
        for old, new in published_edits(version):
            text = text.replace(old, new)
        return text
    # The name of a package cannot have dots.
    suffix = version.replace(".", "-")
    text = re.sub(r'(?m)^name = "(.*)"', rf'name = "\1-{suffix}"', text)
    text = re.sub(r"(?m)^(verdict-example-\S+) = \{", rf'\1 = {{ package = "\1-{suffix}",', text)
    if version == FIRST:
        facade = f'verdict-client = {{ package = "verdict-compat", path = {json.dumps(str(COMPAT))}'
        text = text.replace("verdict-client = { workspace = true", facade)
    return text.replace("[lints]\nworkspace = true", '[lints]\nrust.warnings = "allow"')


def without_test_settings(name: str, text: str) -> str:
    """Drops the lines of a manifest that only turn tests off, which `cargo check` does not compile."""
    if not name.endswith("Cargo.toml"):
        return text
    return re.sub(r"(?m)^(doc)?test = false\n", "", text).replace("[lib]\n\n", "")


def select_packages(examples: dict[str, dict[str, str]]) -> list[str]:
    """Takes the files by release, and returns one folder for each distinct package. Cargo adds their dependencies."""
    folders: dict[object, str] = {}
    for version, files in examples.items():
        for package in sorted({name.split("/")[1] for name in files}):
            names = [name for name in files if name.startswith(f"examples/{package}/")]
            own = frozenset((name, without_test_settings(name, files[name])) for name in names)
            # The first release compiles with another crate.
            folders.setdefault((version == FIRST, own), f"{version}/examples/{package}")
    return list(folders.values())


def compile_examples() -> None:
    """They form a workspace of their own, with today's crates and lock file."""
    workspace = ROOT / "target/released-examples"
    shutil.rmtree(workspace, ignore_errors=True)
    examples = {version: read(FIXTURES / version / "rust/examples.json.xz") for version in releases()}
    for version, files in examples.items():
        for name, text in files.items():
            (workspace / version / name).parent.mkdir(parents=True, exist_ok=True)
            (workspace / version / name).write_text(adapt(name, text, version), "utf-8")
    manifest = (ROOT / "Cargo.toml").read_text("utf-8").replace('{ path = "', '{ path = "../../')
    # verdict-server exports all of this crate, which compiles without the binary's dependencies.
    manifest = manifest.replace('path = "../../server",', 'package = "verdict-engine", path = "../../server/engine",')
    members = f"members = {json.dumps(select_packages(examples))}"
    manifest = re.sub(r"members = \[.*?\]", members, manifest, count=1, flags=re.S)
    (workspace / "Cargo.toml").write_text(manifest, "utf-8")
    shutil.copy(ROOT / "Cargo.lock", workspace)
    if subprocess.run(["cargo", "check", "--quiet", "--offline", "--workspace"], cwd=workspace).returncode:
        sys.exit(BROKEN)
    print(f"the Rust examples of {', '.join(releases())} compile")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("compile", help="compiles the examples")
    recording = commands.add_parser("record")
    recording.add_argument("version", help="such as 0.1.4")
    recording.add_argument("sources", type=Path, help="a checkout of that release")
    arguments = parser.parse_args()
    if arguments.command == "record":
        record(arguments.version, arguments.sources)
    else:
        compile_examples()


if __name__ == "__main__":
    main()
