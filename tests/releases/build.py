"""Builds a release from the repository's history, under target/releases."""

import os
import subprocess
from pathlib import Path

from machine import ROOT


def check_out(commit: str) -> Path:
    sources = ROOT / "target/releases" / commit
    sources.mkdir(parents=True, exist_ok=True)
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
    assert archive.returncode == 0, f"{archive.stderr.decode()}Fetch commit {commit}: git fetch --unshallow"
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=sources, check=True)
    return sources


def cargo(sources: Path, command: str, *arguments: str) -> None:
    variables = {**os.environ, "CARGO_TARGET_DIR": str(sources / "target")}
    subprocess.run(["cargo", command, "--locked", *arguments], cwd=sources, env=variables, check=True)


def build(sources: Path) -> Path:
    cargo(sources, "build", "-p", "verdict-server", "--bin", "verdict")
    return sources / "target/debug/verdict"
