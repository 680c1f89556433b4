"""Compares the output of `verdict resource losses` with the rows that the databases really have."""

import time
from collections import defaultdict

from .load import WRITERS

# In seconds. The manual allows unclear commits within about two seconds of a copy.
MARGIN = 2.5


def list_keys(report, state=None, resource=None):
    return {
        each["key"]
        for each in report["transactions"]
        if not state or any(branch["resource"] == resource for branch in each[state])
    }


def list_periods(report, resource):
    periods = [it for each in report["databases"] if each["resource"] == resource for it in each["unclear_periods"]]
    return [((it["first_ms"] or 0) / 1000, it["last_ms"] / 1000) for it in periods]


class Audit:
    def __init__(self, load):
        self._load, self._repaired = load, set()
        self._unmarked = defaultdict(list)
        """The first moments after each loss of a database, in which its marker was still that of the copy."""
        self._changed_at = {}
        """When each listed transaction was lost or repaired. An older backup makes it doubtful again."""
        self._reset()

    def _reset(self):
        self._blurred, self._doubtful, self._dropped = defaultdict(list), set(), set()
        self._spare_unclear, self._listed, self._lost_at = 0, set(), None

    def expect_losses(self, event, copied, is_blurred):
        """`copied` has the times between which the state was taken that the databases have gone back to."""
        first, last = copied[0] - MARGIN, copied[1] + MARGIN
        for name in event.databases:
            if is_blurred:
                self._blurred[name] += [(first, last), *self._unmarked[name]]
            self._unmarked[name].append((time.time() - MARGIN, time.time() + MARGIN))
        self._dropped |= set(event.databases if event.drops else ())
        self._doubtful |= {key for key, at in self._changed_at.items() if at >= first}
        # Even an exact list may be unsure of the transactions that were under way.
        self._spare_unclear += WRITERS
        self._lost_at = time.time()

    def accept(self, report):
        listed = list_keys(report)
        self._changed_at |= dict.fromkeys(listed - self._listed, self._lost_at)
        self._listed, self._lost_at = listed, None

    def record_repair(self, keys):
        self._repaired |= keys
        self._changed_at |= dict.fromkeys(keys, time.time())
        self._reset()

    def find_missing(self, books, name):
        """What a database lacks. A repair leaves a transaction undone that no database has."""
        return set().union(*books.values(), set(self._load.committed) - self._repaired) - books[name]

    def find_faults(self, report, books):
        """Returns the keys, or the periods, by what is wrong with them."""
        faults, vague = {}, set()
        for name, rows in books.items():
            lost, unclear, kept = (list_keys(report, state, name) for state in ("lost", "unclear", "kept"))
            periods = list_periods(report, name)
            unlisted = self.find_missing(books, name) - lost - unclear
            if name in self._dropped:
                unlisted -= self._select(unlisted, periods)
            else:
                faults[f"unclear periods of {name}"] = periods
            faults[f"missing in {name}, and not listed so"] = unlisted
            faults[f"called lost in {name}, which has them"] = lost & rows
            faults[f"called kept in {name}, which lacks them"] = kept - rows
            vague |= unclear - self._doubtful - self._select(unclear, self._blurred[name])
        if len(vague) > self._spare_unclear:
            faults["unclear without a reason"] = vague
        if self._lost_at is None:
            faults["listed although nothing was lost"] = list_keys(report) - self._listed
        return {what: found for what, found in faults.items() if found}

    def _select(self, keys, periods):
        times = self._load.times
        return {key for key in keys for first, last in periods if times[key][0] <= last and first <= times[key][1]}

    def describe(self, faults, report, since):
        entries, lines = {each["key"]: each for each in report["transactions"]}, []
        for what, found in faults.items():
            if isinstance(found, list):
                lines.append(f"{what}: {report['databases']}")
                continue
            keys = sorted(found, key=self._load.times.get)
            first, last = (self._load.times[key][0] - since for key in (keys[0], keys[-1]))
            lines.append(f"{len(keys)} {what}, begun from {first:.1f} s to {last:.1f} s")
            lines.append(f"  {len(found & self._repaired)} were repaired earlier")
            lines.append(f"  the first: {entries.get(keys[0], keys[0])}")
        return "\n".join(lines)
