"""What differs between libraries: their versions, streams and errors.

Usage: python test_adapters.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import faulthandler
import os
import unittest
from unittest import mock

import asyncmy
import asyncpg
import django.db
import mysql.connector
import psycopg
import pymysql
import sqlalchemy
from branches import PAY, BranchTest
from libraries import Django, Library, SqlAlchemy, all_libraries, for_each
from sqlalchemy import orm
from verdict._adapters import _asyncpg, _django, _mysql_drivers, _psycopg, _sqlalchemy
from verdict._rpc._calls import with_block

ROWS = "SELECT id FROM account"


class Adapters(BranchTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        # PyMySQL would read the system's certificates for each connection.
        cls.enterClassContext(mock.patch.dict(os.environ, SSL_CERT_FILE=os.devnull))
        cls.libraries = {each.name: each for each in all_libraries(cls.postgres, cls.mariadb)}
        cls.connector = Library("Connector/Python", cls.mariadb, lambda: mysql.connector.connect(**cls.mariadb.login))
        cls.addClassCleanup(django.db.connections.close_all)

    def setUp(self):
        super().setUp()
        faulthandler.dump_traceback_later(60, exit=True)
        self.addCleanup(faulthandler.cancel_dump_traceback_later)

    def named(self, *names):
        return [self.libraries[name] for name in names]

    def pay(self, library, then=()):
        def work(order):
            yield order.enlist_database(library.server.resource, library.db)
            yield library.execute(PAY)
            yield from then

        client = self.node.async_client() if library.is_async else self.node.client()
        return with_block(client, lambda _: with_block(client.atomic(), work))

    @contextlib.contextmanager
    def version_without(self, internals, owner, name):
        original = vars(owner)[name]
        delattr(owner, name)
        try:
            with mock.patch.object(internals, "_missing", None):
                yield
        finally:
            setattr(owner, name, original)

    def test_a_version_that_fails_the_probe_is_refused_before_any_work(self):
        changes = {
            "SQLAlchemy Core over pymysql": (_sqlalchemy._CONNECTION, sqlalchemy.Connection, "_commit_impl"),
            "SQLAlchemy ORM over psycopg": (_sqlalchemy._SESSION, orm.SessionTransaction, "_restore_snapshot"),
            "SQLAlchemy ORM over asyncpg": (_sqlalchemy._SESSION, orm.SessionTransaction, "_restore_snapshot"),
            "asyncpg": (_asyncpg._INTERNALS, asyncpg.transaction.Transaction, "_nested"),
            "psycopg": (_psycopg._GUARDS, None, "_num_transactions"),
            "Django over postgres": (_django._INTERNALS, None, "commit_on_exit"),
        }

        def scenario(library):
            internals, owner, name = changes[library.name]
            with self.version_without(internals, owner or library.db, name):
                with self.assertRaisesRegex(RuntimeError, rf"\d is not supported.*\({name}\): install \w+ \d"):
                    yield from self.pay(library)
            yield from self.pay(library)
            self.assertEqual(library.server.state(), (95, 0))

        for_each(self, self.named(*changes), scenario)

    def test_an_unknown_version_is_probed_once(self):
        probe = mock.Mock(wraps=_sqlalchemy._probe_session)
        self.enterContext(mock.patch.multiple(_sqlalchemy._SESSION, _missing=None, _probe=probe))
        self.enterContext(mock.patch.object(sqlalchemy, "__version__", "9.0"))
        for_each(self, self.named("SQLAlchemy ORM over psycopg") * 2, self.pay)
        self.assertEqual((probe.call_count, self.balances()), (1, (95, 100)))

    def test_cursors_replace_a_private_way_to_send(self):
        read = pymysql.Connection._read_query_result
        with (
            self.version_without(_psycopg._EXCHANGE, psycopg.errors, "error_from_result"),
            mock.patch.object(_psycopg, "_exchange", side_effect=AssertionError),
            mock.patch.object(_mysql_drivers._PYMYSQL, "_missing", None),
            mock.patch.object(pymysql.Connection, "_read_query_result", lambda db, unbuffered: read(db, unbuffered)),
        ):
            for_each(self, self.named("psycopg", "PyMySQL"), self.pay)
        self.assertEqual(self.balances(), (95, 95))

    def test_a_cursor_may_be_half_read_at_the_commit(self):
        class Row(django.db.models.Model):
            class Meta:
                app_label, db_table = "adapters", "account"

        def read_one(library):
            db = library.db
            if isinstance(library, Django):
                library.rows = Row.objects.using(db.alias).iterator(chunk_size=1)
                return next(library.rows)
            if library.name == "asyncpg":
                return (yield (yield db.cursor(ROWS)).fetchrow())
            if isinstance(library, SqlAlchemy):
                statement = sqlalchemy.text(ROWS).execution_options(yield_per=1)
                library.rows = yield (db.stream if library.is_async else db.execute)(statement)
            else:
                streaming = (asyncmy if library.is_async else pymysql).cursors.SSCursor
                library.rows = db.cursor("rows" if library.server is self.postgres else streaming)
                yield library.rows.execute(ROWS)
            yield library.rows.fetchone()

        def scenario(library):
            yield from self.pay(library, read_one(library))
            # psycopg 2 raises after its own commit, too.
            if hasattr(library, "rows") and "psycopg2" not in library.name:
                yield library.rows.close()
            yield from self.pay(library)
            self.assertEqual(library.server.state(), (90, 0))

        for_each(self, self.libraries.values(), scenario)

    def test_an_open_stream_of_psycopg_ends_in_an_error(self):
        def read_one(library):
            library.stream = library.db.cursor().stream(ROWS)
            yield (anext if library.is_async else next)(library.stream)

        def fail_in_copy(library):
            library.stream = copy = library.db.cursor().copy("COPY account TO STDOUT")
            yield copy.__aenter__() if library.is_async else copy.__enter__()
            raise ZeroDivisionError

        def commit(library):
            with self.assert_aborted("finish it before the commit"):
                yield from self.pay(library, read_one(library))
            with self.assertRaises(psycopg.OperationalError):
                yield library.db.rollback()
            self.assertEqual(self.balances(), (100, 100))

        def roll_back(library):
            with self.assertRaises(ZeroDivisionError):
                yield from self.pay(library, fail_in_copy(library))

        for scenario in (commit, roll_back):
            for_each(self, self.named("psycopg", "psycopg for asyncio"), scenario)

    def test_a_running_statement_is_not_taken_for_an_open_stream(self):
        def start(library):
            library.task = asyncio.create_task(library.execute("SELECT pg_sleep(1)"))
            yield asyncio.sleep(0)

        for_each(self, self.named("psycopg for asyncio"), lambda library: self.pay(library, start(library)))
        self.assertEqual(self.balances(), (95, 100))

    def test_copy_and_a_whole_stream(self):
        with self.postgres.connect() as db, self.client.atomic() as order:
            order.enlist_database("bank", db)
            with db.cursor().copy("COPY account FROM STDIN") as copy:
                copy.write_row((77, 1))
            self.assertIn((77,), list(db.cursor().stream(ROWS)))
        self.assertIn((77,), self.postgres.sql(ROWS))

    def test_cursors_that_prevent_the_commit(self):
        def read_one(library):
            options = {} if library is self.connector else {"name": "rows", "withhold": True}
            library.rows = library.db.cursor(**options)
            yield library.rows.execute(ROWS)

        def scenario(library):
            with self.assert_aborted("Unread result|WITH HOLD"):
                yield from self.pay(library, read_one(library))
            self.assertEqual(library.server.value("SELECT balance FROM account WHERE id = 1 FOR UPDATE"), 100)

        for_each(self, [self.connector, *self.named("psycopg2")], scenario)

    def test_truncate_is_explained_in_the_librarys_own_error(self):
        errors = {
            "PyMySQL": pymysql.OperationalError,
            "SQLAlchemy ORM over pymysql": sqlalchemy.exc.OperationalError,
            "Django over mariadb": django.db.OperationalError,
        }

        def truncate(library):
            yield library.execute("TRUNCATE account")

        def scenario(library):
            kind = errors.get(library.name, mysql.connector.DatabaseError)
            with self.assertRaisesRegex(kind, "1399.*XAER_RMFAIL.*use DELETE in place of TRUNCATE"):
                yield from self.pay(library, truncate(library))
            self.assertEqual(self.balances(), (100, 100))

        for_each(self, [self.connector, *self.named(*errors)], scenario)


if __name__ == "__main__":
    unittest.main()
