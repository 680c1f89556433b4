"""Draws sequences of failovers and restores under load, and compares the list of losses with the books after each.

Usage: python test_sequences.py PATH_OF_THE_VERDICT_BINARY
VERDICT_TEST_SEED=7 repeats one sequence. VERDICT_TEST_FULL=1 adds twenty that depend on the commit.
"""

import os
import random
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from rig import BINARY
from rig.tiers import COMMIT_SEED, IS_FULL
from sequences import plan
from sequences.audit import MARGIN, Audit, list_keys
from sequences.events import Events

SEED = os.environ.get("VERDICT_TEST_SEED")
FIXED_SEEDS = (351, 409, 819, 1595, 1809, 1934, 2766, 2938)
NEW_SEEDS = range(COMMIT_SEED, COMMIT_SEED + 20) if IS_FULL else ()
SEEDS = sorted({*FIXED_SEEDS, *NEW_SEEDS})
REPAIR = Path(__file__).with_name("sequences") / "repair.sh"
# In seconds. The leader needs a few to notice an event, and a busy machine adds to them.
PATIENCE = 30
# In seconds. An empty list is also right for a moment if the leader has not yet looked.
STEADY = 1


@unittest.skipUnless(SEED, "each sequence runs in a process of its own")
class Sequence(Events):
    def test_the_list_agrees_with_the_books(self):
        print(plan.describe(int(SEED)), flush=True)
        self.began, (product, events), copies = time.time(), plan.draw(int(SEED)), {}
        self.begin(product)
        self.audit = Audit(self.load)
        for index, event in enumerate(events):
            if event.kind != "return":
                self.remove_former()
            due = [at for at, it in enumerate(events) if it.copied_before == index]
            for at in random.Random(f"{SEED} {index}").sample(due, len(due)):
                copies[at] = self.take_copy(events[at])
                self.note(f"event {at} is prepared")
            self.undergo(index, event, copies[index])
            report = self.compare()
            # Waiting branches keep their locks, which would block a later restore.
            if event.is_repaired or report["waiting_branches"]:
                self.repair(report)
        self.remove_former()
        self.compare()
        self.assertEqual(self.bank.rows(), self.shop.rows())
        self.insist(lambda: "no problems found" not in (advice := self.doctor()) and advice)

    def note(self, text):
        print(f"{time.time() - self.began:5.1f} s  {text}", flush=True)

    def insist(self, find_fault):
        """Waits until the function returns nothing, and otherwise fails with its last text."""
        by = time.monotonic() + PATIENCE
        while fault := find_fault():
            if time.monotonic() > by:
                self.fail(f"after {PATIENCE} s: {fault}")
            time.sleep(0.2)

    def undergo(self, index, event, copy):
        # The log of a former primary proves no more than that of a copied disk, so only the marker can judge.
        has_only_marker = event.kind in ("disk", "dump") or (event.kind == "return" and event.loses)
        is_blurred = self.bank.product == "postgres" and has_only_marker
        if is_blurred:
            # Some commits must be so late that the list has no excuse for calling them unclear.
            time.sleep(max(0, copy.times[1] + MARGIN + 0.3 - time.time()))
        if event.loses:
            self.load.proceed(8)
        self.note(f"event {index} begins")
        self.cause(event, copy)
        self.note(f"event {index} has ended")
        if event.loses:
            self.audit.expect_losses(event, copy.times, is_blurred)
        self.load.proceed()

    def compare(self):
        """Returns the list, once it is right and no longer changes."""
        self.load.pause()
        self.wait_until_reached()
        report, since = None, None

        def find_fault():
            nonlocal report, since
            previous, report = report, self.ask("resource", "losses")
            if self.count_prepared() > len(report["waiting_branches"]):
                report = None
                return f"branches stay prepared: {self.ask('resource', 'list')}"
            books = {name: database.rows() for name, database in self.databases.items()}
            faults = self.audit.find_faults(report, books)
            if faults or report != previous:
                since = time.monotonic()
            if faults:
                return f"the list is wrong:\n{self.audit.describe(faults, report, self.began)}\n{self.doctor()}"
            return time.monotonic() < since + STEADY and "the list keeps changing"

        self.insist(find_fault)
        self.audit.accept(report)
        lost, unclear = (sum(bool(it[state]) for it in report["transactions"]) for state in ("lost", "unclear"))
        self.note(f"the list is right: {lost} lost and {unclear} unclear of {len(self.load.committed)}")
        return report

    def repair(self, report):
        (calls := self.files / "calls").write_text("")
        variables = {name.upper(): " ".join(it.client_command()) for name, it in self.databases.items()}
        needs_admin = report["waiting_branches"] or any(it["unclear_periods"] for it in report["databases"])
        self.load.resume()

        def find_fault():
            done = self.run_repair(os.environ | variables | {"CALLS": str(calls)})
            self.assertFalse(needs_admin and done.returncode == 0, done)
            # It refuses until the leader has reviewed each database.
            is_complete = needs_admin and not self.ask("resource", "losses")["transactions"]
            return done.returncode and not is_complete and f"the repair fails: {done}"

        self.insist(find_fault)
        repaired = list_keys(report)
        self.assertCountEqual(calls.read_text().split(), repaired)
        if needs_admin:
            repaired |= self.repair_by_hand()
        self.audit.record_repair(repaired)
        self.assertEqual(self.ask("resource", "losses")["transactions"], [])
        self.note("it is repaired")

    def run_repair(self, variables):
        nodes = f"--node={','.join(self.addresses.values())}"
        command = [BINARY, "resource", "repair", nodes, "--", "sh", REPAIR]
        return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=4 * PATIENCE)

    def repair_by_hand(self):
        """An unclear period names no transactions, so the admin compares the books. Returns the keys."""
        self.load.pause()
        books, missing = {name: database.rows() for name, database in self.databases.items()}, set()
        for name, database in self.databases.items():
            missing |= self.audit.find_missing(books, name)
            for key in set().union(*books.values()) - books[name]:
                subprocess.run([*database.client_command(), f"INSERT INTO moved VALUES ('{key}')"], check=True)
        self.confirm()
        # Unlike `repair`, that command does not wait until the leader has closed the list.
        self.insist(lambda: any((report := self.ask("resource", "losses")).values()) and f"still listed: {report}")
        self.quiesce()
        return missing


@unittest.skipIf(SEED, "only one sequence is wanted")
class Sequences(unittest.TestCase):
    def test_the_fixed_seeds_cover_each_product_and_event(self):
        possible, covered = (set().union(*map(plan.list_features, seeds)) for seeds in (range(1000), FIXED_SEEDS))
        self.assertEqual(possible - covered, set())

    def test_each_seed(self):
        def run(seed):
            variables, began = os.environ | {"VERDICT_TEST_SEED": str(seed)}, time.monotonic()
            done = subprocess.run([sys.executable, __file__, BINARY], env=variables, capture_output=True, text=True)
            logs, _, failure = done.stderr.partition("=" * 70)
            # It is printed at once, because the time limit of the file would end the run without a summary.
            details = f"\n{logs}{done.stdout}{failure}" if done.returncode else ""
            print(f"seed {seed} took {time.monotonic() - began:.0f} s{details}", flush=True)
            return done.returncode, done.stdout + failure

        # A sequence mostly waits.
        with ThreadPoolExecutor(2) as pool:
            for seed, (code, output) in zip(SEEDS, pool.map(run, SEEDS), strict=True):
                with self.subTest(seed=seed):
                    self.assertFalse(code, output)


if __name__ == "__main__":
    unittest.main()
