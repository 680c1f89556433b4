"""Runs generated programs natively and as branches, and compares them. differential/README.md has the details.

Usage: python test_differential.py PATH_OF_THE_VERDICT_BINARY [OPTION...] [LANGUAGE...]
"""

import argparse
import collections
import contextlib
import dataclasses
import itertools
import json
import shutil
import signal
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from pathlib import Path

from differential import compare, programs
from differential.lanes import BUGS, DRIVERS, Lane, Servers
from rig import ROOT
from rig.tiers import COMMIT_SEED, IS_FULL

FULL_COUNT = 200
COUNT = FULL_COUNT if IS_FULL else 10
# For each allowed difference, one of these seeds gives a program that shows it.
FIXED_SEEDS = range(2000)
LANES = ["lane1", "lane2"]


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("languages", nargs="*", help=f"some of {', '.join(DRIVERS)}")
    parser.add_argument("--stack", default="*", help="a pattern for the names of stacks")
    parser.add_argument("--count", type=int, default=COUNT, help="programs for each stack")
    parser.add_argument("--seed", type=int, help="of the first program; leaves out the programs of known faults")
    parser.add_argument("--show", type=int, default=2, help="failures to show of each kind")
    parser.add_argument("--table", action="store_true", help="print the table for the manual")
    arguments = parser.parse_args()
    for language in arguments.languages or ([] if arguments.table else DRIVERS):
        if language not in DRIVERS or not DRIVERS[language][-1].exists():
            parser.error(f"there is no driver {language}: build it, or name the languages to run")
    return arguments


def generate(seed, stack, abilities):
    """The program's name has the options that repeat it."""
    return f"--stack {stack} --seed {seed} --count 1", programs.generate(seed, stack, abilities)


def list_programs(stacks, arguments):
    """Pairs of a name and a program."""
    first = COMMIT_SEED if arguments.seed is None else arguments.seed
    for stack, abilities in stacks.items():
        if arguments.seed is None:
            # A full run tries each known fault in each database.
            for shift in range(len(abilities["databases"]) if IS_FULL else 1):
                yield from (("a known fault", each) for each in programs.known_faults(stack, abilities, shift))
        for seed in range(first, first + arguments.count):
            yield generate(seed, stack, abilities)
    if arguments.seed is None:
        yield from (("a kill", each) for each in list_kills(stacks))


def list_kills(stacks):
    """Both kinds of kills: once for each language, or in a full run for each stack and database."""
    killable = {stack: abilities for stack, abilities in stacks.items() if abilities.get("kills", True)}
    places = [(stack, database) for stack, abilities in killable.items() for database in abilities["databases"]]
    cases = [(*place, ending) for place in places for ending in ("kill", "late kill")]
    for number, (stack, database, ending) in enumerate(cases if IS_FULL else cases[:1] + cases[-1:]):
        yield programs.Writer(number, stack, killable[stack], database).finish(["write"], ending)


def run_twice(lane, language, program):
    branch = lane.run_as_branch(language, program)
    native = lane.run_natively(language, program, compare.native_end(program, branch))
    found = compare.find_differences(program, native, branch, lambda: lane.run_natively(language, program, "rollback"))
    return native, branch, found


def is_found(lane, bug):
    abilities, kinds = lane.driver(bug).ask(do="stacks")["psycopg"], set()
    for program in programs.known_faults("psycopg", abilities, 0):
        kinds |= set(compare.excuse(program, run_twice(lane, bug, program)[2])[0])
    lane.stop_drivers()
    print(f"the seeded bug {bug} shows as: {', '.join(sorted(kinds))}")
    return BUGS[bug] <= kinds


