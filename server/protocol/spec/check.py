"""Checks commit.pml with Spin: its properties hold, and each wrong variant breaks the property that it should.

Needs `spin` and `gcc`. With the name of a wrong variant, it prints the steps of a counterexample instead.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

MODEL = Path(__file__).with_name("commit.pml")
WRONG_VARIANTS = {
    "WRONG_COMMIT_BEFORE_LOG": "agreement",
    "WRONG_PRESUME_WITHOUT_LOG": "agreement",
    "WRONG_ABORT_AFTER_DELEGATION": "agreement",
    "WRONG_ONE_VOTE_COMMITS": "validity",
    "WRONG_EXPIRED_BEGINS_AGAIN": "finality",
    "WRONG_WAIT_FOR_FORMER_LEADER": "termination",
}
# All processes share their variables, so partial order reduction would save nothing. NFAIR allows 18 processes.
COMPILE = ["gcc", "-w", "-DNOREDUCE", "-DNFAIR=5", "-DMEMLIM=1024", "-o", "pan", "pan.c"]
# The verifier exits with 0 after each of these.
INCOMPLETE = re.compile(r"depth too small|out of memory|MEMLIM bound|Search not completed")
# Spin turns a property into an assertion or a forbidden cycle. The model has no assertions of its own.
VIOLATION = re.compile(r"^pan:1: (assertion violated +!\(|acceptance cycle)", re.M)
UNREACHED = re.compile(rf'^\t{re.escape(MODEL.name)}:\d+, state \d+, "(?!-end-).*', re.M)


def run(folder: Path, *command: str) -> str:
    result = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if result.returncode != 0:
        sys.exit(f"{result.stdout}\n`{' '.join(command)}` failed with status {result.returncode}")
    return result.stdout


def build_verifier(folder: Path, variant: str | None = None) -> None:
    run(folder, "spin", *([f"-D{variant}"] if variant else []), "-a", MODEL.name)
    # A counterexample is found sooner than the compiler can optimize.
    run(folder, *COMPILE, "-O0" if variant else "-O1")


def search(folder: Path, name: str) -> str:
    # Weak fairness: a process that can always take a step eventually takes one.
    fairness = ["-f"] if name == "termination" else []
    return run(folder, "./pan", "-a", *fairness, "-N", name, "-w20")


def print_counterexample(folder: Path, variant: str | None = None) -> None:
    print(run(folder, "spin", *([f"-D{variant}"] if variant else []), "-t", "-p", MODEL.name))


def print_result(subject: str, result: str, output: str, began: float) -> None:
    states = re.findall(r"(\S+) states, stored", output)[0]
    print(f"{subject:<29} {result:<19} {states:>7} states {time.monotonic() - began:5.1f} s", flush=True)


def check_property(folder: Path, name: str) -> None:
    began = time.monotonic()
    output = search(folder, name)
    if VIOLATION.search(output):
        print_counterexample(folder)
        sys.exit(f"The steps above break {name}.")
    if INCOMPLETE.search(output) or "errors: 0\n" not in output:
        sys.exit(f"{output}\nThe search for {name} is incomplete. Shrink the model, or raise the limit that it hit.")
    if unreached := UNREACHED.findall(output):
        sys.exit("\n".join([f"These statements never run, so {name} may hold for the wrong reason:", *unreached]))
    print_result(name, "holds", output, began)


def check_wrong_variant(folder: Path, variant: str) -> None:
    began, name = time.monotonic(), WRONG_VARIANTS[variant]
    build_verifier(folder, variant)
    output = search(folder, name)
    if not VIOLATION.search(output):
        sys.exit(f"{output}\n{variant} must break {name}, but the search found no counterexample.")
    print_result(variant, f"breaks {name}", output, began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("variant", nargs="?", choices=WRONG_VARIANTS, metavar="VARIANT", help="one of %(choices)s")
    chosen = parser.parse_args().variant
    for program in ("spin", "gcc"):
        if not shutil.which(program):
            sys.exit(f"{program} is missing. On Debian, run: apt-get install {program}")
    source = MODEL.read_text()
    if unmatched := set(re.findall(r"^#ifdef (\w+)", source, re.M)) ^ set(WRONG_VARIANTS):
        sys.exit(f"These variants must be both in {MODEL.name} and in WRONG_VARIANTS: {', '.join(sorted(unmatched))}")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        shutil.copy(MODEL, folder)
        if chosen:
            check_wrong_variant(folder, chosen)
            print_counterexample(folder, chosen)
            return
        build_verifier(folder)
        for name in re.findall(r"^ltl (\w+)", source, re.M):
            check_property(folder, name)
        for variant in WRONG_VARIANTS:
            check_wrong_variant(folder, variant)


if __name__ == "__main__":
    main()
