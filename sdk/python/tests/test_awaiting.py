"""Calls for asyncio that the application does not await.

Usage: python test_awaiting.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import inspect
import unittest
import warnings

import asyncpg
import psycopg
import verdict
from branches import PAY, BranchTest
from libraries import engine_for
from shortcuts import new_event
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from verdict.context import AsgiMiddleware


async def in_task_group(call):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(call)
    return task.result()


async def gathered(call):
    return (await asyncio.gather(call))[0]


WAYS_TO_WAIT = [
    lambda call: call,
    gathered,
    asyncio.create_task,
    lambda call: asyncio.wait_for(call, 60),
    in_task_group,
]


class Awaiting(BranchTest, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        self.client, self.db = self.node.async_client(), await asyncpg.connect(self.postgres.url)
        self.addAsyncCleanup(self.client.close)
        self.addAsyncCleanup(self.db.close)

    async def test_a_cancelled_enlist_leaves_no_transaction(self):
        other = await psycopg.AsyncConnection.connect(self.postgres.url, autocommit=True)
        self.addAsyncCleanup(other.close)

        async def work(db):
            async with self.client.atomic() as order:
                await order.enlist_database("bank", db)

        balance = 100
        for db in (self.db, other):
            for turns in range(1, 9):
                await work(db)
                task = asyncio.create_task(work(db))
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
                await db.execute(PAY)
                self.assertEqual(
                    self.postgres.value("SELECT balance FROM account WHERE id = 1"), balance := balance - 5
                )

    async def test_each_way_to_wait_works(self):
        inbox, event = verdict.AsyncInbox("ways"), new_event()
        for count, wait in enumerate(WAYS_TO_WAIT, 1):
            async with self.client.atomic() as order:
                await wait(order.enlist_database("bank", self.db))
                await wait(verdict.AsyncOutbox().add(self.db, "paid", key="1", payload={}))
                self.assertIs(await wait(inbox.once(self.db, event)), count == 1)
            self.assertEqual(self.postgres.state(), (100, count))

    def test_the_methods_are_coroutine_functions(self):
        order = self.client.transaction()
        methods = [order.enlist_database, order.rollback, self.client.enlist, verdict.AsyncOutbox().add]
        for method in [*methods, verdict.AsyncInbox("marks").once]:
            self.assertTrue(inspect.iscoroutinefunction(method), method)

    async def test_a_forgotten_call_aborts(self):
        for name, forget in [
            ("AsyncOutbox.add", lambda _: verdict.AsyncOutbox().add(self.db, "paid", key="1", payload={})),
            ("AsyncOutbox.add", lambda _: verdict.AsyncOutbox().add(object(), "paid", key="1", payload={})),
            ("AsyncClient.enlist", lambda order: self.client.enlist("seats", "", context=order.call())),
        ]:
            with self.assert_aborted(f"{name} was not awaited"):
                async with self.client.atomic() as order:
                    await order.enlist_database("bank", self.db)
                    await self.db.execute(PAY)
                    late = forget(order)
            with self.assertRaisesRegex(ValueError, "after the end"):
                await late
        with self.assert_aborted("sold out"):
            async with self.client.atomic() as order:
                order.rollback("sold out")
        self.assertEqual(self.postgres.state(), (100, 0))

    async def test_an_enlistment_that_still_runs_aborts(self):
        order = self.client.transaction()
        task = asyncio.create_task(order.enlist_database("bank", self.db))
        self.assertIn("not awaited", (await order.commit()).reason)
        self.assertTrue(task.done())
        self.assertFalse(self.db.is_in_transaction())

    async def test_a_session_with_autocommit_writes_nothing_before_it_is_enlisted(self):
        for driver in ("asyncpg", "psycopg_async"):
            self.addAsyncCleanup((engine := engine_for(self.postgres, driver)).dispose)
            async with AsyncSession(engine.execution_options(isolation_level="AUTOCOMMIT")) as db:
                with self.assertRaisesRegex(RuntimeError, "await `enlist_database`"):
                    async with self.client.atomic() as order:
                        order.enlist_database("bank", db)
                        await db.execute(text(PAY))
                self.assertEqual(await db.scalar(text("SELECT balance FROM account WHERE id = 1")), 100)

    def test_a_check_of_the_inbox_is_not_true(self):
        inbox, event = verdict.AsyncInbox("checks"), new_event()
        for call in (inbox.once(self.db, event), inbox.newer(self.db, "k", 1), inbox.advance(self.db, "log", 0, 1)):
            self.assertRaisesRegex(TypeError, "was not awaited", bool, call)
        with self.assertRaisesRegex(TypeError, "begin_effect was not awaited"):
            _ = inbox.begin_effect(self.db, event) != verdict.Effect.FINISHED

    async def test_a_called_service_does_not_report_success(self):
        async def app(_scope, _receive, send):
            self.client.enlist("seats", "")
            await send({"type": "http.response.start", "status": 200})
            await send({"type": "http.response.body"})

        headers = self.client.transaction().call().headers()
        await AsgiMiddleware(app)({"type": "http", "headers": headers}, None, (sent := asyncio.Queue()).put)
        self.assertEqual(sent.get_nowait()["status"], 409)
        self.assertIn(b"was not awaited", sent.get_nowait()["body"])


if __name__ == "__main__":
    unittest.main()