class Check:
    def __init__(self, lanes, arguments):
        self.lanes, self.arguments = lanes, arguments
        self.counts, self.failures = collections.defaultdict(collections.Counter), collections.Counter()
        self.used_rows, self.stacks = set(), {}

    def run_program(self, lane, language, name, program):
        try:
            native, branch, found = run_twice(lane, language, program)
            # That is right if the driver has stalled, so that the cluster has taken over.
            if "left to the cluster" in found and len(found) == 1:
                native, branch, found = run_twice(lane, language, program)
        except Exception:
            lane.stop_drivers()
            return self.fail(name, program, {"driver": traceback.format_exc()}, [])
        left, used = compare.excuse(program, found)
        self.used_rows |= used
        self.counts[program.stack].update(["killed" if branch.is_killed else branch.reply["outcome"]])
        self.counts[program.stack].update(["with an allowed difference"] if used else [])
        if left:
            self.fail(name, program, left, [f"native: {native}", f"branch: {branch}"])

    def fail(self, name, program, found, runs):
        hazards = [each for each in program.features if programs.FEATURES.get(each, {}).get("is_hazard")]
        kind = (program.stack, *hazards, *found)
        self.failures[kind] += 1
        if self.failures[kind] <= self.arguments.show:
            lines = [f"FAILED {program.stack}, {name}", *[f"{each}: {text}" for each, text in found.items()]]
            print("\n    ".join([*lines, json.dumps(dataclasses.asdict(program)), *runs]) + "\n", flush=True)

    def run_language(self, language):
        stacks = self.lanes[0].driver(language).ask(do="stacks")
        stacks = self.stacks[language] = {
            name: each for name, each in stacks.items() if name != "calls" and fnmatch(name, self.arguments.stack)
        }
        waiting, began = collections.deque(list_programs(stacks, self.arguments)), time.monotonic()

        def work(lane):
            with contextlib.suppress(IndexError):
                while True:
                    self.run_program(lane, language, *waiting.popleft())
            lane.stop_drivers()

        with ThreadPoolExecutor(len(self.lanes)) as pool:
            try:
                list(pool.map(work, self.lanes))
            finally:
                waiting.clear()
        for stack in stacks:
            print(f"{stack}: " + ", ".join(f"{n} {what}" for what, n in sorted(self.counts[stack].items())))
        print(f"{language} took {time.monotonic() - began:.0f} s", flush=True)

    def list_unused_rows(self):
        # Few programs are killed.
        rows = [row for number, row in enumerate(compare.TABLE) if number not in self.used_rows]
        return [row for row in rows if row.get("endings") != ["late kill"]]

    def show_rare_differences(self):
        """New programs can miss a row of the table. Runs the fixed ones to which it applies, until one needs it."""
        for language, stacks in self.stacks.items():
            for seed, (stack, abilities) in itertools.product(FIXED_SEEDS, stacks.items()):
                if not (rows := self.list_unused_rows()):
                    break
                name, program = generate(seed, stack, abilities)
                if any(compare.applies(row, program, {}) for row in rows):
                    self.run_program(self.lanes[0], language, name, program)
            self.lanes[0].stop_drivers()


def main():
    arguments = parse_arguments()
    if arguments.table:
        print(compare.table_for_the_manual(), end="")
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The servers sync each commit, and none of them is killed.
    if Path("/dev/shm").is_dir() and shutil.disk_usage("/dev/shm").free > 2**32:
        tempfile.tempdir = "/dev/shm"
    is_complete = not arguments.languages and arguments.stack == "*"
    with contextlib.ExitStack() as stack:
        servers = Servers(stack, LANES)
        check = Check([Lane(stack, servers, name) for name in LANES], arguments)
        for language in arguments.languages or DRIVERS:
            check.run_language(language)
        if is_complete and arguments.count >= FULL_COUNT:
            check.show_rare_differences()
            check.failures.update(("no program needs the row", row["program"]) for row in check.list_unused_rows())
        for bug in BUGS if "python" in (arguments.languages or DRIVERS) and arguments.seed is None else []:
            if not is_found(check.lanes[0], bug):
                check.failures["a seeded bug was not found", bug] += 1
    if is_complete and compare.table_for_the_manual() not in (ROOT / "docs/branches.md").read_text(encoding="utf-8"):
        check.failures["docs/branches.md lacks the output of --table",] += 1
    for kind, count in sorted(check.failures.items()):
        print(f"{count:5} times: {', '.join(kind)}")
    total = sum(n for each in check.counts.values() for what, n in each.items() if "allowed" not in what)
    failed = sum(check.failures.values())
    print(f"differential: {max(0, total - failed)} passed, {failed} failed")
    return 1 if failed or not total else 0


if __name__ == "__main__":
    sys.exit(main())
