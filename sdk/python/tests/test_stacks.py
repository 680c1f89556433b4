"""Transactions in each database library, on PostgreSQL and MariaDB, and the recipes of stacks.md.

Usage: python test_stacks.py PATH_OF_THE_VERDICT_BINARY
"""

import ast
import asyncio
import contextlib
import logging
import re
import sqlite3
import unittest
from unittest import mock

import asyncmy
import asyncpg
import mysql.connector
import psycopg
import psycopg2
import pymysql
import sqlalchemy
import verdict
from branches import PAY, Account, BranchTest, lose_reply_to_commit
from django.db import connection, connections, models, transaction
from libraries import all_libraries, engine_for, for_each
from rig import BINARY, ROOT
from rig.databases import IS_MYSQL
from rig.waits import wait_for
from shortcuts import new_event, play
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession
from verdict._guards._procedures import _counts_at_start
from verdict._rpc._api import message
from verdict._rpc._calls import run, with_block
from verdict.testing import Node

HANDLER = "DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0;"
QUIET_ROLLBACK = f"BEGIN {HANDLER} ROLLBACK; END"


def reserve(db, branch):
    if branch.payload == b"taken":
        raise verdict.Refusal("the seat is taken", "SOLD_OUT")
    return {b"returned": verdict.Refusal("no seat"), b"false": False, b"bare": {"seat": 7}}.get(branch.payload)


class Tracer:
    """Wraps a connection as tracing libraries do. Its cursors use the connection itself."""

    __class__ = property(lambda self: self._db.__class__)

    def __init__(self, db):
        self._db = db

    def __getattr__(self, name):
        return getattr(self._db, name)


class QueryTracer(Tracer):
    def query(self, sql):
        return self._db.query(sql)


class LikeMysqlclient(pymysql.Connection):
    """What differs in mysqlclient, which needs a C library to install."""

    def __delattr__(self, name):
        raise AttributeError("can't delete connection attributes")

    def send_query(self, query):
        pymysql.Connection.query(self, query)


