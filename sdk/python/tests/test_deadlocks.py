"""Transactions that share rows: names, deadlocks, timeouts, conflicts and `retrying`. No server has a lock timeout set.

Usage: python test_deadlocks.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import itertools
import time
import unittest
from unittest import mock

import asyncpg
import psycopg
import pymysql
import sqlalchemy
import verdict
from branches import Account, lose_reply_to_commit
from django.db import connections
from django.db.transaction import atomic, mark_for_rollback_on_error
from libraries import Library, engine_for
from psycopg_pool import ConnectionPool
from rig import ROOT
from rig.servers import start_pgbouncer
from rig.waits import wait_for
from shared_rows import CONFLICT, LIMIT, MYSQL_CONFLICT, SharedRowsTest, accounts, balance, credit, is_free, retry, send
from sqlalchemy import orm
from verdict._rpc._calls import with_block


class Deadlocks(SharedRowsTest):
    @contextlib.contextmanager
    def rival(self, server, account, client=None):
        """An older transaction with the account in `server`. When it is called, it takes that in the vault too."""
        db, vault, finishing = server.connect(), self.vault.connect(), []
        order = (client or self.client).transaction()
        order.enlist_database(server.resource, db)
        order.enlist_database("vault", vault)
        send(db, credit(account))
        # An xid has its time in milliseconds.
        time.sleep(0.01)

        def finish():
            with db, vault:
                send(vault, credit(account))
                return order.commit()

        yield order.xid, lambda: finishing.append(self.threads.submit(finish))
        self.assertTrue(decision := finishing[0].result(LIMIT), decision)

    def assert_deadlock(self, decision, *texts, retryable=True):
        self.assertEqual((decision.code, decision.source_code, decision.retryable), ("REFUSED", "DEADLOCK", retryable))
        for text in texts:
            self.assertIn(str(text), decision.reason)

    def test_a_cycle_has_one_victim_which_commits_at_its_second_attempt(self):
        def scenario(library, client, account):
            server, orders = library.server, []
            kind = psycopg.AsyncConnection if library.is_async else psycopg.Connection
            yield from (vault := Library("vault", self.vault, lambda: kind.connect(self.vault.url))).open()

            def work(order):
                # On a busy machine, the victim may roll back so late that the cluster disconnects it.
                if orders and any(branch._is_closed for branch in orders[-1]._databases):
                    print(f"{library.name}: reconnects")
                    for each in (vault, library):
                        yield from each.close()
                        yield from each.open()
                orders.append(order)
                yield order.enlist_database("vault", vault.db)
                yield order.enlist_database(server.resource, library.db)
                yield vault.execute(credit(account))
                if len(orders) == 1:
                    close_cycle()
                yield library.execute(credit(account))
                return "receipt"

            with self.rival(server, account) as (winner, close_cycle):
                since = time.monotonic()
                self.assertEqual((yield retry(client, library, work)), "receipt")
                print(f"{library.name}: committed after {time.monotonic() - since:.1f} s")
            yield from vault.close()
            self.assert_deadlock(orders[0].decision, f"it waited in {server.resource}", winner, "vault")
            self.assertEqual((balance(server, account), balance(self.vault, account)), (2, 2))

        self.with_each_library(scenario)

    def test_a_swallowed_cancel_aborts_the_commit(self):
        def scenario(server, account):
            with self.rival(server, account) as (_, close_cycle), server.connect() as db, self.vault.connect() as vault:
                with self.assertRaises(verdict.Aborted) as aborted, self.client.atomic() as order:
                    order.enlist_database("vault", vault)
                    order.enlist_database(server.resource, db)
                    send(vault, credit(account))
                    close_cycle()
                    self.assertRaises((psycopg.Error, pymysql.Error), send, db, credit(account))
            self.assert_deadlock(aborted.exception.decision)
            self.assertEqual((balance(server, account), balance(self.vault, account)), (1, 1))

        self.side_by_side(scenario, self.servers)

    def test_a_flush_waits_for_its_own_other_branch(self):
        def scenario(server, account):
            engine = engine_for(server, "psycopg" if server is self.postgres else "pymysql")
            self.addCleanup(engine.dispose)
            with server.connect() as db, orm.Session(engine) as session:
                with self.assertRaises(verdict.Aborted) as aborted, self.client.atomic() as order:
                    order.enlist_database(server.resource, db)
                    order.enlist_database(server.resource, session)
                    send(db, credit(account))
                    session.get(Account, account).balance = 7
                self.assertEqual(session.get(Account, account).balance, 0)
            self.assert_deadlock(aborted.exception.decision, "its own other branch", retryable=False)
            self.assertIsInstance(aborted.exception.__cause__, sqlalchemy.exc.OperationalError)

        self.side_by_side(scenario, self.servers)

    def test_a_timeout_ends_a_wait(self):
        def scenario(server, account):
            with self.locked(server, account), server.connect() as db:
                with self.assertRaises(verdict.Aborted) as aborted, self.client.atomic(timeout=1) as order:
                    order.enlist_database(server.resource, db)
                    send(db, credit(account))
            self.assertEqual(aborted.exception.decision.code, "TIMEOUT")
            self.assertIsInstance(aborted.exception.__cause__, (psycopg.Error, pymysql.Error))

        self.side_by_side(scenario, self.servers)

    def test_a_timeout_ends_an_idle_session(self):
        def scenario(library, client, account):
            def work(order):
                yield order.enlist_database(library.server.resource, library.db)
                yield library.execute(credit(account))
                wait_for("the lock is free", lambda: is_free(library.server, account), LIMIT, 0.5)
                yield library.execute(credit(account))

            with self.assertRaises(verdict.Aborted) as aborted:
                yield from with_block(client.atomic(timeout=2), work)
            decision, logged = aborted.exception.decision, self.client.get(aborted.exception.xid).decision
            self.assertEqual((decision.code, decision.retryable), ("TIMEOUT", logged.retryable))
            self.assertEqual(decision.reason, logged.reason)
            self.assertFalse(hasattr(aborted.exception.__cause__, "__notes__"))
            self.assertEqual(balance(library.server, account), 0)

        self.with_each_library(scenario)

    def test_a_retry_on_a_closed_connection_raises_the_earlier_abort(self):
        def scenario(library, client, account):
            orders = []

            def work(order):
                orders.append(order)
                yield order.enlist_database(library.server.resource, library.db)
                yield library.execute(credit(account))
                if len(orders) == 1:
                    wait_for("the lock is free", lambda: is_free(library.server, account), LIMIT, 0.5)

            if reconnects := type(library) is not Library:
                yield retry(client, library, work, timeout=2)
            else:
                with self.assertRaises(verdict.Aborted) as raised:
                    yield retry(client, library, work, timeout=2)
                self.assertEqual((raised.exception.xid, raised.exception.decision.code), (orders[0].xid, "TIMEOUT"))
                self.assertIn("ExitStack", raised.exception.__notes__[-1])
            self.assertEqual(balance(library.server, account), int(reconnects))

        self.with_each_library(scenario)

    def assert_not_repeated(self, library, client):
        orders = []

        def work(order):
            orders.append(order)
            yield order.enlist_database(library.server.resource, library.db)
            if len(orders) == 1:
                yield library.execute(CONFLICT if library.server.resource == "bank" else MYSQL_CONFLICT)

        with self.assertRaises(Exception) as raised:
            yield retry(client, library, work)
        self.assertEqual(len(orders), 1)
        self.assertRegex(raised.exception.__notes__[-1], f"not repeated: {library.server.resource} .* Commit")

    def test_earlier_work_is_not_lost_in_a_retry(self):
        def scenario(library, client, account):
            db, is_django = library.db, "Django" in library.name
            if library.server is self.postgres:
                with atomic(db.alias) if is_django else contextlib.nullcontext():
                    if library.name == "asyncpg":
                        yield library.execute("BEGIN")
                    yield library.execute(credit(account))
                    yield from self.assert_not_repeated(library, client)
            if is_django:
                with atomic(db.alias):
                    db.on_commit(self.fail)
                    yield from self.assert_not_repeated(library, client)
            if library.name == "SQLAlchemy Core over psycopg":
                library.execute(credit(account))
                with mock.patch.object(library, "db", orm.Session(db, join_transaction_mode="control_fully")):
                    yield from self.assert_not_repeated(library, client)
            if hasattr(db, "add"):
                row = yield db.get(Account, account)
                yield db.commit()
                row.balance = 7
                yield from self.assert_not_repeated(library, client)
                db.add(Account(id=-account, balance=0))
                yield from self.assert_not_repeated(library, client)

        self.with_each_library(scenario)

    def test_a_victim_in_djangos_block_is_repeated_only_if_that_was_empty(self):
        def transfer(server, alias, account, has_earlier_work):
            db, orders = connections[alias], []
            self.addCleanup(db.close)

            def work(order):
                orders.append(order)
                order.enlist_database("vault", vault)
                order.enlist_database(server.resource, db)
                send(vault, credit(account))
                if len(orders) == 1:
                    close_cycle()
                # As `Model.save` does.
                with mark_for_rollback_on_error(alias):
                    send(db, credit(account))

            outcome = self.assertRaises(verdict.Aborted) if has_earlier_work else contextlib.nullcontext()
            with self.rival(server, account) as (_, close_cycle), self.vault.connect() as vault, outcome, atomic(alias):
                if has_earlier_work:
                    send(db, credit(next(accounts)))
                self.client.retrying(work)
            return balance(server, account)

        self.assertEqual(transfer(self.postgres, "default", next(accounts), False), 2)
        self.assertEqual(transfer(self.mariadb, "shop", next(accounts), False), 2)
        self.assertEqual(transfer(self.postgres, "default", next(accounts), True), 1)

    def test_a_block_that_ends_in_the_work_names_the_remedy(self):
        pool = self.enterContext(ConnectionPool(self.postgres.url, min_size=1))
        self.addCleanup((engine := engine_for(self.postgres, "psycopg")).dispose)
        for connect in (pool.connection, orm.sessionmaker(engine)):

            def work(order, connect=connect):
                with connect() as db:
                    order.enlist_database("bank", db)

            with self.subTest(connect), self.assertRaisesRegex((RuntimeError, verdict.Aborted), "ExitStack"):
                self.client.retrying(work)

    def test_the_recipe_for_pools_survives_closed_connections(self):
        account, commits = next(accounts), itertools.count()
        pool = self.enterContext(ConnectionPool(self.postgres.url, min_size=1))
        self.addCleanup((engine := engine_for(self.mariadb, "pymysql")).dispose)
        servers = self.postgres, self.mariadb
        self.postgres.sql(f"UPDATE account SET balance = 9 WHERE id = {account}")

        @sqlalchemy.event.listens_for(engine, "commit")
        def stall_once(_):
            if next(commits) == 0:
                wait_for("the locks are free", lambda: all(is_free(each, account) for each in servers), LIMIT, 0.5)

        section = (ROOT / "sdk/python/README.md").read_text().split("# Pools and sessions in retries")[1]
        source = section.split("```")[1].removeprefix("python").replace("id = 1", f"id = {account}")
        names = {"client": self.client, "pool": pool, "engine": engine, "Session": orm.Session, "text": sqlalchemy.text}
        exec(source.replace("timeout=5", "timeout=2"), names)
        self.assertEqual([balance(each, account) for each in servers], [4, 5])
        self.assertGreater(pool.get_stats()["returns_bad"], 0)

    def test_a_pool_of_asyncpg_after_a_closed_connection(self):
        async def transfer(account, *, renews):
            taken = []

            async def work(order):
                if (is_first := not taken) or renews:
                    await stack.aclose()
                    taken.append(await stack.enter_async_context(pool.acquire()))
                await order.enlist_database("bank", taken[-1])
                await taken[-1].execute(credit(account))
                if is_first:
                    await asyncio.to_thread(wait_for, "it is free", lambda: is_free(self.postgres, account), LIMIT, 0.5)

            async with (
                self.node.async_client(deadline=LIMIT) as client,
                asyncpg.create_pool(self.postgres.url, min_size=1, max_size=1) as pool,
                contextlib.AsyncExitStack() as stack,
            ):
                await client.retrying(work, timeout=1)

        asyncio.run(transfer(account := next(accounts), renews=True))
        with self.assertRaises(verdict.Aborted) as raised:
            asyncio.run(transfer(account, renews=False))
        self.assertEqual((raised.exception.decision.code, balance(self.postgres, account)), ("TIMEOUT", 1))

    def test_a_wait_without_a_cycle_lasts_until_it_is_cancelled(self):
        def scenario(server, account):
            with self.locked(server, account), server.connect() as db:
                with self.assertRaisesRegex(verdict.Aborted, "too slow"), self.client.atomic() as order:
                    order.enlist_database(server.resource, db)
                    self.threads.submit(lambda: time.sleep(2) or self.client.rollback(order.xid, "too slow"))
                    send(db, credit(account))

        self.side_by_side(scenario, self.servers)

    def test_a_conflict_is_retried_and_raises_the_drivers_error(self):
        def scenario(library, client, account):
            orders, code = [], {"bank": "55P03", "shop": "1205", "store": "3572"}[library.server.resource]

            def work(order):
                orders.append(order)
                yield order.enlist_database(library.server.resource, library.db)
                yield library.execute(f"SELECT 1 FROM account WHERE id = {account} FOR UPDATE NOWAIT")

            with self.locked(library.server, account), self.assertRaisesRegex(Exception, "(?i)lock") as raised:
                yield retry(client, library, work, attempts=2)
            self.assertNotIsInstance(raised.exception, verdict.Aborted)
            found = [(each.decision.source_code.split()[0], each.decision.retryable) for each in orders]
            self.assertEqual(found, [(code, True)] * 2)

        self.with_each_library(scenario)

    def test_a_serialization_failure_is_retried_under_its_key(self):
        account, orders, db = next(accounts), [], self.enterContext(self.postgres.connect())

        def work(order):
            orders.append(order)
            order.enlist_database("bank", db)
            send(db, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            if len(orders) == 1:
                self.postgres.sql(credit(account))
            send(db, credit(account))

        session = self.client.open_session("till")
        session.retrying(work, key="once")
        self.assertRaises(verdict.Existing, session.retrying, work, key="once")
        self.assertEqual([each.decision.source_code for each in orders], ["40001", ""])
        self.assertEqual(balance(self.postgres, account), 2)

    def test_nothing_else_is_retried(self):
        self.addCleanup((engine := engine_for(self.postgres, "psycopg")).dispose)
        foreign = verdict.Aborted(verdict.Decision("ABORTED", retryable=True), self.client.transaction().xid)

        def assert_one_run(kind, action, **options):
            def enlist_and_act(order):
                order.enlist_database("bank", db, **options)
                action(order, db)

            with self.subTest(kind.__name__), orm.Session(engine) as db:
                self.assertRaises(kind, self.client.retrying, work := mock.Mock(side_effect=enlist_and_act))
                work.assert_called_once()

        def sending(*statements):
            return lambda _, db: [db.execute(sqlalchemy.text(sql)) for sql in statements]

        def add_failing_hook(_, db):
            sqlalchemy.event.listen(db, "after_commit", lambda _: self.postgres.sql(CONFLICT))

        assert_one_run(KeyError, mock.Mock(side_effect=KeyError(1213)))
        assert_one_run(verdict.Aborted, mock.Mock(side_effect=foreign))
        assert_one_run(verdict.Aborted, lambda order, _: order.rollback())
        assert_one_run(sqlalchemy.exc.DataError, sending("SELECT 1 / 0"))
        assert_one_run(sqlalchemy.exc.OperationalError, sending("SET statement_timeout = 50", "SELECT pg_sleep(9)"))
        assert_one_run(RuntimeError, sending("COMMIT", CONFLICT))
        with self.assertLogs("verdict", "WARNING"):
            assert_one_run(sqlalchemy.exc.OperationalError, sending("COMMIT", CONFLICT), guard_commit=False)
        assert_one_run(psycopg.errors.SerializationFailure, add_failing_hook)
        with lose_reply_to_commit(self.client):
            assert_one_run(verdict.Unknown, sending("SELECT 1"))
        self.assertRaisesRegex(ValueError, "at least 1", self.client.retrying, print, attempts=0)
        self.assertRaisesRegex(TypeError, "AsyncClient", self.client.retrying, lambda _: asyncio.sleep(0))

    def test_without_names_only_a_lock_timeout_ends_a_cycle(self):
        account, client = next(accounts), self.enterContext(verdict.Client([self.node.address], name_branches=False))
        db, vault = self.enterContext(self.mariadb.connect()), self.enterContext(self.vault.connect())
        send(db, "SET innodb_lock_wait_timeout = 2")
        with self.rival(self.mariadb, account, client) as (_, close_cycle):
            with self.assertRaisesRegex(pymysql.OperationalError, "1205"), client.atomic() as order:
                order.enlist_database("vault", vault)
                order.enlist_database("shop", db)
                self.assertEqual((send(vault, "SHOW application_name"), self.row(db, order)), (("",), None))
                send(vault, credit(account))
                close_cycle()
                send(db, credit(account))

    def test_the_name_keeps_what_fits_of_the_applications_own(self):
        # A pooler reports the name with its bytes, which the SDK escapes.
        pooled = start_pgbouncer(self.enterContext(contextlib.ExitStack()), self.postgres.url)
        cases = [(own, own[:36]) for own in ("o'brien \\x %s ?", "a" * 36, "a" * 37, "b" * 63)]
        for own, kept in [*cases, ("c" * 35 + "é", "c" * 35)]:
            for url in (self.postgres.url, pooled):
                with self.subTest(own), self.assertNoLogs("verdict"), psycopg.connect(url, application_name=own) as db:
                    before = send(db, "SHOW application_name")
                    with self.client.atomic() as order:
                        order.enlist_database("bank", db)
                        send(db, credit(1))
                        (name,) = send(db, "SHOW application_name")
                    # Before version 16, PostgreSQL replaces each such byte with a question mark.
                    self.assertRegex(name.removeprefix(kept), r"^\?? v:[\w-]{24}$")
                    self.assertEqual(send(db, "SHOW application_name"), before)

    def test_a_timeout_ends_the_wait_of_a_session_with_a_long_name(self):
        def scenario(library, client, account):
            def work(order):
                yield order.enlist_database("bank", library.db)
                yield library.execute(credit(account))

            def rename():
                yield library.execute(f"SET application_name = '{'p' * 50}'")

            if "PgBouncer" in library.name:
                yield from library.close()
                library.db = psycopg.connect(pooled, application_name="p" * 30)
            else:
                yield from library.locally(rename())
            with self.locked(self.postgres, account), self.assertRaises(verdict.Aborted) as aborted:
                yield from with_block(client.atomic(timeout=1), work)
            self.assertEqual(aborted.exception.decision.code, "TIMEOUT")

        stack = self.enterContext(contextlib.ExitStack())
        pooled = start_pgbouncer(stack, self.postgres.url, "application_name_add_host = 1")
        self.with_each_library(scenario, lambda each: each.server is self.postgres)

    def row(self, db, order):
        return send(db, f"SELECT connection_id FROM verdict_branches WHERE RIGHT(gtrid, 16) = X'{order.xid.hex}'")

    def test_the_row_takes_no_snapshot_and_keeps_set_transaction(self):
        def scenario(server, account):
            read = f"SELECT balance FROM account WHERE id = {account}"
            with server.connect() as db:
                for mode in ("READ WRITE", "ISOLATION LEVEL READ COMMITTED", "READ ONLY", "READ WRITE"):
                    send(db, f"SET TRANSACTION {mode}")
                    with self.client.atomic() as order:
                        order.enlist_database(server.resource, db)
                        server.sql(credit(account))
                        self.assertEqual(send(db, read), (first := balance(server, account),), mode)
                        server.sql(credit(account))
                        self.assertEqual(send(db, read), (first + ("COMMITTED" in mode),), mode)
                        self.assertEqual(self.row(db, order), None if "ONLY" in mode else (db.thread_id() + 2**62,))

        self.side_by_side(scenario, [self.mariadb, self.mysql])

    def test_a_refused_row_is_written_before_prepare(self):
        def scenario(server, account):
            refuse = "IF @refuses THEN SIGNAL SQLSTATE '45000'; END IF"

            def transfer(at_start, at_end):
                send(db, f"SET @refuses = {at_start}")
                with self.client.transaction() as order:
                    order.enlist_database(server.resource, db)
                    send(db, credit(account))
                    send(db, f"SET @refuses = {at_end}")
                    order.commit()
                return bool(order.decision), self.row(db, order)

            with server.connect() as db:
                transfer(0, 0)
                server.sql(f"CREATE TRIGGER refuse BEFORE INSERT ON verdict_branches FOR EACH ROW {refuse}")
                self.addCleanup(server.sql, "DROP TRIGGER refuse")
                self.assertEqual([transfer(1, 0), transfer(1, 1)], [(True, (db.thread_id(),)), (False, None)])
            self.assertEqual(balance(server, account), 2)

        self.side_by_side(scenario, [self.mariadb, self.mysql])

    def test_the_row_adds_no_round_trip(self):
        unnamed = self.enterContext(verdict.Client([self.node.address], name_branches=False))

        def count(client, server):
            with server.connect() as db, mock.patch.object(db, "_execute_command", wraps=db._execute_command) as sent:
                for _ in range(3):
                    (order := client.transaction()).enlist_database(server.resource, db)
                    self.assertTrue(order.commit())
                return sent.call_count

        for server in (self.mariadb, self.mysql):
            count(unnamed, server)
            self.assertLessEqual(count(self.client, server), count(unnamed, server), server.resource)


if __name__ == "__main__":
    unittest.main()
