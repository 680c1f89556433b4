"""Sessions that a branch does not have to itself: with several engines, an outer transaction, or a pooler.

Usage: python test_sessions.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import itertools
import unittest

import psycopg
import sqlalchemy
import verdict
from branches import PAY, Account, BranchTest
from libraries import SqlAlchemy, engine_for, for_each
from rig.waits import wait_for
from shortcuts import new_event
from sqlalchemy import event, orm, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from verdict._rpc._calls import with_block

PREPARED = "SELECT statement FROM pg_prepared_statements"


class Entry(orm.declarative_base()):
    __tablename__ = "entry"
    id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    code = sqlalchemy.Column(sqlalchemy.Integer)


class Sessions(BranchTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.postgres.sql("CREATE TABLE entry (id int PRIMARY KEY, code int UNIQUE DEFERRABLE INITIALLY DEFERRED)")

    def setUp(self):
        super().setUp()
        self.postgres.sql("DELETE FROM entry")

    def state(self):
        return self.balances()[1], self.postgres.value("SELECT count(*) FROM entry")

    def with_two_engines(self):
        binds = {Entry: self.engine(self.postgres, "psycopg")}
        return self.enterContext(orm.Session(self.engine(self.mariadb, "pymysql"), binds=binds))

    def pay(self, db, *entries):
        with self.client.atomic() as order:
            order.enlist_database("shop", db, other_engines="local")
            db.get(Account, 1).balance -= 5
            db.add_all(entries)

    def test_another_engine_may_only_read(self):
        writes = [
            lambda db: db.add(Entry(id=1)),
            lambda db: db.execute(sqlalchemy.insert(Entry).values(id=1)),
            lambda db: db.execute(text("INSERT INTO entry VALUES (1)"), bind_arguments={"mapper": Entry}),
            lambda db: db.execute(
                text("DO 'BEGIN INSERT INTO entry VALUES (1); END'"), bind_arguments={"mapper": Entry}
            ),
        ]
        db = self.with_two_engines()

        def pay(order, work):
            order.enlist_database("shop", db)
            db.get(Account, 1).balance -= 5
            work(db)

        for write in writes:
            with self.assertRaisesRegex(ValueError, r'\(postgresql bank\).*other_engines="local"'):
                self.client.retrying(lambda order, write=write: pay(order, write))
            self.assertEqual(self.state(), (100, 0))
        self.client.retrying(lambda order: pay(order, lambda db: db.query(Entry).with_for_update().all()))
        self.assertEqual(self.state(), (95, 0))

    def test_an_earlier_write_to_another_engine_is_refused(self):
        for resource, own, other in [("bank", self.postgres, self.mariadb), ("shop", self.mariadb, self.postgres)]:
            first, second = [
                self.engine(each, "psycopg" if each is self.postgres else "pymysql") for each in (own, other)
            ]
            with self.subTest(resource), orm.Session(first, binds={Account: second}) as db:
                db.get(Account, 1).balance -= 5
                db.flush()
                with self.assert_aborted("other_engines"), self.client.atomic() as order:
                    order.enlist_database(resource, db)
                self.assertEqual(self.balances(), (100, 100))

    def test_another_engine_may_write_in_a_branch_of_its_own(self):
        bank = self.enterContext(self.engine(self.postgres, "psycopg").connect())
        db = self.enterContext(orm.Session(self.engine(self.mariadb, "pymysql"), binds={Entry: bank}))
        with self.client.atomic() as order:
            order.enlist_database("shop", db)
            order.enlist_database("bank", bank)
            db.get(Account, 1).balance -= 5
            db.add(Entry(id=1))
        self.assertEqual(self.state(), (95, 1))

    def test_another_engine_is_flushed_and_checked_before_prepare(self):
        db = self.with_two_engines()
        self.pay(db, Entry(id=1, code=1))
        for entry, step in [({"id": 1, "code": 2}, "flush"), ({"id": 2, "code": 1}, "work")]:
            with self.assert_aborted(rf"shop: the {step} failed.* not enlisted \(postgresql bank\): dupl") as raised:
                self.pay(db, Entry(**entry))
            self.assertIsInstance(raised.exception.__cause__, IntegrityError)
            self.assertEqual(self.state(), (95, 1))

    def test_another_engine_is_checked_with_asyncio(self):
        def scenario(library):
            other = engine_for(self.postgres, "asyncpg")
            library.db.sync_session.bind_mapper(Entry, other.sync_engine)

            def work(order):
                yield order.enlist_database("bank", library.db, other_engines="local")
                yield library.add(-5)
                library.db.add_all([Entry(id=1, code=1), Entry(id=2, code=1)])

            with self.assert_aborted("not enlisted.*duplicate"):
                yield from with_block(client := self.node.async_client(), lambda _: with_block(client.atomic(), work))
            yield other.dispose()
            self.assertEqual(self.balances(), (100, 100))

        for_each(self, [SqlAlchemy("ORM", self.postgres, "asyncpg")], scenario)

    def test_a_failed_commit_on_another_engine_is_raised(self):
        def lose_connection(connection):
            pid = connection.connection.driver_connection.info.backend_pid
            self.postgres.sql(f"SELECT pg_terminate_backend({pid}, 20000)")

        db = self.with_two_engines()
        event.listen(db.get_bind(Entry), "commit", lose_connection, once=True)
        with self.assertRaises(sqlalchemy.exc.OperationalError) as raised:
            self.pay(db, Entry(id=1))
        self.assertRegex(raised.exception.__notes__[0], "has committed, and then the local commit failed.*postgresql")
        self.assertEqual(self.state(), (95, 0))
        self.pay(db, Entry(id=1))
        self.assertEqual(self.state(), (90, 1))

    def test_a_session_that_reads_from_a_replica_enlists_the_writer(self):
        def scenario(library):
            replicas = [engine_for(library.server, library.driver) for _ in range(2)]
            writer, *readers = [getattr(each, "sync_engine", each) for each in (library.engine, *replicas)]
            turns = itertools.cycle(readers)

            class Routing(orm.Session):
                def get_bind(self, mapper=None, clause=None):
                    return writer if self._flushing or isinstance(clause, sqlalchemy.Update) else next(turns)

            def work(order, commits):
                yield order.enlist_database(library.server.resource, db)
                (yield db.get(Account, 1)).balance -= 5
                yield db.flush()
                yield db.execute(text(PAY))
                self.assertEqual((yield db.scalar(sqlalchemy.select(Account.balance).filter_by(id=1))), 90)
                self.assertEqual(bool((yield order.commit() if commits else order.rollback())), commits)

            db = AsyncSession(sync_session_class=Routing) if library.is_async else Routing()
            client = self.node.async_client() if library.is_async else self.node.client()
            for commits, left in [(False, 100), (True, 90)]:
                yield from work(client.transaction(), commits)
                self.assertEqual(library.server.state()[0], left)
            self.assertIn(getattr(db, "sync_session", db).get_bind(), readers)
            for each in (db.close, client.close, *[replica.dispose for replica in replicas]):
                yield each()

        drivers = [(self.postgres, name) for name in ("psycopg", "psycopg2", "psycopg_async", "asyncpg")]
        for_each(self, [SqlAlchemy("ORM", *each) for each in [*drivers, (self.mariadb, "pymysql")]], scenario)

    def test_a_write_that_leaves_the_enlisted_reader_is_refused(self):
        reader, writer = [self.engine(self.postgres, "psycopg") for _ in range(2)]

        class Routing(orm.Session):
            def get_bind(self, mapper=None, **_):
                return writer if mapper is not None and self._flushing else reader

        with Routing() as db, self.assert_aborted("bound to the engine for writes"), self.client.atomic() as order:
            order.enlist_database("bank", db)
            db.get(Account, 1).balance -= 5
        self.assertEqual(self.balances(), (100, 100))

    def test_a_session_in_an_outer_transaction_is_refused(self):
        engine = self.engine(self.postgres, "psycopg")
        modes = ["conditional_savepoint", "rollback_only", "create_savepoint"]
        for mode, is_nested in [*[(mode, False) for mode in modes], (modes[0], True), ("control_fully", True)]:
            with self.subTest(mode, is_nested=is_nested), engine.connect() as connection:
                connection.execute(text(PAY))
                if is_nested:
                    connection.begin_nested()
                with orm.Session(connection, join_transaction_mode=mode) as db:
                    with self.assertRaisesRegex(ValueError, "outer transaction"), self.client.atomic() as order:
                        order.enlist_database("bank", db)
                    verdict.Outbox().add(db, "paid", key="1", payload={})
                    self.assertTrue(verdict.Inbox("outer").once(db, new_event()))
                    db.commit()
                self.assertEqual(connection.scalar(text("SELECT min(balance) FROM account")), 95)
                connection.rollback()
                self.assertEqual(self.postgres.state(), (100, 0))

    def test_a_session_that_owns_the_transaction_of_its_connection_commits(self):
        with self.engine(self.postgres, "psycopg").connect() as connection:
            for mode in ("conditional_savepoint", "rollback_only", "create_savepoint", "control_fully"):
                if mode == "control_fully":
                    connection.execute(text(PAY))
                with orm.Session(connection, join_transaction_mode=mode) as db, self.client.atomic() as order:
                    order.enlist_database("bank", db)
                    db.get(Account, 1).balance -= 5
        self.assertEqual(self.balances(), (75, 100))

    def test_twophase_is_refused_with_xa(self):
        with orm.Session(self.engine(self.mariadb, "pymysql"), twophase=True) as db:
            self.assertRaisesRegex(ValueError, "twophase=True", self.pay, db)

    def test_twophase_follows_the_outcome_in_postgres(self):
        for driver in ("psycopg", "psycopg2"):
            self.postgres.reset()
            with self.subTest(driver), orm.Session(self.engine(self.postgres, driver), twophase=True) as db:
                ends = [(lambda: 1 / 0, ZeroDivisionError), (db.commit, RuntimeError), (db.flush, None)]
                for last, error in ends * 2:
                    expected = self.assertRaises(error) if error else contextlib.nullcontext()
                    with self.assertNoLogs("verdict", "WARNING"), expected, self.client.atomic() as order:
                        order.enlist_database("bank", db)
                        db.execute(text(PAY))
                        last()
                self.assertEqual((self.balances(), self.postgres.count_prepared()), ((90, 100), 0))

    def test_an_exception_from_a_signal_leaves_no_reply_unread(self):
        class TimeLimit(BaseException):
            pass

        with self.postgres.connect() as bank, self.mariadb.connect() as shop:
            order = self.client.transaction()
            for name, db in [("bank", bank), ("shop", shop)]:
                order.enlist_database(name, db)
                db.cursor().execute(PAY)
            wait = bank.wait

            def interrupt_prepare(*arguments, **options):
                if order._databases[1].message.payload:
                    raise TimeLimit
                return wait(*arguments, **options)

            bank.wait = interrupt_prepare
            self.assertRaises(TimeLimit, order.commit)
            self.assertEqual((bank.closed, shop.open), (True, False))
        self.assertFalse(order.commit())
        wait_for("it has ended", lambda: self.client.get(order.xid).state == "ENDED")
        self.assertEqual((self.postgres.count_prepared(), self.mariadb.count_prepared()), (0, 0))
        self.assertEqual(self.balances(), (100, 100))

    def test_nothing_is_prepared_on_the_applications_connection(self):
        with psycopg.connect(self.postgres.url, prepare_threshold=0) as db:
            with self.client.atomic() as order:
                order.enlist_database("bank", db)
                verdict.Outbox().add(db, "paid", key="1", payload={})
                verdict.Inbox("pooled").once(db, new_event())
            self.assertEqual(db.execute(PREPARED, prepare=False).fetchall(), [])

    def test_nothing_is_prepared_inside_run_sync(self):
        def add_events(connection):
            for _ in range(8):
                verdict.Outbox().add(connection.connection, "paid", key="1", payload={})
            return connection.scalars(text(PREPARED)).all(), connection.connection.driver_connection.prepare_threshold

        async def run():
            async with (engine := engine_for(self.postgres, "psycopg_async")).begin() as connection:
                found = await connection.run_sync(add_events)
            await engine.dispose()
            return found

        self.assertEqual(asyncio.run(run()), ([], 5))

    def test_a_branch_table_prepares_only_its_lock_and_stops_after_a_loss(self):
        def reserve(db, _):
            found.append(len(db.execute(PREPARED).fetchall()))
            if len(found) >= 10:
                db.execute("DEALLOCATE ALL")

        found = []
        self.addCleanup((table := verdict.BranchTable(self.postgres.url, reserve, lambda *_: None, print)).close)
        self.enterContext(verdict.Participants(self.client, {"seats": table})).attach()
        for _ in range(20):
            with self.client.atomic() as order:
                order.add("seats", "7")
        self.assertEqual((found[:10], found[-1]), ([2] * 10, 0))


if __name__ == "__main__":
    unittest.main()
