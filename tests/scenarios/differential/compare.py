"""Compares a branch with the library's own transaction, and applies the table of allowed differences."""

import re
import tomllib
from fnmatch import fnmatch
from pathlib import Path

TABLE = tomllib.loads(Path(__file__).with_name("differences.toml").read_text(encoding="utf-8"))["difference"]
IMPOSED_ABORTS = ("refusal", "late refusal", "kill")
WRONG_RESOURCE = {"other server": r"lane\d.*lane\d", "same server": r"lane\d.*shop|shop.*lane\d"}


def native_end(program, branch):
    """The native run rolls back where the second database or a kill has aborted the branch."""
    is_imposed = program.ending in IMPOSED_ABORTS and branch.reply["outcome"] != "committed"
    return "rollback" if program.ending == "rollback" or is_imposed else "commit"


def find_differences(program, native, branch, run_rollback):
    """Maps each kind of difference to what was seen. differences.toml lists those that it may allow."""
    outcome, found = branch.reply["outcome"], {}
    is_committed, has_native_committed = outcome == "committed", native.reply["outcome"] == "committed"

    def compare(kind, expected, seen):
        if expected != seen:
            found[kind] = f"expected {expected}, found {seen}"

    def compare_replies(kind, name):
        compare(kind, native.reply.get(name, []), branch.reply.get(name, []))

    compare("second", is_committed, branch.has_second)
    compare("left over", [], native.left_over + branch.left_over)
    compare("effects", native.effects if is_committed else [], branch.effects)
    compare("notifications", native.notifications if is_committed else 0, branch.notifications)
    if outcome not in ("committed", "rolled back"):
        found["doubt"] = outcome
    if is_committed:
        compare("ended early", [], [sign for sign in branch.before_decision if sign != "shared lock"])
        compare("shared lock", False, "shared lock" in branch.before_decision)
        compare("accepted", "committed", native.reply["outcome"])
    if branch.is_killed:
        return found
    if branch.effects and outcome == "rolled back" and "may be committed" not in branch.reply.get("error", ""):
        found["misreported"] = f"it was told {branch.reply.get('error')!r}"
    compare("left to the cluster", [], branch.left_at_reply)
    if has_native_committed and not is_committed:
        found["refused"] = branch.reply.get("error", "")
    if program.wrong_resource and is_committed:
        found["wrong database"] = "it has committed"
    if "refused" in found and program.wrong_resource in WRONG_RESOURCE:
        if not re.search(WRONG_RESOURCE[program.wrong_resource], found["refused"], re.S):
            found["unnamed"] = found["refused"]
    compare_replies("reads", "saw")
    afterwards = [(run.reply.get("afterwards", []), run.later_rows) for run in (native, branch)]
    if "refused" in found and afterwards[0] != afterwards[1]:
        # A refused branch may leave the session as a rollback does.
        rolled_back = run_rollback()
        afterwards[0] = rolled_back.reply.get("afterwards", []), rolled_back.later_rows
    compare("afterwards", *afterwards)
    compare("after commit", native.reply.get("after_commit", []) * is_committed, branch.reply.get("after_commit", []))
    if is_committed:
        compare_replies("hooks", "before_commit")
    if is_committed == has_native_committed:
        compare_replies("after rollback", "after_rollback")
    return found


def applies(row, program, found):
    return (
        set(row["features"]) & set(program.features)
        and program.database in row.get("databases", [program.database])
        and program.ending in row.get("endings", [program.ending])
        and any(fnmatch(program.stack, pattern) for pattern in row.get("stacks", ["*"]))
        and ("refused" not in found or "refused" not in row["allows"] or re.search(row["error"], found["refused"]))
    )


def excuse(program, found):
    """Returns the differences that the table does not allow, and the numbers of the rows that allow the others."""
    left, used = dict(found), set()
    for number, row in enumerate(TABLE):
        allowed = set(row["allows"])
        if {"refused", "reads"} <= allowed:
            # A branch that stops sooner than the native run has not registered its later hooks.
            allowed.add("after rollback")
        if applies(row, program, found) and (kinds := allowed & set(found)):
            used.add(number)
            left = {kind: text for kind, text in left.items() if kind not in kinds}
    return left, used


def table_for_the_manual():
    lines = ["| the program | where | in a branch |", "|---|---|---|"]
    lines += [f"| {row['program']} | {row['where']} | {row['branch']} |" for row in TABLE]
    return "\n".join(lines) + "\n"
