"""What is special about asyncmy in a branch. libraries.py also runs it through the tests of all libraries.

Usage: python test_asyncmy.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import itertools
import unittest
import warnings

import aiomysql
import anyio
import asyncmy
import mysql.connector.aio
import verdict
from branches import PAY, BranchTest
from libraries import engine_for
from rig import BINARY
from rig.databases import IS_MYSQL
from rig.waits import wait_for
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from verdict.testing import Node

SECOND_ROW = "UPDATE account SET balance = balance + 1 WHERE id = 2"
QUIET_ROLLBACK = "BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; ROLLBACK; END"


class Asyncmy(BranchTest, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        self.client = await self.enterAsyncContext(self.node.async_client())

    async def connect(self, **options):
        return await self.enterAsyncContext(await asyncmy.connect(**self.mariadb.login | options))

    async def session(self, driver="asyncmy"):
        self.addAsyncCleanup((engine := engine_for(self.mariadb, driver)).dispose)
        return await self.enterAsyncContext(AsyncSession(engine))

    @contextlib.asynccontextmanager
    async def branch(self, db):
        async with self.client.atomic() as order:
            await order.enlist_database("shop", db)
            yield order

    def assert_nothing_is_left(self):
        is_free = "SELECT balance FROM account WHERE id = 1 FOR UPDATE SKIP LOCKED"
        self.assertEqual(wait_for("the row is free", lambda: self.mariadb.sql(is_free), 5), [(100,)])
        self.assertEqual(self.mariadb.count_prepared(), 0)

    @contextlib.contextmanager
    def second_row_locked(self):
        with self.mariadb.connect() as rival:
            rival.begin()
            rival.query(SECOND_ROW)
            yield rival

    async def test_other_drivers_are_told_about_asyncmy(self):
        connections = [
            await self.enterAsyncContext(aiomysql.connect("127.0.0.1", "root", port=self.mariadb.login["port"])),
            await self.enterAsyncContext(await mysql.connector.aio.connect(**self.mariadb.login, ssl_disabled=True)),
            await self.session("aiomysql"),
        ]
        for db in connections:
            with self.assertRaisesRegex(TypeError, "use asyncmy"):
                await self.client.transaction().enlist_database("shop", db)
            with self.assertRaisesRegex(TypeError, "use asyncmy"):
                await verdict.AsyncOutbox().add(db, "paid", key="1", payload={})

    async def test_an_implicit_commit_fails_with_a_hint(self):
        db = await self.connect()
        for sql in ("TRUNCATE account", "DO 0; TRUNCATE account"):
            with self.assertRaisesRegex(asyncmy.OperationalError, "DELETE in place of TRUNCATE"):
                async with self.branch(db), db.cursor() as cursor:
                    await cursor.execute(PAY)
                    await cursor.execute(sql)
        self.assert_nothing_is_left()
        self.assertEqual({"query", "next_result", "_execute_command", "commit", "connect"} & set(vars(db)), set())

    async def test_each_way_to_call_a_procedure_is_watched(self):
        self.mariadb.sql(f"CREATE PROCEDURE undo_all(n int) {QUIET_ROLLBACK}")
        self.addCleanup(self.mariadb.sql, "DROP PROCEDURE undo_all")
        db = await self.connect(stmt_cache_size=8)
        prepared = await db.prepare("CALL undo_all(?)")
        await db.cursor().execute("CALL undo_all(%s)", [0])
        for call in (
            lambda: db.cursor().execute("CALL undo_all(%s)", [0]),
            lambda: db.cursor().executemany("CALL undo_all(%s)", [[0], [1]]),
            lambda: db.cursor().callproc("undo_all", [0]),
            lambda: prepared.execute([0]),
        ):
            with self.assert_aborted("has run ROLLBACK"):
                async with self.branch(db):
                    await db.query(PAY)
                    await call()
        self.assert_nothing_is_left()

    async def test_a_swallowed_deadlock_aborts(self):
        self.mariadb.sql("CREATE TABLE plain (n int) ENGINE = MyISAM")
        self.addCleanup(self.mariadb.sql, "DROP TABLE plain")
        db = await self.connect(stmt_cache_size=8)

        async def lose_deadlock(first):
            with self.second_row_locked() as rival:
                # The server prefers a victim that has written less.
                if not IS_MYSQL:
                    rival.query("INSERT INTO plain VALUES (0)")
                rival.query("INSERT INTO account VALUES (3, 0), (4, 0), (5, 0), (6, 0), (7, 0), (8, 0)")
                async with self.branch(db):
                    await db.query(first)
                    await db.query(PAY)
                    waiting = asyncio.create_task(asyncio.to_thread(rival.query, PAY))
                    with self.assertRaisesRegex(asyncmy.OperationalError, "Deadlock"):
                        await db.cursor().execute("UPDATE account SET balance = 0 WHERE id = %s", [2])
                    await waiting
                    await db.query("DO 0")

        with self.assertRaises(verdict.Aborted) as aborted:
            await lose_deadlock("DO 0")
        self.assertTrue(aborted.exception.decision.retryable)
        # MySQL has GTIDs here, so it refuses a write to MyISAM within a transaction that has written.
        if not IS_MYSQL:
            with self.assertRaisesRegex(verdict.HeuristicOutcome, "InnoDB"):
                await lose_deadlock("INSERT INTO plain VALUES (1)")
        self.assert_nothing_is_left()

    async def test_a_cancelled_statement_aborts_and_frees_the_locks(self):
        raw, session = await self.connect(autocommit=True), await self.session()
        for db, send in [(raw, raw.query), (session, lambda sql: session.execute(text(sql)))]:
            with self.subTest(type(db).__name__), self.second_row_locked():
                with self.assertRaises(verdict.Aborted):
                    async with self.branch(db):
                        await send(PAY)
                        with self.assertRaises(TimeoutError):
                            await asyncio.wait_for(send(SECOND_ROW), 0.1)
                        with self.assertRaisesRegex(Exception, "Cancelled|invalid transaction"):
                            await send(PAY)
                self.assert_nothing_is_left()
        async with self.branch(session):
            await session.execute(text(PAY))
        self.assertEqual(self.balances()[1], 95)

    async def test_each_cancellation_tells_the_truth(self):
        async def pay(db):
            async with self.branch(db) as order:
                await order.enlist_database("shop", await self.connect())
                await db.query("UPDATE account SET balance = balance - 1 WHERE id = 1")

        balance, outcomes = 100, set()
        for turns in range(1000):
            db = await self.connect(autocommit=True)
            task = asyncio.create_task(pay(db))
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            try:
                task.result()
            except verdict.CancelledAfterCommit:
                outcomes.add("committed")
                balance -= 1
            except asyncio.CancelledError:
                outcomes.add("cancelled")
            self.assertEqual(self.mariadb.value("SELECT balance FROM account WHERE id = 1 FOR UPDATE"), balance)
            if db.connected:
                self.assertFalse(db.get_transaction_status())
            if balance == 97:
                break
        self.assertEqual(outcomes, {"committed", "cancelled"})

    async def test_a_cancellation_while_a_session_is_enlisted_frees_its_connection(self):
        async def enlist(engine, with_anyio):
            async with AsyncSession(engine) as db:
                with anyio.CancelScope() as scope:
                    async with self.client.atomic() as order:
                        # With a connection in the pool, the first wait is that for the start of the branch.
                        asyncio.get_running_loop().call_soon((scope if with_anyio else asyncio.current_task()).cancel)
                        await order.enlist_database("shop", db)
            return scope.cancelled_caught

        for is_named, with_anyio in itertools.product((False, True), repeat=2):
            with self.subTest(is_named=is_named, with_anyio=with_anyio), self.assertNoLogs("sqlalchemy", "WARNING"):
                self.addAsyncCleanup((engine := engine_for(self.mariadb, "asyncmy")).dispose)
                if is_named:
                    self.client.name_database("shop", engine)
                async with AsyncSession(engine) as db, self.branch(db):
                    pass
                await asyncio.wait([task := asyncio.create_task(enlist(engine, with_anyio))])
                self.assertTrue(task.cancelled() or task.result())
                self.assertEqual(engine.pool.checkedout(), 0)

    async def test_the_commit_waits_for_a_statement_of_another_task(self):
        db = await self.connect()
        slow = "UPDATE account SET balance = balance - 5 + SLEEP(0.1) WHERE id = 1"
        for send in (lambda: db.query(slow), (await db.prepare(slow)).execute):
            async with asyncio.timeout(20), self.branch(db):
                running = asyncio.create_task(send())
                await asyncio.sleep(0)
            self.assertTrue(running.done())
        self.assertEqual((self.balances()[1], self.mariadb.count_prepared()), (90, 0))

    async def test_nothing_is_written_after_a_reconnect(self):
        db = await self.connect(autocommit=True, init_command="DO 0")
        with self.assert_aborted("connection was lost"):
            async with self.branch(db):
                self.mariadb.sql(f"KILL {db.thread_id()}")
                await db.ping()
                await db.query(PAY)
        self.assert_nothing_is_left()

    async def test_nothing_is_written_before_the_connection_is_enlisted(self):
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        raw, session = await self.connect(), await self.session()
        for db, send in [(raw, raw.cursor().execute), (session, lambda sql: session.execute(text(sql)))]:
            with self.assertRaisesRegex(RuntimeError, "await `enlist_database`"):
                async with self.client.atomic() as order:
                    order.enlist_database("shop", db)
                    await send(PAY)
                    await send("DROP TABLE IF EXISTS no_such_table")
        self.assert_nothing_is_left()

    async def test_a_connection_that_returns_to_its_pool_aborts(self):
        pool = await self.enterAsyncContext(asyncmy.create_pool(maxsize=1, **self.mariadb.login))
        with self.assert_aborted("ended the transaction"):
            async with self.client.atomic() as order, pool.acquire() as db:
                await order.enlist_database("shop", db)
                await db.query(PAY)
        async with pool.acquire() as db:
            await db.commit()
        self.assert_nothing_is_left()

    async def test_the_first_branch_creates_its_table_and_keeps_its_settings(self):
        # This agent may not create the table.
        for sql in ["CREATE DATABASE fresh", "CREATE USER agent", "GRANT SELECT, DELETE ON fresh.* TO agent"]:
            self.mariadb.sql(sql)
        self.mariadb.sql("CREATE TABLE fresh.seen (n int)")
        db = await self.connect(database="fresh", autocommit=True)
        url = self.mariadb.url.replace("root", "agent").replace("/shop", "/fresh")
        with Node({"fresh": url}, binary=BINARY) as node:
            await db.query("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            async with node.async_client() as client, client.atomic() as order, db.cursor() as cursor:
                await order.enlist_database("fresh", db)
                self.assertEqual(await cursor.execute("SELECT n FROM seen"), 0)
                self.mariadb.sql("INSERT INTO fresh.seen VALUES (1)")
                self.assertEqual(await cursor.execute("SELECT n FROM seen"), 1)


if __name__ == "__main__":
    unittest.main()
