"""Compiles the released Rust examples with today's crates."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from machine import ROOT
from release import RELEASES_WITH_PROGRAMS, Release

FIXTURE = "rust/examples"


def record(release: Release, sources: Path) -> None:
    examples = {}
    for file in sorted(file for it in sources.glob("examples/*/Cargo.toml") for file in it.parent.rglob("*")):
        name = file.relative_to(sources)
        if file.is_file() and name.parts[2] not in ("tests", "README.md"):
            examples[name.as_posix()] = file.read_text("utf-8")
    (release.folder / FIXTURE).parent.mkdir()
    release.write(FIXTURE, examples)


def write_workspace(release: Release) -> Path:
    """The examples form a workspace of their own, with today's crates and lock file."""
    workspace = ROOT / "target/released-examples"
    shutil.rmtree(workspace, ignore_errors=True)
    for name, text in release.read(FIXTURE).items():
        file = workspace / release.version / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text.replace("[lints]\nworkspace = true", '[lints]\nrust.warnings = "allow"'), "utf-8")
    manifest = (ROOT / "Cargo.toml").read_text("utf-8").replace('{ path = "', '{ path = "../../')
    # verdict-server takes its names from this crate, which compiles without the binary's dependencies.
    manifest = manifest.replace('path = "../../server",', 'package = "verdict-engine", path = "../../server/engine",')
    members = f'members = ["{release.version}/examples/*"]'
    manifest = re.sub(r"members = \[.*?\]", members, manifest, count=1, flags=re.S)
    manifest = manifest.replace(
        "[workspace.lints.cargo]", '[workspace.lints.cargo]\nunused_workspace_dependencies = "allow"'
    )
    (workspace / "Cargo.toml").write_text(manifest, "utf-8")
    shutil.copy(ROOT / "Cargo.lock", workspace)
    return workspace


def main() -> None:
    for release in RELEASES_WITH_PROGRAMS:
        workspace = write_workspace(release)
        if subprocess.run(["cargo", "check", "--quiet", "--offline", "--workspace"], cwd=workspace).returncode:
            sys.exit(f"the Rust examples of {release.version} no longer compile")
        print(f"the Rust examples of {release.version} compile")


if __name__ == "__main__":
    main()
