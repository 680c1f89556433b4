"""A cancelled task aborts its transaction before PREPARE, and learns of the commit afterwards.

Usage: python test_cancellation.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import gc
import itertools
import time
import unittest
import uuid
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import anyio
import verdict
from branches import Account, BranchTest
from libraries import engine_for
from rig.waits import wait_for
from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncSession

Call = Callable[[], Awaitable[Any]]
TIMEOUT = 0.5
# The server's `lock_timeout` is 10 seconds.
LONG_BEFORE_LOCK_TIMEOUT = 5
SLOW_PREPARE = """
    CREATE OR REPLACE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON account INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION slow()"""


async def with_timeout(call: Call) -> None:
    async with asyncio.timeout(TIMEOUT):
        await call()


async def with_wait_for(call: Call) -> None:
    await asyncio.wait_for(call(), TIMEOUT)


async def with_anyio(call: Call) -> None:
    with anyio.fail_after(TIMEOUT):
        await call()


LIMITS = (with_timeout, with_wait_for, with_anyio)


class CountingLoop(asyncio.SelectorEventLoop):
    turns = 0

    def _run_once(self) -> None:
        self.turns += 1
        super()._run_once()


class Cancellation(BranchTest):
    async def pay(self, driver: str, limit: Callable[[Call], Awaitable[None]], key: str) -> None:
        async def work(order: verdict.AsyncTransaction) -> str:
            await order.enlist_database("bank", db)
            account.balance -= 5
            return "paid"

        engine = engine_for(self.postgres, driver)
        try:
            async with self.node.async_client() as client, AsyncSession(engine, expire_on_commit=False) as db:
                # The limit is not spent on connecting.
                await client.retrying(lambda order: order.enlist_database("bank", db))
                account = await db.get(Account, 1)
                await limit(lambda: client.retrying(work, key=key))
        finally:
            await engine.dispose()

    @contextlib.contextmanager
    def slow_prepare(self) -> Iterator[None]:
        self.postgres.sql(SLOW_PREPARE)
        try:
            yield
        finally:
            self.postgres.sql("DROP TRIGGER slow ON account")

    def test_a_flush_that_waits_for_a_lock_is_aborted(self) -> None:
        for driver, limit in itertools.product(("asyncpg", "psycopg_async"), LIMITS):
            with self.subTest(driver, limit=limit.__name__):
                key, began = uuid.uuid4().hex, time.monotonic()
                with self.postgres.connect() as other, other.transaction():
                    other.execute("SELECT 1 FROM account FOR UPDATE")
                    with self.assertRaises(TimeoutError):
                        asyncio.run(self.pay(driver, limit, key))
                    self.assertLess(time.monotonic() - began, LONG_BEFORE_LOCK_TIMEOUT)
                self.client.begin_once(key).rollback()
                self.assertEqual(self.postgres.value("SELECT balance FROM account WHERE id = 1 FOR UPDATE"), 100)

    def test_a_late_cancellation_reports_the_commit(self) -> None:
        with self.slow_prepare():
            for count, limit in enumerate(LIMITS, 1):
                with self.subTest(limit.__name__), asyncio.Runner(loop_factory=CountingLoop) as runner:
                    with self.assertRaises(verdict.CancelledAfterCommit) as raised:
                        runner.run(self.pay("asyncpg", limit, uuid.uuid4().hex))
                    self.assertEqual((raised.exception.result, self.balances()[0]), ("paid", 100 - 5 * count))
                    self.assertTrue(self.client.get(raised.exception.xid).decision)
                    self.assertLess(runner.get_loop().turns, 1000, "the event loop has spun")

    def test_a_later_exit_within_the_scope_of_anyio_does_not_hide_the_commit(self) -> None:
        async def scenario() -> None:
            loop, engine = asyncio.get_running_loop(), engine_for(self.postgres, "asyncpg")
            try:
                async with self.node.async_client() as client:
                    with anyio.fail_after(60) as limit, anyio.CancelScope():
                        async with AsyncSession(engine) as db, client.atomic() as order:
                            await order.enlist_database("bank", db)
                            (await db.get(Account, 1)).balance -= 5
                            event.listen(db.sync_session, "after_commit", lambda _: expire(limit, loop))
            finally:
                await engine.dispose()

        def expire(limit: anyio.CancelScope, loop: asyncio.AbstractEventLoop) -> None:
            limit.deadline = loop.time()

        with self.assertRaises(verdict.CancelledAfterCommit):
            asyncio.run(scenario())
        self.assertEqual(self.balances()[0], 95)

    def test_each_cancellation_tells_the_truth_and_frees_the_key(self) -> None:
        async def request(client: verdict.AsyncClient, db: AsyncSession, key: str) -> None:
            async with client.atomic(key) as order:
                await order.enlist_database("bank", db)
                (await db.get(Account, 1)).balance -= 1

        async def cancel_after(client: verdict.AsyncClient, db: AsyncSession, waits: int, key: str) -> str:
            task = asyncio.create_task(request(client, db, key))
            # Each pause ends with the next event of the loop.
            for _ in range(waits):
                await asyncio.sleep(0.0001)
            task.cancel()
            try:
                await task
            except asyncio.CancelledError:
                return "aborted"
            except verdict.CancelledAfterCommit:
                return "late"
            return "finished"

        async def scenario() -> None:
            engine, balance = engine_for(self.postgres, "asyncpg"), 100
            async with self.node.async_client() as client:
                for waits in itertools.count(1):
                    async with AsyncSession(engine) as db:
                        end = await cancel_after(client, db, waits, key := uuid.uuid4().hex)
                    if end == "aborted":
                        self.client.begin_once(key).rollback()
                    else:
                        balance -= 1
                    self.assertEqual((self.balances()[0], self.postgres.count_prepared()), (balance, 0), end)
                    if end == "finished":
                        break
            await engine.dispose()

        asyncio.run(scenario())

    def test_a_dropped_transaction_frees_its_key(self) -> None:
        def is_free() -> bool:
            with contextlib.suppress(verdict.Existing):
                return not self.client.begin_once("dropped").rollback()
            return False

        self.assertTrue(self.client.begin_once("dropped").xid)
        gc.collect()
        wait_for("the key is free", is_free, 10)


if __name__ == "__main__":
    unittest.main()
