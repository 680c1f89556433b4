"""Runs ruff, mypy and ESLint on all files except those in .ci/unlinted.txt. `.ci/setup linters` installs them.

The drivers of the benchmark beside other systems are also checked with tsc, and with gofmt if Go is present.
"""

import argparse
import shutil
import subprocess
import sys
from pathlib import Path

from files import ROOT, linted, listed

RUFF = ["target/python/bin/ruff", "--config", ".ci/ruff.toml"]
MYPY = ["target/python/bin/mypy", "--config-file", ".ci/mypy.ini"]
ESLINT = [".ci/node_modules/.bin/eslint", "--config", ".ci/eslint.config.js", "--max-warnings", "0"]
NODE_DRIVERS = "benches/peers/node"
# mypy skips tests, except for these.
TYPED_TESTS = (
    "tests/releases/rust_examples.py",
    "tests/releases/spring_properties.py",
    "tests/support/limit.py",
)
TSC = [f"{NODE_DRIVERS}/node_modules/.bin/tsc", "--project"]


def is_typed(name: str) -> bool:
    return name.startswith(TYPED_TESTS) or not {"test", "tests"} & set(Path(name).parts)


def passes(command: list[str], files: list[str]) -> bool:
    if not files:
        return True
    if not (ROOT / command[0]).exists():
        sys.exit(f"{command[0]} is missing: run .ci/setup linters node")
    return subprocess.run(command + files, cwd=ROOT).returncode == 0


def is_go_formatted(files: list[str]) -> bool:
    if not files:
        return True
    if not shutil.which("gofmt"):
        print("lint: gofmt is missing, so Go files are not checked")
        return True
    # Older versions exit with 0 although they print differences.
    result = subprocess.run(["gofmt", "-d", *files], cwd=ROOT, stdout=subprocess.PIPE, text=True)
    print(result.stdout, end="")
    return result.returncode == 0 and not result.stdout


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fix", action="store_true", help="format, and correct what the linters can")
    parser.add_argument("paths", nargs="*", help="files or folders, from the top of the repository")
    arguments = parser.parse_args()
    for path in arguments.paths:
        if not listed(path):
            parser.error(f"no file matches {path}")
    fix = ["--fix"] if arguments.fix else []
    files = linted(*arguments.paths)
    python = [name for name in files if name.endswith((".py", ".pyi"))]
    scripts = [name for name in files if name.endswith((".ts", ".mts", ".cts", ".js", ".mjs", ".cjs"))]
    typed = [name for name in python if is_typed(name)]
    results = [
        passes([*RUFF, "check", *fix], python),
        passes([*RUFF, "format", *([] if fix else ["--diff"])], python),
        passes(ESLINT + fix, scripts),
        passes(TSC, [NODE_DRIVERS] if any(name.startswith(NODE_DRIVERS) for name in scripts) else []),
        is_go_formatted([name for name in files if name.endswith(".go")]),
    ]
    # One run for each folder: mypy refuses two scripts with the same name.
    for folder in sorted({Path(name).parent for name in typed}):
        results.append(passes(MYPY, [name for name in typed if Path(name).parent == folder]))
    print(f"lint: {len(python)} Python files, {len(typed)} of them typed; {len(scripts)} TypeScript and JavaScript")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
