"""What `retrying` repeats, what it passes on, and its options.

Usage: python test_retries.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import signal
import threading
import time
import unittest
from unittest import mock

import django.db
import psycopg
import sqlalchemy
import verdict
from branches import Account
from databases import play
from django.db.transaction import atomic
from libraries import Library, SqlAlchemy, engine_for
from servers import ROOT, wait_for
from shared_rows import CONFLICT, LIMIT, MYSQL_CONFLICT, SharedRowsTest, accounts, balance, credit, is_free, retry, send
from sqlalchemy import event, orm, text
from verdict._rpc._calls import run, run_async, with_block


class TimeLimitError(Exception):
    pass


def is_orm(library):
    return "ORM" in library.name


def reconnects(library):
    return type(library) is not Library


class Retries(SharedRowsTest):
    def wait_until_free(self, server, account):
        wait_for("the lock is free", lambda: is_free(server, account), LIMIT, 0.2)

    def test_an_error_of_the_last_flush_is_passed_on(self):
        def scenario(library, client, account):
            def reject(*_):
                raise rejection

            def work(order):
                runs.append(order)
                yield order.enlist_database(library.server.resource, library.db)
                yield library.execute(credit(account))
                library.db.add(Account(id=-account, balance=value))

            session, rejection = getattr(library.db, "sync_session", library.db), ValueError("rejected")
            for value, hook in [({}, None), (-1, None), (0, "before_flush"), (0, "before_commit")]:
                runs = []
                if hook:
                    event.listen(session, hook, reject)
                with self.assertRaises(ValueError if hook else (sqlalchemy.exc.StatementError, TypeError)) as raised:
                    yield retry(client, library, work)
                if hook:
                    event.remove(session, hook, reject)
                    self.assertIs(raised.exception, rejection)
                self.assertEqual((len(runs), balance(library.server, account)), (1, 0))
                self.assertNotIsInstance(raised.exception.__context__, verdict.Aborted)

        self.with_each_library(scenario, is_orm)

    def test_a_signals_exception_is_passed_on(self):
        def expire(*_):
            raise TimeLimitError

        def interrupt_wait(server):
            waits = "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'UPDATE account%'"
            if server is self.postgres:
                waits = "SELECT 1 FROM pg_locks WHERE NOT granted"
            wait_for("no statement waits", lambda: not server.sql(waits), LIMIT)

            def interrupt():
                wait_for("the statement waits", lambda: server.sql(waits), LIMIT)
                signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

            self.threads.submit(interrupt)

        def scenario(library, account, step):
            def work(order):
                order.enlist_database(library.server.resource, library.db)
                step(library, account)

            with self.locked(library.server, account), self.assertRaises(Exception) as raised:
                interrupt_wait(library.server)
                self.client.retrying(counted := mock.Mock(side_effect=work), attempts=2, timeout=5)
            self.assertEqual((counted.call_count, balance(library.server, account)), (1, 0))
            return raised.exception

        def execute(library, account):
            library.execute(credit(account))

        def change(library, account):
            library.db.get(Account, account).balance = 7

        def execute_in_savepoint(library, account):
            with library.db.begin_nested():
                execute(library, account)

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, expire))
        # psycopg 2 lets no handler run during a statement, and in asyncio a handler interrupts the loop.
        for library in [each for each in self.libraries if not each.is_async and "psycopg2" not in each.name]:
            for step in [execute, change, execute_in_savepoint] if is_orm(library) else [execute]:
                with self.subTest(library.name, step=step.__name__):
                    run(library.open())
                    error = scenario(library, next(accounts), step)
                    run(library.close())
                    # SQLAlchemy's own rollback to the savepoint may fail, and hide the exception.
                    if step is not execute_in_savepoint:
                        self.assertIsInstance(error, TimeLimitError)
                    self.assertIn("TimeLimitError", repr(error) + str(getattr(error, "__notes__", "")))

    def test_a_flush_that_the_cluster_cancels_is_repeated(self):
        def scenario(library, client, account):
            def work(order):
                runs.append(order)
                yield order.enlist_database(library.server.resource, library.db)
                (yield library.db.get(Account, account)).balance = 7

            runs = []
            with self.locked(library.server, account), self.assertRaises(verdict.Aborted):
                yield retry(client, library, work, timeout=1, attempts=2)
            self.assertEqual([each.decision.code for each in runs], ["TIMEOUT"] * 2)

        self.with_each_library(scenario, is_orm)

    def test_a_session_that_was_idle_for_too_long_is_retryable(self):
        def scenario(library, client, account):
            def work(order):
                runs.append(order)
                yield order.enlist_database(server.resource, library.db)
                yield library.execute(credit(account))
                if len(runs) == 1:
                    setting = "LOCAL idle_in_transaction_session_timeout = 500"
                    yield library.execute(f"SET {setting if server is self.postgres else 'wait_timeout = 1'}")
                    self.wait_until_free(server, account)
                    if goes_on:
                        yield library.execute("SELECT 1")

            server = library.server
            for goes_on in (False, True):  # noqa: B007
                runs = []
                with contextlib.nullcontext() if reconnects(library) else self.assertRaises(Exception):
                    yield retry(client, library, work)
                self.assertEqual((runs[0].decision.retryable, len(runs)), (True, 2))
                yield from library.close()
                yield from library.open()
            self.assertEqual(balance(server, account), 2 * reconnects(library))

        self.with_each_library(scenario)

    def test_a_timeout_in_djangos_block_is_an_abort(self):
        def scenario(alias, server, account):
            def work(order):
                runs.append(order)
                order.enlist_database(server.resource, db)
                send(db, credit(account))
                if len(runs) == 1:
                    self.wait_until_free(server, account)

            db, runs = django.db.connections[alias], []
            with self.assertRaises(verdict.Aborted) as raised, atomic(alias):
                self.client.retrying(work, timeout=1)
            self.assertEqual(raised.exception.decision.code, "TIMEOUT")
            self.assertIn("outside of `atomic()`", raised.exception.__notes__[-1])
            runs.clear()
            self.client.retrying(work, timeout=2)
            db.close()
            self.assertEqual(balance(server, account), 1)

        settings = django.db.connections.settings
        settings["pooled"] = settings["default"] | {"OPTIONS": {"pool": {"min_size": 1}}}
        self.addCleanup(django.db.connections["pooled"].close_pool)
        cases = [("pooled", self.postgres), ("default", self.postgres), ("shop", self.mariadb)]
        for result in [self.threads.submit(scenario, *case, next(accounts)) for case in cases]:
            result.result(LIMIT)

    def test_a_group_of_errors_is_repeated_only_if_the_abort_explains_all(self):
        async def scenario(driver, account):
            async def fail_with_the_others(step):
                try:
                    await step()
                finally:
                    # Otherwise the group would cancel the slower task.
                    with contextlib.suppress(asyncio.CancelledError):
                        await barrier.wait()

            async def work(order):
                runs.append(order)
                for each in libraries:
                    await order.enlist_database(each.server.resource, each.db)
                    await each.execute(credit(account))
                if len(runs) == 1:
                    for each in libraries:
                        await asyncio.to_thread(self.wait_until_free, each.server, account)
                    async with asyncio.TaskGroup() as group:
                        for step in steps:
                            group.create_task(fail_with_the_others(step))

            libraries = [SqlAlchemy("ORM", server, driver) for server in (self.postgres, self.vault)]
            steps, barrier = [lambda each=each: each.execute("SELECT 1") for each in libraries], asyncio.Barrier(2)
            async with self.node.async_client(deadline=LIMIT) as client, contextlib.AsyncExitStack() as stack:
                for each in libraries:
                    await run_async(each.open())
                    stack.push_async_callback(run_async, each.close())
                runs = []
                await client.retrying(work, timeout=2)
                self.assertEqual(runs[0].decision.code, "TIMEOUT")
                runs, steps[1] = [], mock.AsyncMock(side_effect=KeyError)
                with self.assertRaises(ExceptionGroup):
                    await client.retrying(work, timeout=2)
            self.assertEqual((len(runs), balance(self.vault, account)), (1, 1))

        drivers = ("asyncpg", "psycopg_async")
        for result in [self.threads.submit(asyncio.run, scenario(each, next(accounts))) for each in drivers]:
            result.result(LIMIT)


if __name__ == "__main__":
    unittest.main()
