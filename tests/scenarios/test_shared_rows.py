"""Transactions that share rows, on three nodes with default settings. VERDICT_TEST_FULL=1 runs the load for 5 minutes.

Usage: python test_shared_rows.py PATH_OF_THE_VERDICT_BINARY
"""

import collections
import contextlib
import os
import random
import signal
import subprocess
import sys
import threading
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "sdk/python/tests"))
import verdict
from libraries import engine_for
from rig import BINARY
from rig.cluster import Cluster
from rig.databases import MariaDb, Postgres
from rig.processes import start
from rig.tiers import IS_FULL
from rig.waits import LIMIT, wait_for
from sqlalchemy import orm, text

SECONDS, KILLS = (300, 19) if IS_FULL else (15, 2)
CLIENTS, ACCOUNTS, OPENING_BALANCE = 16, 10, 1_000_000
# The accounts of the other tests.
TIMED_OUT, CANCELLED, CYCLE = range(ACCOUNTS, ACCOUNTS + 3)

FREEZING = """
import os, signal, sys, psycopg, pymysql, verdict
nodes, url, port, timeout, sql = sys.argv[1:]
shop = pymysql.connect(host="127.0.0.1", port=int(port), user="root", database="shop")
bank = psycopg.connect(url)
try:
    with verdict.Client(nodes, deadline=60) as client, client.atomic(timeout=float(timeout)) as order:
        for name, db in [("bank", bank), ("shop", shop)]:
            order.enlist_database(name, db)
            db.cursor().execute(sql)
        print(order.xid, flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)
except verdict.Aborted as aborted:
    print(aborted.decision.code, aborted.decision.reason)
"""


def add(account, amount):
    return f"UPDATE account SET balance = balance + {amount} WHERE id = {account}"


