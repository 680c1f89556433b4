"""Databases fail over under load. The cluster names each commit that is lost, and needs nobody otherwise.

Usage: python test_failovers.py PATH_OF_THE_VERDICT_BINARY [TEST...]
"""

import contextlib
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pymysql
import verdict
from failovers import Failovers, wait_for
from rig import replicated
from rig.tiers import only_in_full
from rig.waits import LIMIT

WRITERS = 4


@only_in_full
class UnderLoad(Failovers):
    def setUp(self):
        self.begin()
        self.commits, self.runs, self.stopped = 0, threading.Event(), threading.Event()
        self.turns = [threading.Lock() for _ in range(WRITERS)]
        pool = self.enterContext(ThreadPoolExecutor(WRITERS))
        self.addCleanup(self.stopped.set)
        self.writers = [pool.submit(self.write, turn) for turn in self.turns]

    def write(self, turn):
        with verdict.Client(self.addresses.values(), deadline=LIMIT) as client:
            while not self.stopped.wait(0.05):
                # The SDK refuses a server that is read-only with a ValueError.
                failures = (
                    psycopg.Error,
                    pymysql.Error,
                    ValueError,
                    verdict.Aborted,
                    verdict.HeuristicOutcome,
                )
                with (
                    turn,
                    contextlib.suppress(*failures),
                    contextlib.ExitStack() as stack,
                ):
                    connections = self.runs.is_set() and self.connect_both(stack)
                    while connections and self.runs.is_set() and not self.stopped.is_set():
                        self.transfer(connections, client)
                        self.commits += 1

    def proceed(self, commits=30):
        goal = self.commits + commits
        self.runs.set()
        wait_for(
            "transfers commit",
            lambda: any(w.done() and w.result() for w in self.writers) or self.commits > goal,
        )

    def audit(self):
        """Pauses the load, and returns the transfers that only `shop` has."""
        self.runs.clear()
        for turn in self.turns:
            with turn:
                pass
        wait_for(
            "nothing is prepared",
            lambda: not self.bank.prepared() + self.shop.prepared(),
        )
        bank, shop = self.bank.rows(), self.shop.rows()
        self.assertEqual(bank - shop, set())
        return shop - bank

    def test_switchovers_need_nobody_and_failovers_list_each_half_transfer(self):
        replica = self.bank.start_replica()
        for _ in range(10):
            self.proceed()
            with self.needing_nobody():
                replica = self.bank.switch_over(replica)
        self.proceed()
        self.assertEqual(self.audit(), set())
        wait_for("doctor is content", lambda: "no problems found" in self.doctor())

        for number in range(10):
            replica = self.bank.start_replica() if number else replica
            self.proceed()
            self.bank.catch_up(replica)
            self.bank.cut_off(replica)
            self.proceed(150)
            if number % 3 == 2:
                self.bank.primary.stop()
                self.ask("cluster", "transfer-leader")
            self.fail_over(replica)
            self.proceed()
            halves = self.audit()
            wait_for(
                "each half transfer is listed",
                lambda halves=halves: halves <= set.union(*self.listed()),
            )
            lost, unclear = self.listed()
            print(f"{self.kind.__name__}: {len(halves)} half transfers; {len(lost)} lost, {len(unclear)} unclear")
            self.assertEqual((lost, unclear), (halves, set()))
            self.assertGreater(len(halves), 100)
            self.assertEqual(self.metric("lost_commits"), len(halves))
            self.assertIn(f"bank has lost {len(halves)} commits", self.doctor())
            self.repair(halves)
            self.confirm()
            self.assertEqual(self.listed(), (set(), set()))

    def repair(self, halves):
        self.shop.sql(
            self.shop.primary,
            f"DELETE FROM moved WHERE id = ANY('{{{','.join(halves)}}}')",
        )


class MariaDbUnderLoad(UnderLoad):
    kind = replicated.MariaDb


class MysqlUnderLoad(UnderLoad):
    kind = replicated.Mysql


if __name__ == "__main__":
    unittest.main()