class Stacks(BranchTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.addClassCleanup((stack := contextlib.ExitStack()).close)
        seats = verdict.BranchTable(cls.postgres.url, reserve, lambda *_: None, lambda *_: None)
        stack.callback(seats.close)
        stack.enter_context(verdict.Participants(cls.client, {"seats": seats})).attach()
        cls.libraries = all_libraries(cls.postgres, cls.mariadb)
        stack.callback(connections.close_all)

    def for_each(self, scenario, libraries=None):
        def with_client(library):
            client = self.node.async_client() if library.is_async else self.node.client()
            return with_block(client, lambda _: scenario(library, client))

        for_each(self, libraries or self.libraries, with_client)

    def wait_until_ended(self, order):
        wait_for("the transaction has ended", lambda: self.client.get(order.xid).state == "ENDED")
        status = run(self.client._calls.call("Operator", "ClusterStatus", message("ClusterStatusRequest")()))
        self.assertEqual(status.heuristic, 0, "the evidence agrees with the decision")

    def test_work_and_events_follow_the_outcome(self):
        def scenario(library, client):
            server, outbox = library.server, verdict.AsyncOutbox() if library.is_async else verdict.Outbox()

            def buy(seat, price):
                def work(order):
                    yield order.enlist_database(server.resource, library.db)
                    order.add("seats", seat)
                    yield outbox.add(library.db, "bought", key="1", payload={})
                    yield library.add(-price)

                return with_block(client.atomic(), work)

            def fail_locally():
                yield library.add(1)
                raise ZeroDivisionError

            yield from buy("free", 5)
            self.assertEqual(server.state(), (95, 1))
            with self.assertRaises(ZeroDivisionError):
                yield from library.locally(fail_locally())
            with self.assertRaises(verdict.Aborted) as aborted:
                yield from buy("taken", 5)
            self.assertEqual(aborted.exception.decision.source_code, "SOLD_OUT")
            with self.assertRaisesRegex(Exception, "(?i)constraint"):
                yield from buy("free", 500)
            yield from buy("free", 5)
            self.assertEqual((server.state(), server.count_prepared()), ((90, 2), 0))

        self.for_each(scenario)
        self.assertNotIn("no transaction in progress", (self.postgres.folder / "postgres.log").read_text())

    def test_the_cluster_settles_after_an_unknown_outcome(self):
        orders = []

        def scenario(library, client):
            order = client.transaction()
            orders.append((order, library.server))
            yield order.enlist_database(library.server.resource, library.db)
            yield library.execute(f"INSERT INTO sale VALUES ('{order.xid}')")
            with lose_reply_to_commit(client), self.assertRaises(verdict.Unknown):
                yield order.commit()
            if not library.name.startswith(("PyMySQL", "asyncmy")):
                yield library.execute("SELECT * FROM account")
            self.assertTrue((yield order.commit()))

        for server in (self.postgres, self.mariadb):
            server.sql("CREATE TABLE sale (xid text)")
        with self.assertNoLogs("verdict", logging.WARNING):
            self.for_each(scenario)
        for order, server in orders:
            self.wait_until_ended(order)
            self.assertEqual(server.value(f"SELECT count(*) FROM sale WHERE xid = '{order.xid}'"), 1)

    def test_xa_with_a_connection_that_breaks_after_each_statement(self):
        for last, outcome in [("INSERT", False), ("XA END", False), ("XA PREPARE", False), ("XA COMMIT", True)]:

            class Cursor(pymysql.cursors.Cursor):
                def execute(self, query, args=None, last=last):
                    super().execute(query, args)
                    if query.startswith(last):
                        self.connection._force_close()
                        raise pymysql.OperationalError(2013, "lost")

            with self.subTest(last), self.mariadb.connect() as shop, self.postgres.connect() as bank:
                # Only a branch without a name writes its row during the commit.
                client = self.enterContext(verdict.Client([self.node.address], name_branches=last != "INSERT"))
                order = client.transaction()
                for name, db in [("bank", bank), ("shop", shop)]:
                    order.enlist_database(name, db)
                    db.cursor().execute(PAY)
                shop.cursorclass = Cursor
                self.assertEqual(bool(order.commit()), outcome)
                self.wait_until_ended(order)
                for server in (self.postgres, self.mariadb):
                    self.assertEqual((server.state()[0], server.count_prepared()), (95 if outcome else 100, 0))

    def test_xa_refuses_what_it_cannot_keep(self):
        with pymysql.connect(**self.mariadb.login) as db:
            db.cursor().execute(PAY)
            with self.assertRaisesRegex(ValueError, "before its first statement"):
                self.client.transaction().enlist_database("shop", db)
            db.commit()
            self.assertEqual(self.mariadb.state(), (95, 0), "the open transaction is untouched")
            self.mariadb.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 2")
            try:
                with self.assertRaisesRegex(ValueError, "innodb_flush_log_at_trx_commit is 2"):
                    self.client.transaction().enlist_database("shop", db)
            finally:
                self.mariadb.sql("SET GLOBAL innodb_flush_log_at_trx_commit = 1")
            with self.assertRaisesRegex(verdict.Aborted, "connection was lost"), self.client.atomic() as order:
                order.enlist_database("shop", db)
                db.close()
                db.connect()
        self.mariadb.sql("CREATE DATABASE `new?%`")
        node = Node({"new": self.mariadb.url.replace("/shop", "/new%3F%25")}, binary=BINARY)
        with node, node.client() as client, pymysql.connect(**{**self.mariadb.login, "database": "new?%"}) as db:
            (order := client.transaction()).enlist_database("new", db)
            order.rollback()
        self.assertEqual(self.mariadb.sql("SHOW TABLES FROM `new?%`"), [("verdict_branches",)])

    def test_a_procedure_that_rolls_back_refuses_its_branch(self):
        # In a branch, START TRANSACTION fails, so that the procedure reaches its ROLLBACK.
        self.mariadb.sql("""CREATE PROCEDURE pay(begins int) BEGIN
            DECLARE bad int DEFAULT 0;
            DECLARE CONTINUE HANDLER FOR SQLEXCEPTION SET bad = 1;
            IF begins THEN START TRANSACTION; END IF;
            UPDATE account SET balance = balance - 1 WHERE id = 1;
            SAVEPOINT own; ROLLBACK TO SAVEPOINT own;
            IF bad THEN ROLLBACK; SELECT 'rolled back'; END IF;
        END""")

        def in_branch(db, send, *statements):
            with self.client.atomic() as order:
                order.enlist_database("shop", db)
                for sql in statements:
                    send(sql)

        def assert_refused(*arguments):
            self.assertRaisesRegex(verdict.Aborted, "a procedure has run ROLLBACK", in_branch, *arguments)

        def scenario(library, client):
            def send_all(order, *statements):
                yield order.enlist_database("shop", library.db)
                for sql in statements:
                    yield library.execute(sql)

            for both in [("/* a */ call`pay`(1)", "CALL pay(0)"), ("PREPARE s FROM 'CALL pay(1)'", "EXECUTE s")]:
                with self.assert_aborted("a procedure has run ROLLBACK"):
                    yield from with_block(client.atomic(), lambda order, both=both: send_all(order, *both))
            yield from with_block(client.atomic(), lambda order: send_all(order, "CALL pay(0)"))
            self.assertEqual(self.mariadb.state()[0], 99)

        self.for_each(scenario, [each for each in self.libraries if each.server is self.mariadb])
        with self.mariadb.connect() as db, db.cursor() as cursor:
            in_branch(db, cursor.execute, "DELETE FROM account WHERE id = 0", "CALL pay(ROW_COUNT())")
            assert_refused(db, cursor.execute, PAY, "CALL pay(ROW_COUNT())", "CALL pay(0)")
            if not IS_MYSQL:
                block = "BEGIN NOT ATOMIC DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; ROLLBACK; END"
                assert_refused(db, cursor.execute, block)
            assert_refused(db, lambda name: cursor.callproc(name, [1]), "pay")
            self.assertNotIn("query", vars(db))
        self.assertEqual(self.mariadb.state()[0], 98)

        self.mariadb.sql("""CREATE PROCEDURE undo_quietly() BEGIN
            DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; rollback;
        END""")

        def check_connector(db):
            plain, prepared, call = db.cursor(), db.cursor(prepared=True), "CALL undo_quietly()"
            assert_refused(db, lambda name: plain.callproc(name, [1]), "pay")
            # The last branch finds its statement prepared.
            for cursor in (plain, prepared, prepared):
                assert_refused(db, cursor.execute, call)
            in_branch(db, plain.execute, "CALL pay(0)")

        # The default is the C extension, which loads only with OpenSSL 3.2 or later.
        for options in ({"use_pure": True}, {}, {"pool_size": 1}):
            with self.subTest(**options), mysql.connector.connect(**self.mariadb.login | options) as db:
                check_connector(db)
        self.assertEqual(self.mariadb.state()[0], 95)

        for name in ("pay", "undo_quietly"):
            self.mariadb.sql(f"DROP PROCEDURE {name}")

    def pay_and_run(self, db, *statements):
        with self.client.atomic() as order, db.cursor() as cursor:
            order.enlist_database("shop", db)
            for sql in (PAY, *statements):
                cursor.execute(sql)

    def create_procedure(self, name, body, mode="DEFAULT"):
        with self.mariadb.connect() as db:
            db.query(f"SET sql_mode = {mode}")
            db.query(f"CREATE PROCEDURE {name}(n int) {body}")
        self.addCleanup(self.mariadb.sql, f"DROP PROCEDURE IF EXISTS {name}")

    @unittest.skipIf(IS_MYSQL, "MySQL has no compound statements")
    def test_a_rollback_in_any_compound_statement_refuses_its_branch(self):
        self.create_procedure("undo_all", QUIET_ROLLBACK)
        for mode, sql in [
            ("DEFAULT", f"IF 1 THEN {QUIET_ROLLBACK}; END IF"),
            ("DEFAULT", f"CASE WHEN 1 THEN {QUIET_ROLLBACK}; END CASE"),
            ("DEFAULT", f"LOOP BEGIN {HANDLER} ROLLBACK; END; SIGNAL SQLSTATE '45000'; END LOOP"),
            ("DEFAULT", f"WHILE @done IS NULL DO {QUIET_ROLLBACK}; SET @done = 1; END WHILE"),
            ("DEFAULT", f"REPEAT {QUIET_ROLLBACK}; UNTIL 1 END REPEAT"),
            ("DEFAULT", f"FOR i IN 1..1 DO {QUIET_ROLLBACK};/* last */end FOR;"),
            ("DEFAULT", "SET STATEMENT max_statement_time = 60 FOR EXECUTE s"),
            ("DEFAULT", "IF 1 THEN EXECUTE s; END IF"),
            ("DEFAULT", "EXECUTE`s`"),
            ("NO_BACKSLASH_ESCAPES", f"IF '\\' <> '' THEN {QUIET_ROLLBACK}; DO ''; END IF"),
            ("ORACLE", "BEGIN undo_all(0); END"),
            ("ORACLE", "DECLARE n int; BEGIN <<own>> BEGIN ROLLBACK; EXCEPTION WHEN OTHERS THEN NULL; END; END"),
        ]:
            with self.subTest(sql), self.mariadb.connect() as db:
                db.query("PREPARE s FROM 'CALL undo_all(0)'")
                db.query(f"SET sql_mode = {mode}")
                with self.assertRaisesRegex(verdict.Aborted, "has run ROLLBACK"), self.client.atomic() as order:
                    order.enlist_database("shop", db)
                    db.query(PAY)
                    # A bare LOOP has no label, so only an error leaves it.
                    with self.assertRaises(pymysql.Error) if sql.startswith("LOOP") else contextlib.nullcontext():
                        db.query(sql)
        self.assertEqual(self.mariadb.state()[0], 100)

    def forget_calls(self):
        """The SDK then knows what a new process does after its first branch."""
        _counts_at_start.clear()
        with self.mariadb.connect() as db, self.client.atomic() as order:
            order.enlist_database("shop", db)

    def test_a_procedure_reads_the_row_count_of_its_caller(self):
        self.create_procedure("keep_count", "SET @changed = ROW_COUNT()")
        self.forget_calls()
        for _ in range(2):
            with self.mariadb.connect() as db, db.cursor() as cursor:
                db.rollback()
                self.pay_and_run(db, "CALL keep_count(0)")
                cursor.execute("SELECT @changed")
                self.assertEqual(cursor.fetchone(), (1,))

    def test_data_statements_do_not_read_the_count_of_rollbacks(self):
        self.forget_calls()
        with self.mariadb.connect() as db, db.cursor() as cursor:
            self.pay_and_run(
                db,
                "/* a; end */ SELECT CASE WHEN 1 THEN '; end' END execute;\n",
                b"SELECT '; call p' AS `call`, @call AS execute -- call",
                "SELECT 'it\\'s; the end'",
                "(SELECT 1 AS execute)",
                "REPLACE INTO account SELECT 2, 100 AS execute",
                "SET @execute = (SELECT t.execute FROM (SELECT 1 `execute`) t)",
            )
            cursor.execute("SHOW SESSION STATUS LIKE 'Com_show_status'")
            self.assertEqual(cursor.fetchone()[1], "1")

    def test_a_first_call_is_refused_if_anything_new_may_roll_back(self):
        def assert_refused(sql, **options):
            for reason in ("run the transaction again", "has run ROLLBACK"):
                with self.subTest(sql), pymysql.connect(**self.mariadb.login | options, ssl_disabled=True) as db:
                    self.assertRaisesRegex(verdict.Aborted, reason, self.pay_and_run, db, sql)

        if not IS_MYSQL:
            for block in (QUIET_ROLLBACK, f"BEGIN {HANDLER} EXECUTE IMMEDIATE 'ROLLBACK'; END"):
                self.forget_calls()
                assert_refused(f"IF ROW_COUNT() THEN {block}; END IF")
            self.forget_calls()
            with self.mariadb.connect() as db:
                db.rollback()
                self.pay_and_run(db, "IF ROW_COUNT() THEN SAVEPOINT a; ROLLBACK TO a; ROLLBACK WORK TO a; END IF")
            self.mariadb.reset()
        # The search leaves out the schema `mysql`, as it would one that is not listed for the user.
        self.create_procedure("mysql.undo_all", QUIET_ROLLBACK)
        callers = [
            ("by_call", "CALL mysql.undo_all(n)", "DEFAULT"),
            ("by_statement", "EXECUTE s", "DEFAULT"),
            ("by_name", "AS BEGIN mysql.undo_all(n); END", "ORACLE"),
        ]
        for name, body, mode in callers[: 2 if IS_MYSQL else 3]:
            self.forget_calls()
            self.create_procedure(name, body, mode)
            assert_refused(f"CALL {name}(ROW_COUNT())", init_command="PREPARE s FROM 'CALL mysql.undo_all(0)'")
            self.mariadb.sql(f"DROP PROCEDURE {name}")
        self.assertEqual(self.mariadb.state()[0], 100)

    def test_a_wrapped_connection_is_watched(self):
        self.create_procedure("undo_all", QUIET_ROLLBACK)
        for wrap in (Tracer, QueryTracer):
            with self.subTest(wrap.__name__), self.mariadb.connect() as db:
                self.assertRaisesRegex(
                    verdict.Aborted, "has run ROLLBACK", self.pay_and_run, wrap(db), "CALL undo_all(0)"
                )
                self.pay_and_run(wrap(db))
        self.assertEqual(self.mariadb.state()[0], 90)

    def test_a_connection_like_mysqlclients_is_watched_and_restored(self):
        self.create_procedure("undo_all", QUIET_ROLLBACK)
        with LikeMysqlclient(**self.mariadb.login, ssl_disabled=True) as db:
            with self.assertRaisesRegex(verdict.Aborted, "has run ROLLBACK"), self.client.atomic() as order:
                order.enlist_database("shop", db)
                db.send_query("CALL undo_all(0)")
            self.assertEqual({"query", "commit", "rollback"} & set(vars(db)), set())

    def test_the_orm_fails_at_flush_or_ends_the_transaction(self):
        failed_check = "3819" if IS_MYSQL else "4025"
        for server, driver, code in [(self.postgres, "psycopg", "23514"), (self.mariadb, "pymysql", failed_check)]:
            self.addCleanup((engine := engine_for(server, driver)).dispose)
            with self.subTest(driver), orm.Session(engine) as db:
                with self.assertRaises(verdict.Aborted) as aborted, self.client.atomic() as order:
                    order.enlist_database(server.resource, db)
                    db.get(Account, 1).balance -= 5000
                self.assertIn(code, aborted.exception.decision.source_code)
                for end in (db.rollback, db.close):
                    with self.assertRaisesRegex(verdict.Aborted, "ended the tr"), self.client.atomic() as order:
                        order.enlist_database(server.resource, db)
                        db.execute(sqlalchemy.text(PAY))
                        end()
                with self.assertRaisesRegex(RuntimeError, "by itself"), self.client.atomic() as order:
                    order.enlist_database(server.resource, db)
                    db.execute(sqlalchemy.text(PAY))
                    db.commit()
                db.get(Account, 1).balance -= 1
                db.commit()
                self.assertEqual(server.state(), (99, 0))

    def test_hooks_of_django_run_only_after_a_commit(self):
        def buy(server, alias, is_outer, is_raw, seat):
            db, seen = connections[alias], []
            server.reset()
            db.ensure_connection()
            with transaction.atomic(alias) if is_outer else contextlib.nullcontext():
                with contextlib.suppress(verdict.Aborted), self.client.atomic() as order:
                    order.enlist_database(server.resource, db.connection if is_raw else db)
                    order.add("seats", seat)
                    with transaction.atomic(alias):
                        db.cursor().execute(PAY)
                        transaction.on_commit(lambda: seen.append(server.state()[0]), alias)
                    transaction.set_rollback(seat == "doomed", alias)
            self.assertTrue(db.get_autocommit())
            return seen, server.state()[0]

        for place in [(self.postgres, "default"), (self.mariadb, "shop")]:
            for form in [(False, False), (True, False), (True, True)]:
                with self.subTest(place[1], form=form):
                    ends = [buy(*place, *form, seat) for seat in ("taken", "doomed", "free")]
                    self.assertEqual(ends, [([], 100), ([], 100), ([95], 95)])
        order, hook = self.client.transaction(), mock.Mock()
        order.enlist_database("bank", connection)
        transaction.on_commit(hook)
        with lose_reply_to_commit(self.client), self.assertRaises(verdict.Unknown):
            order.commit()
        hook.assert_not_called()
        self.assertTrue(order.commit() and order.commit())
        hook.assert_called_once()

    def test_what_cannot_be_enlisted_raises_at_once(self):
        def scenario(library):
            if library.is_async:
                with self.assertRaisesRegex(TypeError, "use verdict.AsyncClient"):
                    self.client.transaction().enlist_database("bank", library.db)
            else:
                with self.assertRaisesRegex(TypeError, "use verdict.Client"):
                    asyncio.run(self.node.async_client().transaction().enlist_database("bank", library.db))
            yield from ()

        for_each(self, self.libraries, scenario)
        engine, order = engine_for(self.postgres, "psycopg"), self.client.transaction()
        self.addCleanup(engine.dispose)
        with self.postgres.connect() as db, contextlib.closing(sqlite3.connect(":memory:")) as lite:
            for wrong in (self.postgres.url, engine, db.cursor(), lite, None, orm.sessionmaker(engine)):
                with self.assertRaisesRegex(TypeError, "psycopg 3 or 2"):
                    order.enlist_database("bank", wrong)
            order.enlist_database("bank", db)
            with self.assertRaisesRegex(ValueError, "already enlisted"):
                order.enlist_database("bank", db)
            order.rollback()
            with self.assertRaisesRegex(ValueError, "new transaction"):
                order.enlist_database("bank", db)

    def test_a_session_that_chooses_another_engine_may_only_read_there(self):
        self.addCleanup((bank := engine_for(self.postgres, "psycopg")).dispose)
        self.addCleanup((shop := engine_for(self.mariadb, "pymysql")).dispose)

        class Routing(orm.Session):
            def get_bind(self, mapper=None, **_):
                return bank if mapper is None else shop

        with Routing() as db:
            with self.client.atomic() as order:
                order.enlist_database("bank", db)
                with db.begin_nested():
                    db.execute(sqlalchemy.text(PAY))
                db.get(Account, 1)
            with self.assertRaisesRegex(verdict.Aborted, "other_engines"), self.client.atomic() as order:
                order.enlist_database("bank", db)
                db.get(Account, 1).balance -= 5

    def test_a_returned_refusal_refuses(self):
        with self.assertRaisesRegex(verdict.Aborted, "no seat"), self.client.atomic() as order:
            order.add("seats", "returned")

        def handle(db, event):
            db.execute(PAY)
            return verdict.Refusal("no wallet")

        with self.postgres.connect() as db, db.transaction():
            applied = verdict.Inbox("returned").apply(db, new_event(), verdict.Order.ANY, handle)
        self.assertEqual((applied, self.postgres.state()), (verdict.Applied.PARKED, (100, 0)))

    def test_false_refuses_a_step_and_a_bare_value_is_its_result(self):
        (refused := self.client.saga()).step("seats", b"false")
        self.assertEqual(refused.run().decision.source_code, "RETURNED_FALSE")
        (bare := self.client.saga()).step("seats", b"bare")
        self.assertEqual(bare.run().results, {1: {"seat": 7}})

    def test_the_transfer_of_the_readme(self):
        readme = (ROOT / "sdk/python/README.md").read_text()
        source = re.search(r"## Your own database sessions\n.*?```python\n(.*?)```", readme, re.S)[1]
        self.addCleanup((engine := engine_for(self.mariadb, "pymysql")).dispose)
        exec(source, {"BANK": self.postgres.url, "shop_engine": engine, "client": self.client, "Account": Account})
        self.assertEqual((self.postgres.state()[0], self.mariadb.state()[0]), (95, 105))

    def test_recipes(self):
        class DjangoAccount(models.Model):
            balance = models.IntegerField()

            class Meta:
                app_label, db_table = "bank", "account"

        def cook(name, source, is_async):
            modules = (asyncmy, asyncpg, contextlib, psycopg, psycopg2, pymysql)
            names = {module.__name__: module for module in modules}
            names.update(URL=self.postgres.url, LOGIN=self.mariadb.login, event=new_event(), send_receipt=receipt)
            names.update(Session=orm.Session, AsyncSession=AsyncSession, text=sqlalchemy.text, F=models.F)
            names.update(
                connection=connection,
                transaction=transaction,
                Account=DjangoAccount if name == "Django" else Account,
                engine=engine_for(self.postgres, "asyncpg" if is_async else "psycopg"),
                client=self.node.async_client() if is_async else self.node.client(),
                outbox=verdict.AsyncOutbox() if is_async else verdict.Outbox(),
                inbox=(verdict.AsyncInbox if is_async else verdict.Inbox)("recipes"),
            )
            for _ in range(2):
                yield eval(compile(source, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
            yield names["client"].close()
            yield names["engine"].dispose()

        receipt = mock.Mock()
        recipes = re.findall(r"## ([^\n]+)\n\n```python\n(.*?)```", (ROOT / "sdk/python/stacks.md").read_text(), re.S)
        self.assertEqual(len(recipes), 9)
        for name, source in recipes:
            with self.subTest(name):
                (server := self.mariadb if name in ("PyMySQL", "asyncmy") else self.postgres).reset()
                play(cook(name, source, "await" in source), "await" in source)
                self.assertEqual(server.state(), (140, 2), "charged twice, and the event is applied once")
        self.assertEqual(receipt.call_count, 2)


if __name__ == "__main__":
    unittest.main()
