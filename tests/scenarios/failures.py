"""Causes failures of real processes, and prints how long they hold locks and commits up, as a Markdown table.

Exits with 1 if an outcome is wrong or a goal is missed.
"""

import argparse
import contextlib
import math
import statistics
import sys
import traceback
from collections import defaultdict

from faults.network import enter_own_network
from faults.overload import overload
from faults.rows import ROWS
from faults.site import Site
from test_scenarios import DRIVERS


def is_missed(measures):
    seconds, first = [each.seconds for each in measures], measures[0]
    return max(seconds) > (first.goal or math.inf) or statistics.median(seconds) > (first.median_goal or math.inf)


def cell(measures):
    if not measures:
        return "n/a"
    seconds = [each.seconds for each in measures]
    text = " / ".join(
        "no" if each == math.inf else f"{each:.1f}" for each in (statistics.median(seconds), max(seconds))
    )
    return f"**{text}**" if is_missed(measures) else text


def print_table(site, sdks, names, runs):
    """Returns whether all went well."""
    is_good = True
    lines = [["failure", "seconds until (median / maximum)", "goal", *sdks], ["---"] * (3 + len(sdks))]
    for name in names:
        measured, failed = defaultdict(lambda: defaultdict(list)), []
        for sdk in sdks * runs:
            try:
                for each in ROWS[name].run(site, sdk):
                    print(f"{name} {sdk}: {each.what}: {each.seconds:.2f} s {each.detail}", file=sys.stderr)
                    goal = " / ".join(str(goal) for goal in (each.median_goal, each.goal) if goal)
                    measured[each.what, goal][sdk].append(each)
            except Exception:
                print(f"FAILED {name} {sdk}\n{traceback.format_exc()}{site.logs()}", file=sys.stderr)
                failed.append(sdk)
        own = [[*head, *[cell(by_sdk.get(sdk)) for sdk in sdks]] for head, by_sdk in measured.items()]
        if failed:
            own.append(["**failed runs**", "0", *[str(failed.count(sdk)) for sdk in sdks]])
        lines += [["" if number else ROWS[name].title, *line] for number, line in enumerate(own)]
        is_good &= not failed and not any(is_missed(each) for by_sdk in measured.values() for each in by_sdk.values())
    print("\n".join(f"| {' | '.join(line)} |" for line in lines))
    print(f'\nRuns: {runs}. Bold figures miss their goal. "no": not while the failure lasted.')
    return is_good


def positive(text):
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def main():
    # The rig has taken the path of the binary.
    parser = argparse.ArgumentParser(prog="failures.py BINARY", description=__doc__)
    parser.add_argument("sdks", nargs="*", metavar="SDK", help=f"default: {' '.join(DRIVERS)}")
    parser.add_argument("--runs", type=positive, default=1, metavar="N", help="of each row with each SDK")
    groups = sorted({name.split("-")[0] for name in ROWS})
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--only", action="append", choices=[*groups, *ROWS], metavar="ROW", help="any of %(choices)s")
    mode.add_argument("--overload", type=positive, metavar="SECONDS", help="count wrong aborts under overload instead")
    arguments = parser.parse_intermixed_args()
    sdks = list(dict.fromkeys(arguments.sdks or DRIVERS))
    for sdk in sdks:
        if sdk not in DRIVERS:
            parser.error(f"{sdk} is neither the binary nor one of the drivers {', '.join(DRIVERS)}")
        if not DRIVERS[sdk][-1].exists():
            parser.error(f"the driver {DRIVERS[sdk][-1]} is missing: build it, or name the drivers to run")
    if reason := enter_own_network():
        return reason
    names = [name for name in ROWS if {name, name.split("-")[0]} & set(arguments.only or groups)]
    with contextlib.ExitStack() as stack:
        site = Site(stack, sdks)
        if arguments.overload:
            return 0 if overload(site, sdks, arguments.overload) else 1
        return 0 if print_table(site, sdks, names, arguments.runs) else 1


if __name__ == "__main__":
    sys.exit(main())
