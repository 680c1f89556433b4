"""With default settings, a dead or frozen application loses its locks soon, and a slow one keeps them."""

import _thread
import contextlib
import ctypes
import json
import os
import signal
import subprocess
import sys
import time
import unittest
from unittest import mock

from rig.cluster import Cluster
from rig.databases import MariaDb, Postgres
from rig.tiers import only_in_full
from rig.waits import wait_for
from verdict._rpc import _background, _holds

SLOW = 30

# Commits in MariaDB and PostgreSQL, with a fault around the second PREPARE.
APPLICATION = """
import asyncio, json, os, signal, sys, threading, time
nodes, shop, bank, fault, seconds = json.loads(sys.argv[1])
if fault == "gevent":
    from gevent import monkey
    monkey.patch_all()
    from grpc.experimental.gevent import init_gevent
    init_gevent()
import psycopg, pymysql, verdict
INSERT = "INSERT INTO account VALUES (%s, 1)"

def spin(until):
    while time.monotonic() < until:
        pass

class Cursor(psycopg.Cursor):
    def execute(self, sql, *more, **options):
        is_prepare = sql.startswith("PREPARE")
        if is_prepare and fault == "busy":
            until = time.monotonic() + seconds
            for _ in range(4):
                threading.Thread(target=spin, args=[until]).start()
        if is_prepare and not fault.startswith("SIG"):
            # Unlike psycopg, libpq does not let other greenlets run.
            self.connection.pgconn.exec_(b"SELECT pg_sleep(%d)" % seconds)
        super().execute(sql, *more, **options)
        if is_prepare and fault.startswith("SIG"):
            signal.raise_signal(getattr(signal, fault))
        return self

class AsyncCursor(psycopg.AsyncCursor):
    async def execute(self, sql, *more, **options):
        if sql.startswith("PREPARE"):
            time.sleep(seconds)
        return await super().execute(sql, *more, **options)

def commit():
    client = verdict.Client(nodes)
    if fault == "fork":
        held = client.transaction()
        held.call()
        time.sleep(0.5)
        assert held.commit()
        if os.fork():
            sys.exit(os.wait()[1] != 0)
    order = client.transaction()
    first, second = pymysql.connect(**shop, ssl_disabled=True), psycopg.connect(bank, cursor_factory=Cursor)
    for name, db in (("shop", first), ("bank", second)):
        order.enlist_database(name, db)
        db.cursor().execute(INSERT, [os.getpid()])
    return order.commit()

async def commit_async():
    async with verdict.AsyncClient(nodes) as client:
        order = client.transaction()
        for sign, cursor in ((1, psycopg.AsyncCursor), (-1, AsyncCursor)):
            db = await psycopg.AsyncConnection.connect(bank, cursor_factory=cursor)
            await order.enlist_database("bank", db)
            await db.execute(INSERT, [sign * os.getpid()])
        return await order.commit()

decision = asyncio.run(commit_async()) if fault == "loop" else commit()
print(decision.outcome, decision.code, decision.retryable)
"""


