"""The rule for branches, where the differential check has no program: hooks across sessions, pools, caught errors.

Usage: python test_branches.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import unittest
from unittest import mock

import asyncpg
import grpc
import psycopg
import psycopg2
import pymysql
import sqlalchemy
import verdict
from branches import PAY, Account, BranchTest, lose_reply_to_commit
from django.db import connections, transaction
from libraries import all_libraries, for_each
from psycopg_pool import ConnectionPool
from rig import BINARY
from shortcuts import new_event
from sqlalchemy import event, orm
from verdict._rpc import _api
from verdict._rpc._calls import with_block
from verdict._transaction import _database_check
from verdict.testing import Node


class Branches(BranchTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.libraries = all_libraries(cls.postgres, cls.mariadb)
        cls.addClassCleanup(connections.close_all)

    def for_each(self, scenario, is_selected):
        def with_client(library):
            client = self.node.async_client() if library.is_async else self.node.client()
            return with_block(client, lambda _: scenario(library, client))

        for_each(self, filter(is_selected, self.libraries), with_client)

    def test_nothing_takes_effect_after_a_stray_call_whose_error_is_caught(self):
        def scenario(library, client):
            outbox = verdict.AsyncOutbox() if library.is_async else verdict.Outbox()
            for name in ("commit", "rollback"):
                order = client.transaction()
                yield order.enlist_database(library.server.resource, library.db)
                yield library.add(-5)
                for later in [
                    getattr(library.db, name),
                    library.db.rollback,
                    lambda: library.add(-5),
                    lambda: outbox.add(library.db, "paid", key="1", payload={}),
                    library.db.commit,
                ]:
                    with contextlib.suppress(RuntimeError):
                        yield later()
                self.assertIn("its work is rolled back", (yield order.commit()).reason)
                self.assertEqual(library.server.state(), (100, 0))
            yield library.add(-1)
            yield library.db.commit()
            self.assertEqual(library.server.state(), (99, 0))

        self.for_each(scenario, lambda each: not each.name.startswith(("psycopg2", "asyncpg", "Django")))

    def test_a_commit_of_the_connection_beneath_sqlalchemy_is_stopped(self):
        for driver, is_drivers_own in [("psycopg", False), ("psycopg", True), ("psycopg2", False)]:
            self.postgres.reset()
            with (
                self.subTest(driver, is_drivers_own=is_drivers_own),
                orm.Session(self.engine(self.postgres, driver)) as db,
            ):
                with self.assert_aborted("its work is rolled back"), self.client.atomic() as order:
                    order.enlist_database("bank", db)
                    pooled = db.connection().connection
                    raw = pooled.driver_connection if is_drivers_own else pooled
                    raw.cursor().execute(PAY)
                    with self.assertRaisesRegex(RuntimeError, "can't commit by itself"):
                        raw.commit()
                self.assertEqual(self.postgres.state(), (100, 0))
                db.execute(sqlalchemy.text(PAY))
                db.connection().connection.commit()
                self.assertEqual(self.postgres.state(), (95, 0))

    def test_an_engine_with_autocommit_writes_nothing_after_a_stray_rollback(self):
        engine = self.engine(self.postgres, "psycopg").execution_options(isolation_level="AUTOCOMMIT")
        for connect in (engine.connect, lambda: orm.Session(engine)):
            with connect() as db, self.assertRaisesRegex(RuntimeError, "rolled back"), self.client.atomic() as order:
                order.enlist_database("bank", db)
                db.execute(sqlalchemy.text(PAY))
                db.rollback()
                db.execute(sqlalchemy.text(PAY))
            self.assertEqual(self.balances(), (100, 100))

    def test_a_block_of_the_library_that_ends_inside_the_branch_commits_nothing(self):
        with contextlib.closing(psycopg2.connect(self.postgres.url)) as db:
            with self.assertRaisesRegex(psycopg2.Error, "two-phase"), self.client.atomic() as order, db:
                order.enlist_database("bank", db)
                db.cursor().execute(PAY)
        with orm.Session(self.engine(self.postgres, "psycopg2")) as db:
            with self.assertRaisesRegex(RuntimeError, "by itself"), self.client.atomic() as order, db.begin():
                order.enlist_database("bank", db)
                db.get(Account, 1).balance -= 5
        for resource, alias in [("bank", "default"), ("shop", "shop")]:
            with self.assertRaisesRegex(Exception, "autocommit|RMFAIL"), self.client.atomic() as order:
                with transaction.atomic(alias):
                    order.enlist_database(resource, connections[alias])
                    connections[alias].cursor().execute(PAY)
            self.assertTrue(connections[alias].get_autocommit())

        async def with_asyncpg():
            async with self.node.async_client() as client, asyncpg.create_pool(self.postgres.url, min_size=1) as pool:
                async with pool.acquire() as db, client.atomic() as order, db.transaction():
                    await order.enlist_database("bank", db)
                    await db.execute(PAY)

        self.assertRaisesRegex(asyncpg.PostgresError, "must not end", asyncio.run, with_asyncpg())
        self.assertEqual(self.balances(), (100, 100))

    def test_a_connection_that_returns_to_its_pool_serves_the_next_user(self):
        with ConnectionPool(self.postgres.url, min_size=1, max_size=1, open=True) as pool:
            order = self.client.transaction()
            with self.assertRaisesRegex(RuntimeError, "by itself"), pool.connection() as db:
                order.enlist_database("bank", db)
                db.execute(PAY)
            with pool.connection() as db:
                db.execute("UPDATE account SET balance = balance - 1")
                self.assertFalse(order.commit())
        self.assertEqual(self.balances(), (99, 100))

    def test_pymysql_writes_nothing_after_it_has_reconnected(self):
        with self.mariadb.connect() as db, self.assert_aborted("was lost"), self.client.atomic() as order:
            order.enlist_database("shop", db)
            db.close()
            db.connect()
            db.cursor().execute(PAY)
        self.assertEqual(self.balances(), (100, 100))

    def test_a_commit_statement_is_refused(self):
        def scenario(library, client):
            def work(order):
                yield order.enlist_database("bank", library.db)
                yield library.execute(PAY)
                yield library.execute("COMMIT")

            with self.assertRaisesRegex(Exception, "must not end the transaction.*remove"):
                yield from with_block(client.atomic(), work)
            self.assertEqual(self.balances(), (100, 100))

        self.for_each(scenario, lambda each: each.server is self.postgres)

    def test_the_guard_of_psycopg2_names_the_remedy_for_its_snapshot(self):
        with contextlib.closing(psycopg2.connect(self.postgres.url)) as db:
            with self.assertRaises(psycopg2.Error) as raised, self.client.atomic() as order:
                order.enlist_database("bank", db)
                db.cursor().execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            self.assertIn("pass `isolation`", str(raised.exception.__notes__))
            with self.assert_aborted("guard_commit=False"), self.client.atomic() as order:
                order.enlist_database("bank", db, isolation="repeatable read")
                db.cursor().execute(f"LOCK account; {PAY}")
        self.assertEqual(self.balances(), (100, 100))

    def test_a_commit_statement_is_reported_however_the_block_ends(self):
        def scenario(library, client):
            for last in ("SELECT 1", "SELECT missing"):

                def work(order, last=last):
                    yield order.enlist_database("bank", library.db, guard_commit=False)
                    yield library.execute("COMMIT")
                    yield library.execute(last)
                    raise ZeroDivisionError

                with self.assertRaisesRegex(Exception, "^$|missing") as raised, self.assertLogs("verdict"):
                    yield from with_block(order := client.transaction(), work)
                self.assertIn("may be committed", raised.exception.__notes__[0])
                self.assertIn("may be committed", order.decision.reason)

        self.for_each(scenario, lambda each: each.server is self.postgres)

    def test_reset_all_hides_no_end_of_the_transaction(self):
        def scenario(library, client):
            for statements in (
                ("RESET ALL", "COMMIT AND CHAIN", "SELECT missing"),
                ("ROLLBACK AND CHAIN", "RESET ALL", "SELECT 1 FROM pg_settings, pg_timezone_abbrevs LIMIT 1"),
            ):
                order = client.transaction()
                yield order.enlist_database("bank", library.db, guard_commit=False)
                for sql in statements:
                    try:
                        yield library.execute(sql)
                    except Exception as error:
                        self.assertIn("missing", str(error))
                self.assertRegex((yield order.commit()).reason, "unless the application ran COMMIT|may be committed")

        self.for_each(scenario, lambda each: each.server is self.postgres)

    def test_a_lost_session_is_not_said_to_be_rolled_back_for_certain(self):
        def scenario(library, client):
            for end in ("commit", "rollback"):
                order = client.transaction()
                yield order.enlist_database("bank", library.db, guard_commit=False)
                yield library.execute("SELECT 1")
                self.assertNotIn("unless", (yield order.rollback()).reason)
                order = client.transaction()
                yield from lose(order, library)
                self.assertRegex(
                    (yield getattr(order, end)()).reason, "unless the application ran COMMIT|may be committed"
                )
                yield from library.close()
                yield from library.open()

        def lose(order, library):
            yield order.enlist_database("bank", library.db, guard_commit=False)
            yield library.execute("COMMIT")
            with self.assertRaisesRegex(Exception, "terminating|closed"):
                yield library.execute("SELECT pg_terminate_backend(pg_backend_pid())")

        self.for_each(scenario, lambda each: each.server is self.postgres)

    def test_the_hook_of_one_session_writes_to_another(self):
        calls = []
        with (
            orm.Session(self.engine(self.postgres, "psycopg")) as bank,
            orm.Session(self.engine(self.mariadb, "pymysql")) as shop,
        ):

            def pay(_):
                calls.append(("before", self.postgres.count_prepared()))
                bank.get(Account, 1).balance -= 5
                verdict.Outbox().add(shop, "paid", key="1", payload={})

            event.listen(shop, "before_commit", pay)
            event.listen(bank, "after_flush_postexec", lambda *_: setattr(shop.get(Account, 1), "balance", 105))
            event.listen(bank.bind, "commit", lambda _: calls.append(("core", self.postgres.count_prepared())))
            event.listen(bank, "after_commit", lambda _: 1 / 0)
            event.listen(shop, "after_commit", lambda _: calls.append(("after", *self.balances())))
            with self.assertRaises(ZeroDivisionError) as raised, self.client.atomic() as order:
                order.enlist_database("bank", bank)
                order.enlist_database("shop", shop)
        self.assertEqual(calls, [("before", 0), ("core", 0), ("after", 95, 105)])
        self.assertEqual(self.mariadb.state(), (105, 1))
        self.assertTrue(order.decision)
        self.assertIn("has committed", raised.exception.__notes__[0])

    def test_a_hooks_error_is_the_cause_of_the_abort(self):
        with orm.Session(self.engine(self.postgres, "psycopg")) as db:
            event.listen(db, "before_commit", lambda _: 1 / 0)
            with self.assert_aborted("division") as raised, self.client.atomic() as order:
                order.enlist_database("bank", db)
        self.assertIsInstance(raised.exception.__cause__, ZeroDivisionError)
        self.assertFalse(raised.exception.decision.retryable)

    def test_no_hook_reports_an_outcome_that_is_unknown(self):
        for server, driver in [(self.postgres, "psycopg"), (self.mariadb, "pymysql")]:
            with self.subTest(driver), orm.Session(self.engine(server, driver)) as db:
                calls, order = [], self.client.transaction()
                for name in ("after_commit", "after_rollback"):
                    event.listen(db, name, lambda _, name=name, calls=calls: calls.append(name))
                order.enlist_database(server.resource, db)
                db.get(Account, 1).balance -= 5
                with lose_reply_to_commit(self.client), self.assertRaises(verdict.Unknown):
                    order.commit()
                self.assertEqual(calls, [])
                self.assertTrue(order.commit() and order.commit())
                self.assertEqual(calls, ["after_commit"])

    def test_a_branch_that_has_only_read_rolls_back_if_the_outcome_is_unknown(self):
        with self.postgres.connect() as db, self.postgres.connect() as listener:
            listener.execute("LISTEN news")
            (order := self.client.transaction()).enlist_database("bank", db)
            db.execute("NOTIFY news, 'branch'")
            with lose_reply_to_commit(self.client), self.assertRaises(verdict.Unknown):
                order.commit()
            db.execute("NOTIFY news, 'later'")
            self.assertEqual([each.payload for each in listener.notifies(timeout=30, stop_after=1)], ["later"])

    def test_raw_cursors(self):
        with psycopg.connect(self.postgres.url, cursor_factory=psycopg.RawCursor) as db, self.client.atomic() as order:
            order.enlist_database("bank", db)
            verdict.Outbox().add(db, "paid", key="1", payload={})
            self.assertEqual([verdict.Inbox("raw").once(db, each) for each in [new_event()] * 2], [True, False])
        self.assertEqual(self.postgres.state(), (100, 1))

    def test_the_guard_is_only_for_postgres(self):
        with self.mariadb.connect() as db, self.assertRaisesRegex(ValueError, "only for PostgreSQL"):
            self.client.transaction().enlist_database("shop", db, guard_commit=True)

    def pay(self, client, resource, answer=None):
        """Returns the cluster's methods that were called. `answer` replaces that to the check of the database."""
        names, send = [], client._calls.channels.send

        def record(node, service, name, *more):
            names.append(name)
            if name == "Commit":
                self.assertEqual(self.postgres.count_prepared(), 1)
            return (answer(), {}) if answer and name == "CheckDatabase" else send(node, service, name, *more)

        with mock.patch.object(client._calls.channels, "send", record), self.postgres.connect() as db:
            with client.atomic() as order:
                order.enlist_database(resource, db)
                db.execute(PAY)
        return names

    def test_an_accepted_database_is_checked_once(self):
        with self.node.client() as client:
            self.assertEqual([self.pay(client, "bank").count("CheckDatabase") for _ in range(2)], [1, 0])

    def test_an_unchecked_database_warns_once_and_is_checked_again_later(self):
        def answer():
            return _api.message("CheckDatabaseResponse")(unchecked="no agent")

        with self.node.client() as client, self.assertLogs("verdict") as logs:
            with mock.patch.object(_database_check, "_RECHECK_SECONDS", 0):
                counts = [self.pay(client, "bank", answer).count("CheckDatabase")]
            counts += [self.pay(client, "bank", answer).count("CheckDatabase") for _ in range(2)]
        self.assertEqual((counts, len(logs.output)), ([1, 1, 0], 1))

    def test_nothing_is_prepared_without_an_answer_or_for_an_unknown_resource(self):
        with (
            mock.patch("verdict._transaction._postgres.PostgresBranch._prepare") as prepare,
            self.node.client() as client,
        ):
            with self.assertRaises(verdict.Refused) as refused:
                self.pay(client, "missing")
            self.assertEqual(refused.exception.code, "UNKNOWN_RESOURCE")
            client._calls.deadline = 0.1
            self.assertRaises(verdict.Unknown, self.pay, client, "bank", failure("UNAVAILABLE"))
        prepare.assert_not_called()
        self.assertEqual(self.balances(), (100, 100))

    def test_a_wrong_database_gets_no_table_and_no_other_branch_is_prepared(self):
        self.mariadb.sql("CREATE DATABASE other")
        with pymysql.connect(**self.mariadb.login | {"database": "other"}) as db, self.postgres.connect() as bank:
            with mock.patch("verdict._transaction._postgres.PostgresBranch._prepare") as prepare:
                with self.assert_aborted("other.*shop") as aborted, self.client.atomic() as order:
                    order.enlist_database("bank", bank)
                    order.enlist_database("shop", db)
        prepare.assert_not_called()
        self.assertFalse(aborted.exception.decision.retryable)
        self.assertEqual(self.mariadb.sql("SHOW TABLES FROM other"), [])

    def test_the_branch_that_creates_the_table_keeps_its_settings(self):
        # This agent may not create the table.
        for sql in ["CREATE DATABASE fresh", "CREATE USER agent", "GRANT SELECT, DELETE ON fresh.* TO agent"]:
            self.mariadb.sql(sql)
        node = Node({"fresh": self.mariadb.url.replace("root", "agent").replace("/shop", "/fresh")}, binary=BINARY)
        with node, node.client() as client, pymysql.connect(**self.mariadb.login | {"database": "fresh"}) as db:
            self.assertEqual(self.mariadb.sql("SHOW TABLES FROM fresh"), [])
            db.cursor().execute("SET TRANSACTION READ ONLY")
            with self.assertRaisesRegex(pymysql.OperationalError, "READ ONLY"), client.atomic() as order:
                order.enlist_database("fresh", db)
                db.cursor().execute(PAY.replace("account", "shop.account"))
        self.assertEqual(self.mariadb.sql("SHOW TABLES FROM fresh"), [("verdict_branches",)])


def failure(status):
    error = grpc.aio.AioRpcError(grpc.StatusCode[status], grpc.aio.Metadata(), grpc.aio.Metadata(), status)
    return mock.Mock(side_effect=error)


if __name__ == "__main__":
    unittest.main()