class SharedRows(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        # The threads are joined last: only the end of the databases frees those of a failed test.
        cls.threads = cls.enterClassContext(ThreadPoolExecutor(CLIENTS))
        cls.books = {}
        for name, kind in [("bank", Postgres), ("shop", MariaDb), ("vault", Postgres)]:
            cls.books[name] = book = kind()
            cls.addClassCleanup(book.stop)
            book.use_default_lock_timeout()
            book.sql("DELETE FROM account")
            book.sql("INSERT INTO account VALUES " + ", ".join(f"({n}, {OPENING_BALANCE})" for n in range(CYCLE + 1)))
            # It has no key, which would hide a second commit.
            book.sql("CREATE TABLE journal (transfer varchar(32), account int, amount int)")
        cls.cluster = cls.enterClassContext(Cluster({name: book.url for name, book in cls.books.items()}))

    def change(self, name, account):
        return self.books[name].value(f"SELECT balance FROM account WHERE id = {account}") - OPENING_BALANCE

    def transfer_until(self, stopped, committed, attempts):
        """Sessions replace a connection that the cluster has ended."""

        def transfer(order):
            attempts.append(order)
            for name, session in sessions.items():
                order.enlist_database(name, session)
            for name, (key, account, amount) in entries.items():
                sessions[name].execute(text(add(account, amount)))
                sessions[name].execute(text(f"INSERT INTO journal VALUES ('{key}', {account}, {amount})"))

        with contextlib.ExitStack() as stack:
            client, sessions = stack.enter_context(self.cluster.client(deadline=LIMIT)), {}
            for name, driver in [("bank", "psycopg"), ("shop", "pymysql")]:
                stack.callback((engine := engine_for(self.books[name], driver)).dispose)
                sessions[name] = stack.enter_context(orm.Session(engine))
            while not stopped.is_set():
                key, amount = uuid.uuid4().hex, random.randint(1, 9)
                # The debit comes first, so opposite transfers lock in opposite orders.
                sides = zip(random.sample(list(sessions), 2), (-amount, amount), strict=True)
                entries = {name: (key, random.randrange(ACCOUNTS), signed) for name, signed in sides}
                client.retrying(transfer)
                committed.append(entries)

    def test_each_transfer_commits_once_through_kills_of_the_leader(self):
        stopped, committed, attempts, since = threading.Event(), [], [], time.monotonic()
        self.addCleanup(stopped.set)
        clients = [self.threads.submit(self.transfer_until, stopped, committed, attempts) for _ in range(CLIENTS)]

        def wait_until(what, condition):
            wait_for(what, lambda: any(client.done() and client.result() for client in clients) or condition(), LIMIT)

        def count_aborts():
            aborted = [each.decision for each in attempts if each.decision is not None and not each.decision]
            return collections.Counter(each.source_code or each.code for each in aborted)

        for turn in range(1, KILLS + 2):
            time.sleep(max(0, since + SECONDS * turn / (KILLS + 1) - time.monotonic()))
            if turn <= KILLS:
                self.cluster.kill(leader := self.cluster.leader())
                goal = len(committed) + CLIENTS
                wait_until("transfers commit", lambda goal=goal: len(committed) > goal)
                self.cluster.restart(leader)
        wait_until("the load has met a deadlock", lambda: count_aborts()["DEADLOCK"])
        stopped.set()
        for client in clients:
            client.result(LIMIT)
        aborts = count_aborts()
        print(f"{len(committed)} transfers in {time.monotonic() - since:.0f} s; aborted attempts: {dict(aborts)}")
        self.assertFalse([code for code in aborts if code.startswith("1205")], "a wait lasted until MariaDB's timeout")
        wait_for("nothing is prepared", lambda: not any(book.count_prepared() for book in self.books.values()), LIMIT)
        for name in ("bank", "shop"):
            journal = self.books[name].sql("SELECT * FROM journal")
            self.assertCountEqual(journal, [entries[name] for entries in committed])
            for account in range(ACCOUNTS):
                self.assertEqual(self.change(name, account), sum(row[2] for row in journal if row[1] == account))
        self.assertEqual(sum(self.change(name, n) for name in ("bank", "shop") for n in range(ACCOUNTS)), 0)

    def count_free(self, account):
        sql = f"SELECT 1 FROM account WHERE id = {account} FOR UPDATE SKIP LOCKED"
        return sum(len(self.books[name].sql(sql)) for name in ("bank", "shop"))

    def freeze(self, account, timeout):
        """An application that has changed the account in both databases, and its xid."""
        servers = [",".join(self.cluster.addresses), self.books["bank"].url, str(self.books["shop"].login["port"])]
        command = [sys.executable, "-c", FREEZING, *servers, str(timeout), add(account, 1)]
        application = start(self.enterContext(contextlib.ExitStack()), command, stdout=subprocess.PIPE)
        xid = application.stdout.readline().strip()
        self.assertTrue(os.WIFSTOPPED(os.waitpid(application.pid, os.WUNTRACED)[1]), xid)
        return application, xid

    def assert_freed(self, application, account, reason):
        since = time.monotonic()
        wait_for("the locks are free", lambda: self.count_free(account) == 2, 30)
        print(f"{reason}: the locks were free after {time.monotonic() - since:.1f} s")
        application.send_signal(signal.SIGCONT)
        self.assertIn(reason, application.communicate(timeout=LIMIT)[0])
        self.assertEqual(
            (application.returncode, self.change("bank", account), self.change("shop", account)), (0, 0, 0)
        )

    def test_a_timeout_frees_the_locks_of_a_frozen_application(self):
        application, _ = self.freeze(TIMED_OUT, timeout=3)
        self.assert_freed(application, TIMED_OUT, "TIMEOUT")

    def test_tx_cancel_frees_the_locks_of_a_frozen_application(self):
        application, xid = self.freeze(CANCELLED, timeout=0)
        time.sleep(2.5)
        self.assertEqual(self.count_free(CANCELLED), 0, "a transaction has no timeout by default")
        nodes = ",".join(self.cluster.addresses)
        subprocess.run(
            [BINARY, "tx", "cancel", xid, f"--node={nodes}", "--reason=it hangs", "--timeout=60s"], check=True
        )
        self.assert_freed(application, CANCELLED, "it hangs")

    def test_a_cycle_over_three_databases_has_one_victim(self):
        client, names = self.enterContext(self.cluster.client(deadline=LIMIT)), list(self.books)
        closed_at = []
        all_hold = threading.Barrier(3, lambda: closed_at.append(time.monotonic()), LIMIT)

        def transfer(source, target):
            with self.books[source].connect() as debit, self.books[target].connect() as credit:
                with contextlib.suppress(verdict.Aborted), client.atomic() as order:
                    order.enlist_database(source, debit)
                    order.enlist_database(target, credit)
                    debit.cursor().execute(add(CYCLE, -1))
                    all_hold.wait()
                    credit.cursor().execute(add(CYCLE, 1))
            return order.decision, source, target

        results = list(self.threads.map(transfer, names, names[1:] + names[:1], timeout=LIMIT))
        print(f"a cycle over three databases ended after {time.monotonic() - closed_at[0]:.1f} s")
        ((decision, source, target),) = [result for result in results if not result[0]]
        self.assertEqual((decision.source_code, decision.retryable), ("DEADLOCK", True))
        self.assertIn(f"it waited in {target}", decision.reason)
        changes = {name: self.change(name, CYCLE) for name in names}
        self.assertEqual(changes, dict.fromkeys(names, 0) | {source: 1, target: -1})


if __name__ == "__main__":
    unittest.main()
