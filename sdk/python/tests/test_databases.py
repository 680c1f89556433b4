"""Transfers between two PostgreSQL databases, in the application's own sessions, and what may go wrong meanwhile.

Usage: python test_databases.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import os
import subprocess
import sys
import threading
import time
import unittest
from unittest import mock

import psycopg
import sqlalchemy
import verdict
from psycopg_pool import ConnectionPool
from rig import BINARY
from rig.cluster import Cluster
from rig.databases import Postgres
from rig.queries import sql
from rig.waits import wait_for
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from verdict.testing import Node
from verdict.types import new_xid

MOVE = "UPDATE account SET balance = balance + %s WHERE id = %s"

# Moves money and kills itself before one of its steps: a statement, or a call to the cluster.
KILLED = """
import os, psycopg, sys, verdict
from verdict._rpc._channels import Channels

nodes, bank, shop, account, last = sys.argv[1:]
steps = 0

def step():
    global steps
    steps += 1
    if steps == int(last):
        os.kill(os.getpid(), 9)

class Cursor(psycopg.Cursor):
    def execute(self, *arguments, **options):
        step()
        return super().execute(*arguments, **options)

def send(*arguments, original=Channels.send):
    step()
    return original(*arguments)

Channels.send = send
databases = [psycopg.connect(url, cursor_factory=Cursor) for url in (bank, shop)]
transfer = verdict.Client(nodes.split(",")).transaction()
for name, database, change in zip(("bank", "shop"), databases, (-5, 5)):
    transfer.enlist_database(name, database)
    database.execute("UPDATE account SET balance = balance + %s WHERE id = %s", [change, account])
