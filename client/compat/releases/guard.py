"""Records the Rust API and examples of a release, or checks today's crates against all recorded releases."""

import argparse
import hashlib
import json
import lzma
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from rust_api import Api

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
FIRST = "3d1344c"
# Not offered to users, so any release may change them.
INTERNAL = ("verdict_protocol::internal::", "verdict_server::internal::")
# Two spellings of one type in recorded signatures: the released one, and today's.
RESPELLED = [(r"MysqlResult<(.*)>", r"Result<\1, Error>")]


def public_api(sources: Path) -> set[str]:
    roots = {}
    for top in ("client", "proto", "raft-log", "server"):
        for lib in [*sources.glob(f"{top}/src/lib.rs"), *sources.glob(f"{top}/*/src/lib.rs")]:
            name = re.findall(r'name = "(.*)"', (lib.parents[1] / "Cargo.toml").read_text())[0]
            roots[name.replace("-", "_")] = lib
    if not roots:
        sys.exit(f"no library crates in {sources}")
    return {line for line in Api(roots).lines() if not line.startswith(INTERNAL)}


def kept_of_first(released: set[str]) -> set[str]:
    """Today's lines for the names of the first release, which has exceptions."""
    names = {line.split()[0] for line in released}
    names |= {name.replace("verdict_client", "verdict_compat") for name in names}
    return {line for line in public_api(ROOT) if line.split()[0] in names or line.startswith("verdict_proto::")}


def published_edits(commit: str) -> list[tuple[str, str]]:
    page = (ROOT / "docs/upgrading-rust.md").read_text("utf-8")
    return re.findall(r"^-(.*)\n\+(.*)$", page, re.M) if commit == FIRST else []


def manifest(released: str, commit: str) -> str:
    """Gives the package and its program names of their own, and leaves them to `cargo clippy --all-features`."""
    text = re.sub(r'(?m)^name = "(.*)"', rf'name = "\1-{commit}"', released)
    text = re.sub(r"(?m)^(verdict-example-\S+) = \{", rf'\1 = {{ package = "\1-{commit}",', text)
    if commit == FIRST:
        facade = 'verdict-client = { package = "verdict-compat", path = "../../../.."'
        text = text.replace("verdict-client = { workspace = true", facade)
    skipped = "test = false\nbench = false\ndoc = false\n"
    if "[[bin]]" in text:
        text = text.replace("[[bin]]\n", f'[[bin]]\nrequired-features = ["check"]\n{skipped}')
        text += "\n[features]\ncheck = []\n"
    else:
        text += f"\n[lib]\n{skipped}doctest = false\n"
    lints = '[lints]\nrust.deprecated = "allow"\nrust.unused = "allow"\nclippy.all = "allow"'
    return text.replace("[lints]\nworkspace = true", lints)


def digest(source: str) -> str:
    return hashlib.sha256(source.encode()).hexdigest()


def missing_members(commit: str) -> list[str]:
    """The workspace lists each example, because `sim mutants` does not expand patterns."""
    packages = sorted(path.relative_to(ROOT).as_posix() for path in HERE.glob(f"{commit}/examples/*"))
    return [package for package in packages if f'\n    "{package}",' not in (ROOT / "Cargo.toml").read_text()]


def record(commit: str, sources: Path) -> None:
    folder = HERE / commit
    if not re.fullmatch("[0-9a-f]{7}", commit):
        sys.exit("write the commit as seven hexadecimal digits")
    if folder.exists():
        sys.exit(f"{folder} exists: move it away to record the release again")
    api = kept_of_first(public_api(sources)) if commit == FIRST else public_api(sources)
    digests = {}
    for package in sorted(path.parent for path in sources.glob("examples/*/Cargo.toml")):
        for file in sorted(package.rglob("*")):
            name = file.relative_to(sources)
            if not file.is_file() or name.parts[2] in ("tests", "README.md"):
                continue
            source = file.read_text("utf-8")
            if file.name == "Cargo.toml":
                source = manifest(source, commit)
            else:
                digests[name.as_posix()] = digest(source)
                for old, new in published_edits(commit):
                    source = source.replace(old, new)
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(source, "utf-8")
    recorded = json.dumps({"examples": digests, "api": sorted(api)}, indent=1)
    (folder / "recorded.json.xz").write_bytes(lzma.compress(recorded.encode()))
    workspace = ROOT / "Cargo.toml"
    members = "".join(f'\n    "{member}",' for member in missing_members(commit))
    workspace.write_text(workspace.read_text().replace("\n]\n", f"{members}\n]\n", 1))
    subprocess.run(["cargo", "update", "--workspace", "--offline"], cwd=ROOT, check=True)


def problems(folder: Path, today: set[str]) -> Iterator[str]:
    recorded = json.loads(lzma.decompress((folder / "recorded.json.xz").read_bytes()))
    for line in recorded["api"]:
        if line not in today and not any(re.sub(old, new, line) in today for old, new in RESPELLED):
            yield f"{folder.name}: no longer true: {line}"
    for member in missing_members(folder.name):
        yield f"{member} is not compiled: add it to the members in Cargo.toml"
    for name, expected in recorded["examples"].items():
        source = (folder / name).read_text("utf-8")
        for old, new in published_edits(folder.name):
            source = source.replace(new, old)
        if digest(source) != expected:
            yield f"{folder.name}: {name} differs from the release: restore it"


def check() -> None:
    today = public_api(ROOT)
    commits = sorted({FIRST, "487a5e0", "74d4b98", *(path.parent.name for path in HERE.glob("*/examples"))})
    if found := [problem for commit in commits for problem in problems(HERE / commit, today)]:
        sys.exit("\n".join([*found, "This breaks released Rust programs: see docs/upgrading-rust.md."]))
    print(f"the Rust API of {', '.join(commits)} is kept")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("check")
    recording = commands.add_parser("record")
    recording.add_argument("commit", help="the first seven digits of the release's commit")
    recording.add_argument("sources", type=Path, help="a checkout of that commit")
    arguments = parser.parse_args()
    if arguments.command == "record":
        record(arguments.commit, arguments.sources)
    else:
        check()


if __name__ == "__main__":
    main()
