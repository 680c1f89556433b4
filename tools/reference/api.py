"""Builds the API documentation of the SDKs into target/site/api/LANGUAGE. api.md lists the tools that it needs."""

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SITE = ROOT / "target/site/api"

# Those for programs. verdict-protocol, verdict-raft-log and verdict-engine are internal.
CRATES = [
    "verdict-client",
    "verdict-participant",
    "verdict-outbox",
    "verdict-proto",
    "verdict-types",
    "verdict-connect",
    "verdict-server",
]
# The package exports what its other modules offer.
PYTHON_MODULES = ["verdict", "verdict.context", "verdict.migrations", "verdict.testing", "verdict.pytest_plugin"]
JAVA_MODULES = ["verdict-client", "verdict-jta", "verdict-spring-boot-starter", "verdict-testing"]


def run(*command: str | Path, folder: Path = ROOT, variables: dict[str, str] | None = None) -> None:
    if not shutil.which(command[0]):
        sys.exit(f"{command[0]} is missing: docs/reference/api.md lists the tools")
    if subprocess.run(command, cwd=folder, env=os.environ | (variables or {})).returncode:
        sys.exit(f"failed: {' '.join(map(str, command))}")


def build_rust(out: Path) -> None:
    target = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
    # rustdoc keeps the pages and search entries of crates that were documented earlier.
    shutil.rmtree(target / "doc", ignore_errors=True)
    packages = [f"--package={crate}" for crate in CRATES]
    options = ["--no-deps", "--lib", "--locked", "--all-features", "--keep-going"]
    # A broken link is a warning.
    run("cargo", "doc", *options, "--target-dir", target, *packages, variables={"RUSTDOCFLAGS": "-D warnings"})
    shutil.copytree(target / "doc", out)
    # Stable rustdoc writes no first page. Each crate's page lists the other crates.
    (out / "index.html").write_text(
        '<!DOCTYPE html>\n<meta http-equiv="refresh" content="0; url=verdict_client/index.html">\n'
        '<title>Verdict for Rust</title>\n<a href="verdict_client/index.html">verdict_client</a>\n'
    )


def build_python(out: Path) -> None:
    # pdoc only warns if it cannot import a module or resolve an annotation.
    pdoc = [sys.executable, "-W", "error::UserWarning", "-m", "pdoc", "--no-show-source"]
    run(*pdoc, "--output-directory", out, *PYTHON_MODULES, variables={"PYTHONPATH": str(ROOT / "sdk/python/src")})


def build_typescript(out: Path) -> None:
    folder = ROOT / "sdk/typescript"
    # The README's links lead into the repository, and links to sources would depend on the checkout's remote.
    options = ["--readme", "none", "--disableSources", "--excludeInternal", "--excludeExternals"]
    modules = [f"src/{name}.ts" for name in ("index", "migrations", "nestjs", "testing")]
    run(folder / "node_modules/.bin/typedoc", *options, "--out", out, *modules, folder=folder)


def build_java(out: Path) -> None:
    folder = ROOT / "sdk/java"
    pages = folder / "target/reports/apidocs"
    shutil.rmtree(pages, ignore_errors=True)
    maven = ["mvn", "--batch-mode", "--quiet", "--strict-checksums", "-Prelease"]
    modules = ["--projects", ",".join(JAVA_MODULES), "--also-make"]
    # The default footer claims "All rights reserved".
    run(*maven, *modules, "-Dbottom=Apache License 2.0", "compile", "javadoc:aggregate", folder=folder)
    shutil.copytree(pages, out)


BUILDERS = {"rust": build_rust, "python": build_python, "typescript": build_typescript, "java": build_java}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("languages", nargs="*", metavar="LANGUAGE", help=f"{', '.join(BUILDERS)}; by default all")
    languages = parser.parse_args().languages or list(BUILDERS)
    for language in languages:
        if language not in BUILDERS:
            parser.error(f"there is no SDK for {language}: choose from {', '.join(BUILDERS)}")
    SITE.mkdir(parents=True, exist_ok=True)
    for language in languages:
        out = SITE / language
        shutil.rmtree(out, ignore_errors=True)
        BUILDERS[language](out)
        if not (out / "index.html").is_file():
            sys.exit(f"the build for {language} wrote no {out / 'index.html'}")
        print(f"{language}: {out / 'index.html'}", flush=True)


if __name__ == "__main__":
    main()