assert transfer.commit()
print(steps)
"""


class Gate(verdict.ResourceManager):
    """A participant that does something between the votes of the databases and the decision."""

    def __init__(self):
        self.action = lambda: None

    def prepare(self, branch):
        self.action()

    def commit(self, branch):
        pass

    def rollback(self, branch):
        pass

    def recover(self, limit):
        return []


class Transfers(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.server = Postgres()
        cls.addClassCleanup(cls.server.stop)
        # It presumes after four seconds that an unknown transaction was aborted, not after 90.
        config = '[timeouts]\nvote = "2s"\nmax_vote = "2s"\ngrace = "4s"'
        cls.cluster = Cluster({"bank": cls.server.bank, "shop": cls.server.shop, "gate": "stream"}, config=config)
        cls.addClassCleanup(cls.cluster.stop)
        cls.client = verdict.Client(cls.cluster.addresses, deadline=30)
        cls.addClassCleanup(cls.client.close)

    def setUp(self):
        for url in (self.server.bank, self.server.shop):
            sql(url, "UPDATE account SET balance = 100")
        self.bank, self.shop = [psycopg.connect(url) for url in (self.server.bank, self.server.shop)]
        self.addCleanup(self.bank.close)
        self.addCleanup(self.shop.close)

    def transfer(self, amount, account=1):
        transfer = self.client.transaction()
        for name, database, change in [("bank", self.bank, -amount), ("shop", self.shop, amount)]:
            transfer.enlist_database(name, database)
            database.execute(MOVE, [change, account])
        return transfer

    def assert_balances(self, bank, shop, account=1):
        wait_for("no branch is prepared", lambda: self.server.count_prepared() == 0)
        self.assertEqual(self.server.balances(account), [bank, shop])

    def test_a_transfer_commits_in_both_databases_or_in_none(self):
        for amount, autocommit in [(5, False), (10, True)]:
            self.bank.autocommit = self.shop.autocommit = autocommit
            transfer = self.transfer(amount)
            self.assertTrue(transfer.commit())
            self.assertEqual(self.server.count_prepared(), 0, "settled by the client itself")
            self.assertEqual(self.bank.autocommit, autocommit)
            self.assertTrue(transfer.commit(), "a repeated commit changes nothing")
        self.assert_balances(85, 115)
        self.transfer(5).rollback()
        self.assert_balances(85, 115)
        with self.assertRaises(ZeroDivisionError), self.transfer(5):
            raise ZeroDivisionError
        self.assert_balances(85, 115)
        with self.transfer(5) as transfer:
            pass
        self.assertTrue(transfer.decision)
        self.assert_balances(80, 120)

    def test_the_cluster_learns_that_branches_are_settled(self):
        # Without the report, this node would look the branches up only after a minute.
        resources, config = {"bank": self.server.bank, "shop": self.server.shop}, '[timeouts]\nsettle_grace = "60s"'
        with Node(resources, binary=BINARY, config=config) as node, node.client() as self.client:
            with mock.patch.object(self.client._calls, "call_once", return_value=()), self.transfer(5) as unreported:
                pass
            transfer = self.transfer(5)
            transfer.commit()
            wait_for("the transaction has ended", lambda: self.client.get(transfer.xid).state == "ENDED")
            self.assertEqual(self.client.get(unreported.xid).state, "DECIDED")

    def test_a_busy_client_reports_in_the_background(self):
        resources, config = {"bank": self.server.bank, "shop": self.server.shop}, '[timeouts]\nsettle_grace = "60s"'
        with Node(resources, binary=BINARY, config=config) as node, node.client() as self.client:
            calls, xids = self.client._calls, []
            with mock.patch.object(calls, "call_once", wraps=calls.call_once) as single:

                def some_were_postponed():
                    for _ in range(20):
                        with self.transfer(0) as transfer:
                            xids.append(transfer.xid)
                    return len(xids) - single.call_count >= 3

                wait_for("reports are postponed", some_were_postponed)
            wait_for("all have ended", lambda: all(self.client.get(xid).state == "ENDED" for xid in xids))

    def test_a_swallowed_sql_error_is_a_refusal(self):
        transfer = self.transfer(5)
        with self.assertRaises(psycopg.errors.CheckViolation):
            self.bank.execute(MOVE, [-500, 1])
        decision = transfer.commit()
        self.assertFalse(decision)
        self.assertEqual(decision.code, "REFUSED")
        self.assertIn("bank", decision.reason)
        self.assert_balances(100, 100)
        self.assertTrue(self.transfer(5).commit(), "both connections can be used again")

    def test_a_transaction_that_the_application_ended_is_refused(self):
        transfer = self.transfer(5)
        self.shop.rollback()
        self.assertIn("ended the transaction itself", transfer.commit().reason)
        self.assert_balances(100, 100)
        with self.bank.transaction(), self.assertRaises(ValueError):
            self.client.transaction().enlist_database("bank", self.bank)

    def test_a_branch_that_has_only_read_needs_no_second_phase(self):
        transfer = self.client.transaction()
        transfer.enlist_database("bank", self.bank)
        self.bank.execute("SELECT * FROM account")
        self.assertTrue(transfer.commit())
        self.assertEqual(self.bank.info.transaction_status, psycopg.pq.TransactionStatus.IDLE)

    def test_a_session_that_is_lost_between_prepare_and_the_decision(self):
        gate = Gate()
        with verdict.Participants(self.client, {"gate": gate}) as participants:
            participants.attach()
            terminate = "SELECT pg_terminate_backend({})"
            for end in (
                lambda: self.bank.close(),
                lambda: sql(self.server.server, terminate.format(self.bank.info.backend_pid)),
            ):
                self.bank = psycopg.connect(self.server.bank)
                counts = []
                gate.action = lambda end=end, counts=counts: (counts.append(self.server.count_prepared()), end())
                before = self.server.balances()
                transfer = self.transfer(5)
                transfer.add("gate", "")
                self.assertTrue(transfer.commit())
                self.assertEqual(counts[0], 2, "both were prepared")
                self.assert_balances(before[0] - 5, before[1] + 5)

    def test_a_lost_reply_to_prepare(self):
        class Cursor(psycopg.Cursor):
            def execute(self, query, *arguments, **options):
                super().execute(query, *arguments, **options)
                if str(query).startswith("PREPARE"):
                    self.connection.close()
                    raise psycopg.OperationalError("the connection is lost")
                return self

        self.shop.cursor_factory = Cursor
        transfer = self.transfer(5)
        with mock.patch.object(self.client._calls, "call", wraps=self.client._calls.call) as call:
            self.assertIn("the connection is lost", transfer.commit().reason)
        # With this flag the cluster rolls it back before the end, and does not wait until it may presume that.
        self.assertEqual([branch.may_be_prepared for branch in call.call_args.args[2].branches], [False, True])
        wait_for("the transaction has ended", lambda: self.client.get(transfer.xid).state == "ENDED")
        self.assertEqual(self.server.count_prepared(), 0)
        self.assertEqual(self.server.balances(), [100, 100])

    def test_a_refused_commit_rolls_back(self):
        transfer = self.transfer(5)
        transfer.add("no such resource", "")
        with self.assertRaises(verdict.Refused):
            transfer.commit()
        self.assertEqual(self.server.count_prepared(), 0)
        self.assertEqual(self.server.balances(), [100, 100])

    def test_a_pool_gets_back_clean_connections(self):
        with ConnectionPool(self.server.bank, min_size=1, max_size=1, open=True) as pool:
            for _ in range(3):
                with pool.connection() as bank, self.client.transaction() as transfer:
                    transfer.enlist_database("bank", bank)
                    bank.execute(MOVE, [-1, 1])
                self.assertTrue(transfer.decision)
            with verdict.Client(["127.0.0.1:1"], deadline=0.1) as nobody, self.assertRaises(verdict.Unknown):
                nobody._calls._cluster = self.client._calls._cluster
                nobody._calls.trusted_databases = self.client._calls.trusted_databases
                with pool.connection() as bank, nobody.transaction(vote_timeout=0.1) as transfer:
                    transfer.enlist_database("bank", bank)
                    bank.execute(MOVE, [-1, 1])
            self.assertEqual(self.server.count_prepared(), 1)
            with pool.connection() as bank:
                self.assertEqual(bank.execute("SELECT 1").fetchone(), (1,))
        # The cluster knows nothing of this transaction, and presumes that it was aborted.
        self.assert_balances(97, 100)

    def test_sessions_of_sqlalchemy(self):
        engines = [
            sqlalchemy.create_engine(url.replace("postgres:", "postgresql+psycopg:"))
            for url in (self.server.bank, self.server.shop)
        ]
        for engine in engines:
            self.addCleanup(engine.dispose)
        move = sqlalchemy.text("UPDATE account SET balance = balance + :change WHERE id = 1")
        for amount, expected in [(5, "COMMITTED"), (500, "ABORTED"), (5, "COMMITTED")]:
            with Session(engines[0]) as bank, Session(engines[1]) as shop:
                transfer = self.client.transaction()
                for name, session, change in [("shop", shop, amount), ("bank", bank, -amount)]:
                    transfer.enlist_database(name, session)
                    try:
                        session.execute(move, {"change": change})
                    except sqlalchemy.exc.IntegrityError:
                        pass
                self.assertEqual(transfer.commit().outcome, expected)
        self.assert_balances(90, 110)

    def test_async_sessions(self):
        async def move():
            url = self.server.shop.replace("postgres:", "postgresql+psycopg:")
            engine = create_async_engine(url)
            async with (
                verdict.AsyncClient(self.cluster.addresses) as client,
                await psycopg.AsyncConnection.connect(self.server.bank) as bank,
                AsyncSession(engine) as shop,
                client.transaction() as transfer,
            ):
                await transfer.enlist_database("bank", bank)
                await transfer.enlist_database("shop", shop)
                await bank.execute(MOVE, [-5, 1])
                await shop.execute(sqlalchemy.text("UPDATE account SET balance = balance + 5 WHERE id = 1"))
            await engine.dispose()
            return transfer.decision

        self.assertTrue(asyncio.run(move()))
        self.assert_balances(95, 105)

    def test_a_cancelled_handler_leaves_nothing_open(self):
        async def handler(client, bank, pause, worked):
            async with client.transaction() as transfer:
                await transfer.enlist_database("bank", bank)
                await bank.execute(MOVE, [-5, 1])
                worked.set()
                if pause:
                    await asyncio.sleep(pause)
            return transfer

        async def cancel(pause):
            async with (
                verdict.AsyncClient(self.cluster.addresses) as client,
                await psycopg.AsyncConnection.connect(self.server.bank) as bank,
            ):
                task = asyncio.create_task(handler(client, bank, pause, worked := asyncio.Event()))
                await asyncio.wait_for(worked.wait(), 60)
                # The commit needs a moment to reach its PREPARE.
                await asyncio.sleep(0.5)
                task.cancel()
                with self.assertRaises(asyncio.CancelledError if pause else verdict.CancelledAfterCommit):
                    await task
                self.assertEqual(bank.info.transaction_status, psycopg.pq.TransactionStatus.IDLE)
            self.assertEqual(self.server.count_prepared(), 0)

        asyncio.run(cancel(pause=30))
        self.assert_balances(100, 100)
        # During the commit, which is finished first.
        sql(
            self.server.bank,
            "CREATE OR REPLACE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN PERFORM pg_sleep(1); RETURN NULL; END $$",
        )
        sql(
            self.server.bank,
            "CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON account DEFERRABLE INITIALLY DEFERRED "
            "FOR EACH ROW EXECUTE FUNCTION slow()",
        )
        try:
            asyncio.run(cancel(pause=0))
        finally:
            sql(self.server.bank, "DROP TRIGGER slow ON account")
        self.assert_balances(95, 100)

    def test_forked_workers_commit(self):
        self.assertTrue(self.transfer(5).commit(), "the parent has used the client")
        stopping = threading.Event()

        def use_the_client():
            while not stopping.is_set():
                self.client.get(new_xid())

        thread = threading.Thread(target=use_the_client)
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(stopping.set)
        workers = []
        for account in range(2, 6):
            if not (worker := os.fork()):
                status = 1
                try:
                    self.bank, self.shop = [psycopg.connect(url) for url in (self.server.bank, self.server.shop)]
                    status = 0 if self.transfer(account, account).commit() else 2
                finally:
                    os._exit(status)
            workers.append(worker)
        by = time.monotonic() + 20
        left = set(workers)
        while left and time.monotonic() < by:
            for worker in list(left):
                done, status = os.waitpid(worker, os.WNOHANG)
                if done:
                    left.remove(worker)
                    self.assertEqual(status, 0)
            time.sleep(0.05)
        for worker in left:
            os.kill(worker, 9)
            os.waitpid(worker, 0)
        self.assertFalse(left, "workers hang")
        self.assertTrue(self.transfer(5).commit(), "the parent goes on")
        for account in range(2, 6):
            self.assert_balances(100 - account, 100 + account, account)

    def test_an_application_that_is_killed_at_any_step(self):
        def run(account, last):
            urls = [",".join(self.cluster.addresses), self.server.bank, self.server.shop]
            command = [sys.executable, "-c", KILLED, *urls, str(account), str(last)]
            return subprocess.run(command, capture_output=True, text=True)

        whole = run(40, 0)
        self.assertEqual(whole.returncode, 0, whole.stderr)
        steps = int(whole.stdout)
        self.assertLess(steps, 40)
        for last in range(1, steps + 1):
            killed = run(last, last)
            self.assertEqual(killed.returncode, -9, f"step {last}: {killed.stderr}")
        wait_for("nothing stays prepared", lambda: self.server.count_prepared() == 0, 30)
        ends = [self.server.balances(account) for account in range(1, steps + 1)]
        for last, end in enumerate(ends, 1):
            self.assertIn(end, ([100, 100], [95, 105]), f"killed before step {last}")
        self.assertEqual(ends[0], [100, 100])
        self.assertEqual(ends[-1], [95, 105], "it was decided before the last step")
        open_transactions = self.server.sql("SELECT count(*) FROM pg_stat_activity WHERE state LIKE 'idle in%'")[0]
        self.assertEqual(open_transactions, (0,))


if __name__ == "__main__":
    unittest.main()
