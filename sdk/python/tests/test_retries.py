"""What `retrying` repeats, what it passes on, and its options.

Usage: python test_retries.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import signal
import threading
import unittest
from unittest import mock

import django.db
import fastapi
import psycopg
import sqlalchemy
import verdict
from branches import Account
from django.db.transaction import atomic
from fastapi.testclient import TestClient
from libraries import Library, SqlAlchemy, engine_for
from rig import ROOT
from rig.waits import wait_for
from shared_rows import CONFLICT, LIMIT, MYSQL_CONFLICT, SharedRowsTest, accounts, balance, credit, is_free, retry, send
from sqlalchemy import event, orm, text
from verdict._rpc._calls import run, run_async, with_block


class TimeLimitError(Exception):
    pass


def is_orm(library):
    return "ORM" in library.name


def reconnects(library):
    return type(library) is not Library


def expect(**settings):
    """A statement that fails if a setting has another value."""
    checks = [f"ASSERT current_setting('{name}') = '{value}', '{name} differs';" for name, value in settings.items()]
    return f"DO $$ BEGIN {' '.join(checks)} END $$"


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
            for value, hook in [({}, None), (-1, None), (0, "before_flush"), (0, "before_commit")]:  # noqa: B007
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
            self.assertEqual(raised.exception.decision, self.client.get(runs[0].xid).decision)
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
                with self.assertRaisesRegex(Exception, "in a TaskGroup"):
                    await client.retrying(work, timeout=2)
            self.assertEqual((len(runs), balance(self.vault, account)), (1, 1))

        drivers = ("asyncpg", "psycopg_async")
        for result in [self.threads.submit(asyncio.run, scenario(each, next(accounts))) for each in drivers]:
            result.result(LIMIT)

    def conflict_once(self, library, client, account, *, then=lambda: iter(()), **options):
        """The first attempt ends with a conflict. Returns the number of attempts."""
        runs = []

        def work(order):
            runs.append(order)
            yield order.enlist_database(library.server.resource, library.db, **options)
            yield from then()
            yield library.execute(credit(account))
            if len(runs) == 1:
                yield library.execute(CONFLICT if library.server is self.postgres else MYSQL_CONFLICT)

        yield retry(client, library, work, key=f"payment {account}")
        self.assertEqual(balance(library.server, account), 1)
        return len(runs)

    def in_block(self, library, steps):
        """Runs steps in the library's own block, if it has one that may stand around a branch."""
        if "Django" in library.name:
            return with_block(atomic(library.db.alias), lambda _: steps)
        if "SQLAlchemy" in library.name:
            return with_block(library.db.begin(), lambda _: steps)
        return with_block(library.db.transaction(), lambda _: steps) if library.name == "asyncpg" else steps

    def test_an_empty_block_before_does_not_prevent_a_retry(self):
        def scenario(library, client, account):
            yield from self.in_block(library, self.conflict_once(library, client, account))
            yield from self.conflict_once(library, client, next(accounts))

        self.with_each_library(scenario, lambda each: reconnects(each) or each.name == "asyncpg")

    def test_reads_and_settings_before_do_not_prevent_a_retry(self):
        def scenario(library, client, account):
            def check():
                yield library.execute(expect(lock_timeout="7s", role="pg_write_all_data", search_path="a, public"))
                yield library.execute("SET LOCAL ROLE NONE")

            def read_and_retry():
                yield library.execute("SELECT * FROM account")
                for setting in ("lock_timeout = '7s'", "search_path = a, public", "ROLE pg_write_all_data"):
                    yield library.execute(f"SET LOCAL {setting}")
                yield from self.conflict_once(library, client, account, then=check)

            yield from self.in_block(library, read_and_retry())

        self.with_each_library(scenario, lambda each: each.server is self.postgres)

    def test_a_level_that_was_set_before_holds_in_each_attempt(self):
        def scenario(library, client, account):
            def check():
                yield library.execute(expect(transaction_isolation="repeatable read"))

            steps = self.conflict_once(library, client, account, then=check)
            if is_orm(library):
                yield library.db.connection(execution_options={"isolation_level": "REPEATABLE READ"})
                yield from steps
            else:
                yield from with_block(library.db.transaction(isolation="repeatable_read"), lambda _: steps)

        self.with_each_library(
            scenario, lambda each: each.name == "asyncpg" or is_orm(each) and each.server is self.postgres
        )

    def test_set_transaction_can_follow_a_bare_begin(self):
        def work(order):
            order.enlist_database("bank", db)
            db.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            db.execute(credit(account))

        account, db = next(accounts), self.enterContext(self.postgres.connect())
        db.execute("BEGIN")
        self.client.retrying(work)
        self.assertEqual(balance(self.postgres, account), 1)

    def test_the_error_says_why_the_work_is_not_repeated(self):
        def work(order):
            order.enlist_database("vault", db)
            db.execute(CONFLICT)

        audit = "CREATE FUNCTION who() RETURNS text LANGUAGE sql AS $$ SELECT current_setting('app.who', true) $$"
        self.addCleanup(self.vault.sql, "DROP FUNCTION IF EXISTS who")
        self.addCleanup(self.vault.sql, "DROP POLICY IF EXISTS own ON account")
        db = self.enterContext(self.vault.connect())
        for earlier, reason in [
            ("", "all its `attempts`"),
            ("BEGIN; SELECT FROM account WHERE id = 1 FOR SHARE", "vault had written or taken locks"),
            ("BEGIN; SELECT pg_advisory_xact_lock(1)", "vault had written or taken locks"),
            ("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT FROM account", "vault had read at"),
            (f"{audit}; COMMIT; BEGIN; SET LOCAL app.who = 7", "triggers and defaults"),
            ("CREATE POLICY own ON account; COMMIT; BEGIN; SET LOCAL app.tenant = 7", "row-level security"),
        ]:
            db.execute(earlier)
            with self.subTest(earlier), self.assertRaises(psycopg.errors.SerializationFailure) as raised:
                self.client.retrying(counted := mock.Mock(side_effect=work), attempts=2)
            self.assertEqual(counted.call_count, 1 if earlier else 2)
            self.assertRegex(raised.exception.__notes__[-1], f"not repeated: .*{reason}")

    def test_a_key_and_an_isolation_level_hold_in_each_attempt(self):
        def scenario(library, client, account):
            def check():
                if library.server is self.postgres:
                    yield library.execute(expect(transaction_isolation="repeatable read"))
                else:
                    # At this level, a read locks its row.
                    yield library.execute(f"SELECT balance FROM account WHERE id = {account}")
                    self.assertFalse(is_free(library.server, account))

            level = "repeatable read" if library.server is self.postgres else "serializable"
            runs = yield from self.conflict_once(library, client, account, then=check, isolation=level)
            self.assertEqual(runs, 2)
            with self.assertRaises(verdict.Existing):
                yield from self.conflict_once(library, client, account)
            with self.assertRaisesRegex(Exception, "is not false|differs"):
                yield from self.conflict_once(library, client, account := next(accounts), then=check)

        self.with_each_library(scenario)

    def test_a_level_that_cannot_be_set_is_refused(self):
        for server in self.servers:
            with server.connect() as db:
                for level, reason in [("snapshot", "use one of"), ("serializable", "before its first statement")]:
                    send(db, "BEGIN")
                    send(db, "SELECT * FROM account")
                    with self.assertRaisesRegex(ValueError, reason), self.client.atomic() as order:
                        order.enlist_database(server.resource, db, isolation=level)
                    db.rollback()

    def test_a_total_timeout_limits_all_attempts(self):
        def scenario(library, client, account):
            def work(order):
                runs.append(order)
                yield order.enlist_database(library.server.resource, library.db)
                yield library.execute(credit(account))

            for timeout in (0, LIMIT, 0.5):
                runs = []
                with self.locked(library.server, account), self.assertRaises(verdict.Aborted) as raised:
                    yield retry(client, library, work, timeout=timeout, total_timeout=3, attempts=1000)
                self.assertEqual(raised.exception.decision.code, "TIMEOUT")
                self.assertIn("`total_timeout`", raised.exception.__notes__[-1])
                self.assertEqual(len(runs) > 1, timeout == 0.5)

        self.with_each_library(scenario, lambda each: each.name.endswith(("ORM over asyncpg", "ORM over pymysql")))
        self.assertRaisesRegex(ValueError, "total_timeout", self.client.retrying, print, total_timeout=-1)

    def test_the_payment_endpoint_of_the_readme(self):
        def conflict_once(connection):
            levels.append(connection.scalar(text("SHOW transaction_isolation")))
            if len(levels) == 1:
                connection.execute(text(CONFLICT))

        section = (ROOT / "sdk/python/README.md").read_text().split("# A payment endpoint")[1]
        engines, levels = [engine_for(self.postgres, "psycopg"), engine_for(self.mariadb, "pymysql")], []
        for engine in engines:
            self.addCleanup(engine.dispose)
        event.listen(engines[0], "commit", conflict_once)
        names = {"verdict": verdict, "client": self.client, "Account": Account, "Session": orm.Session}
        names.update(vars(fastapi), app=fastapi.FastAPI(), bank_engine=engines[0], shop_engine=engines[1])
        exec(section.split("```")[1].removeprefix("python"), names)
        self.postgres.sql(f"UPDATE account SET balance = 50 WHERE id = {(account := next(accounts))}")
        with TestClient(names["app"]) as http:
            for _ in range(2):
                reply = http.post(f"/payments?account={account}&cents=30", headers={"Idempotency-Key": "readme"})
                self.assertEqual((reply.status_code, reply.json()), (200, {"paid": True}))
        self.assertEqual([balance(each, account) for each in (self.postgres, self.mariadb)], [20, 30])
        self.assertEqual(levels, ["serializable"] * 2)


if __name__ == "__main__":
    unittest.main()