@only_in_full
class Holds(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.bank = Postgres()
        cls.addClassCleanup(cls.bank.stop)
        cls.shop = MariaDb()
        cls.addClassCleanup(cls.shop.stop)
        cls.cluster = Cluster({"bank": cls.bank.url, "shop": cls.shop.url})
        cls.addClassCleanup(cls.cluster.stop)

    def start(self, fault):
        arguments = json.dumps([self.cluster.addresses, self.shop.login, self.bank.url, fault, SLOW])
        command = [sys.executable, "-c", APPLICATION, arguments]
        application = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.enterContext(application)
        self.addCleanup(application.kill)
        return application

    def wait_for_free_locks(self):
        wait_for("nothing is prepared", lambda: self.bank.count_prepared() + self.shop.count_prepared() == 0, 40)

    def test_a_killed_application_loses_its_locks(self):
        self.assertEqual(self.start("SIGKILL").wait(), -signal.SIGKILL)
        self.wait_for_free_locks()

    def test_a_frozen_application_gets_a_retryable_abort(self):
        application = self.start("SIGSTOP")
        os.waitpid(application.pid, os.WUNTRACED)
        self.wait_for_free_locks()
        application.send_signal(signal.SIGCONT)
        self.assertEqual(application.communicate(timeout=60), ("ABORTED PRESUMED True\n", ""))

    def test_a_slow_second_prepare_commits(self):
        for fault, application in {each: self.start(each) for each in ("busy", "loop", "fork", "gevent")}.items():
            with self.subTest(fault):
                output, errors = application.communicate(timeout=SLOW + 60)
                if "No module named 'gevent'" in errors:
                    self.skipTest("gevent is not installed")
                self.assertIn("COMMITTED", output, errors)
                self.assertEqual(application.returncode, 0, errors)

    def test_only_slow_transactions_are_held(self):
        client = self.enterContext(self.cluster.client())
        send = self.enterContext(mock.patch.object(client._calls.holds, "_send"))
        unread, quick, dropped, slow = [client.transaction() for _ in range(4)]
        with contextlib.closing(self.bank.connect()) as db:
            quick.enlist_database("bank", db)
            db.execute("UPDATE account SET balance = 1 WHERE id = 1")
            started = time.monotonic()
            self.assertTrue(quick.commit())
            self.assertTrue(not send.called or time.monotonic() - started >= 0.4)
            dropped.enlist_database("bank", db)
            self.assertNotEqual(dropped.xid, quick.xid)
            del dropped
        expected = [mock.call(node, [slow.xid.bytes]) for node in self.cluster.addresses]
        wait_for("all members get a hold", lambda: all(each in send.mock_calls for each in expected), 30)
        self.assertTrue(unread.commit())

    def test_the_threads_end_with_the_client(self):
        running = []

        def start_thread(function, arguments):
            running.append(None)
            _thread.start_new_thread(lambda: (function(*arguments), running.pop()), ())

        with mock.patch.object(_background, "_start_thread", start_thread):
            self.cluster.client().transaction()
            with self.cluster.client() as client:
                client.transaction().call()
                wait_for("workers run", lambda: len(running) > 2, 30)
            wait_for("the threads have ended", lambda: not running, 30)

    def test_xids_are_not_marked_while_the_gil_is_scarce(self):
        client = self.enterContext(self.cluster.client())
        self.assertTrue(client.transaction().commit())
        with self.assertLogs(_holds.log):
            # `sum` computes without giving up the GIL.
            wait_for("no mark", lambda: sum(range(10**8)) and client.transaction()._hold.xid.bytes[6] == 0x70, 60)
        wait_for("the mark is back", lambda: client.transaction()._hold.xid.bytes[6] == 0x7F, 30)

    def test_xids_stay_marked_after_a_pause(self):
        client = self.enterContext(self.cluster.client())
        self.assertTrue(client.transaction().commit())
        ctypes.PyDLL(None).usleep(2_000_000)
        time.sleep(0.1)
        self.assertEqual(client.transaction()._hold.xid.bytes[6], 0x7F)

    def test_only_the_workers_of_uwsgi_have_threads(self):
        for worker in (0, 1):
            uwsgi = mock.Mock(worker_id=lambda worker=worker: worker, mule_id=lambda: 0, masterpid=lambda: 0)
            with mock.patch.dict(sys.modules, uwsgi=uwsgi), self.cluster.client() as client:
                self.assertEqual(client._calls.channels.background.start(), bool(worker))
                self.assertTrue(client.transaction().commit())

    def test_without_threads_xids_are_not_marked(self):
        self.enterContext(mock.patch.object(_background, "_start_thread", side_effect=RuntimeError))
        with self.cluster.client() as client, self.assertLogs(_holds.log) as logs:
            self.assertEqual(client.transaction().xid.bytes[6], 0x70)
            self.assertTrue(client.transaction().commit())
        self.assertEqual(len(logs.output), 1)


if __name__ == "__main__":
    unittest.main()
