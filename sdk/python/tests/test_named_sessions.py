"""Sessions of SQLAlchemy on a named engine: their objects after an abort, and their streams.

Usage: python test_named_sessions.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import itertools
import unittest

import sqlalchemy
import verdict
from libraries import engine_for
from rig import BINARY
from rig.databases import MariaDb, Postgres
from shortcuts import play
from sqlalchemy import orm, text
from sqlalchemy.ext.asyncio import async_sessionmaker
from verdict._rpc._calls import run, run_async, with_block
from verdict.testing import Node

CONFLICTS = {
    "bank": "DO $$ BEGIN RAISE serialization_failure; END $$",
    "shop": "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
}
postgres = mariadb = node = None


class Base(orm.DeclarativeBase):
    pass


class Part(Base):
    __tablename__ = "part"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    item_id: orm.Mapped[int] = orm.mapped_column(sqlalchemy.ForeignKey("item.id"))


class Item(Base):
    __tablename__ = "item"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    n: orm.Mapped[int] = orm.mapped_column(default=0)
    parts: orm.Mapped[list[Part]] = orm.relationship()


class LateError(Exception):
    pass


def setUpModule():
    global postgres, mariadb, node
    unittest.addModuleCleanup((stack := contextlib.ExitStack()).close)
    stack.callback((postgres := Postgres()).stop)
    stack.callback((mariadb := MariaDb()).stop)
    node = stack.enter_context(Node({"bank": postgres.url, "shop": mariadb.url}, binary=BINARY))
    for server in (postgres, mariadb):
        server.sql("CREATE TABLE item (id int PRIMARY KEY, n int)")
        server.sql("CREATE TABLE part (id int PRIMARY KEY, item_id int)")


class Stack:
    """A named engine with its client. The table `item` begins with the rows 1, 2 and 3."""

    def __init__(self, server, driver, is_named=True):
        self.server, self.is_async, self.engine = server, "async" in driver, engine_for(server, driver)
        self.client = node.async_client() if self.is_async else node.client()
        if is_named:
            self.client.name_database(server.resource, self.engine)
        self.sessions = (async_sessionmaker if self.is_async else orm.sessionmaker)(self.engine)
        for sql in ("DELETE FROM part", "DELETE FROM item", "INSERT INTO item VALUES (1, 0), (2, 0), (3, 0)"):
            server.sql(sql)

    def items(self):
        return dict(self.server.sql("SELECT id, n FROM item"))

    def atomic(self, work):
        return with_block(self.client.atomic(), lambda _: work())

    def conflict(self, db):
        return db.execute(text(CONFLICTS[self.server.resource]))

    def retrying(self, work):
        """`work` learns whether this is its first attempt."""
        attempts = itertools.count()
        return self.client.retrying(lambda _: (run_async if self.is_async else run)(work(next(attempts) == 0)))

    def twice(self, work):
        """The first attempt has a conflict after the work."""

        def attempt(is_first):
            yield from work()
            if is_first:
                yield from with_block(self.sessions(), lambda other: step(self.conflict, other))

        return self.retrying(attempt)


def step(function, *arguments):
    return (yield function(*arguments))


class Case(unittest.TestCase):
    def for_each(self, scenario, *, is_named=True, **options):
        """Runs `scenario(stack, session)` with blocking drivers and with those for asyncio."""

        def connected(stack):
            try:
                yield from with_block(stack.sessions(**options), lambda db: scenario(stack, db))
            finally:
                yield stack.engine.dispose()
                yield stack.client.close()

        for server, driver in (postgres, "psycopg"), (postgres, "asyncpg"), (mariadb, "pymysql"), (mariadb, "asyncmy"):
            with self.subTest(driver, **options):
                stack = Stack(server, driver, is_named)
                play(connected(stack), stack.is_async)


class Retries(Case):
    def test_a_session_around_the_attempts_does_its_work_once(self):
        def scenario(stack, db):
            new = Item(id=4, n=4, parts=[Part(id=1)])
            # The session forgets objects that nothing else refers to.
            _counted, assigned, deleted = (yield db.scalars(sqlalchemy.select(Item).order_by(Item.id))).all()
            yield db.commit()

            def work():
                db.add(new)
                (yield db.get(Item, 1, with_for_update=True)).n += 5
                assigned.n = 7
                yield db.delete(deleted)
                yield db.commit()

            yield stack.twice(work)
            self.assertEqual(stack.items(), {1: 5, 2: 7, 4: 4})
            self.assertEqual(stack.server.sql("SELECT id, item_id FROM part"), [(1, 4)])

        for expires in (False, True):
            self.for_each(scenario, expire_on_commit=expires)

    def test_objects_may_outlive_the_session_of_an_attempt(self):
        def scenario(stack, db):
            new, detached = Item(id=4, n=4), (yield db.get(Item, 1))
            yield db.close()

            def save(own):
                own.add_all([new, detached])
                detached.n = 7
                yield own.commit()

            yield stack.twice(lambda: with_block(stack.sessions(expire_on_commit=False), save))
            self.assertEqual(stack.items(), {1: 7, 2: 0, 3: 0, 4: 4})

        self.for_each(scenario)

    def test_a_session_that_an_inner_block_enlists_needs_no_named_engine(self):
        def scenario(stack, db):
            new, changed, deleted = Item(id=4, n=4), (yield db.get(Item, 1)), (yield db.get(Item, 2))
            yield db.commit()

            def work(order):
                yield order.enlist_database(stack.server.resource, db)
                db.add(new)
                changed.n = 7
                yield db.delete(deleted)

            yield stack.twice(lambda: with_block(stack.client.atomic(), work))
            self.assertEqual(stack.items(), {1: 7, 3: 0, 4: 4})

        self.for_each(scenario, is_named=False, expire_on_commit=False)

    def test_a_conflict_in_the_session_itself_is_repeated(self):
        def scenario(stack, db):
            new = Item(id=4, n=4)

            def work(is_first):
                db.add(new)
                yield db.flush()
                if is_first:
                    yield stack.conflict(db)
                yield db.commit()

            yield stack.retrying(work)
            self.assertEqual(stack.items(), {1: 0, 2: 0, 3: 0, 4: 4})

        self.for_each(scenario)

    def test_changes_from_before_the_first_attempt_prevent_a_second(self):
        def scenario(stack, db):
            db.add(Item(id=4))
            with self.assertRaises(sqlalchemy.exc.DBAPIError) as raised:
                yield stack.twice(lambda: step(db.commit))
            self.assertIn("unflushed changes from before `retrying`", raised.exception.__notes__[-1])

        self.for_each(scenario)


class Aborts(Case):
    def test_unflushed_changes_do_not_commit_later(self):
        def scenario(stack, db):
            changed, deleted = (yield db.get(Item, 1)), (yield db.get(Item, 2))
            yield db.commit()

            def work(error):
                yield db.delete(deleted)
                db.add(Item(id=4))
                changed.n = 7
                if error is LateError:
                    raise LateError

            for number, error in ((5, verdict.Aborted), (6, LateError)):
                with self.assertRaises(error):
                    yield from stack.atomic(lambda error=error: work(error))
                db.add(Item(id=number))
                yield db.commit()
            self.assertEqual(stack.items(), {1: 0, 2: 0, 3: 0, 5: 0, 6: 0})

        self.for_each(scenario, expire_on_commit=False)

    def test_the_sessions_own_transaction_keeps_its_other_work(self):
        def scenario(stack, db):
            def work():
                db.add(Item(id=4))
                yield from ()

            def around(_):
                db.add(Item(id=5))
                yield db.flush()
                db.add(Item(id=6))
                with self.assertRaises(verdict.Aborted):
                    yield from stack.atomic(work)
                db.add(Item(id=7))

            yield from with_block(db.begin(), around)
            self.assertEqual(sorted(stack.items()), [1, 2, 3, 5, 6, 7])

        self.for_each(scenario)

    def test_a_changed_key_and_the_values_of_a_statement_are_undone(self):
        def scenario(stack, db):
            moved, updated = (yield db.get(Item, 1)), (yield db.get(Item, 2))
            yield db.commit()

            def work():
                moved.id = 9
                yield db.execute(sqlalchemy.update(Item).values(n=7))
                yield db.commit()
                raise LateError

            with self.assertRaises(LateError):
                yield from stack.atomic(work)
            self.assertIs((yield db.get(Item, 1)), moved)
            self.assertIs((yield db.get(Item, 2)), updated)
            self.assertEqual((moved.id, updated.n), (1, 0))

        self.for_each(scenario, expire_on_commit=False)


class Streams(Case):
    def test_a_stream_has_all_rows_although_another_session_writes(self):
        def scenario(stack, db):
            def work():
                query = sqlalchemy.select(Item.id).execution_options(yield_per=1)
                stream = yield (db.stream if stack.is_async else db.execute)(query)
                while row := (yield stream.fetchone()):
                    mark = sqlalchemy.update(Item).where(Item.id == row.id).values(n=1)
                    yield from with_block(stack.sessions.begin(), lambda other, mark=mark: step(other.execute, mark))

            yield from stack.atomic(work)
            self.assertEqual(stack.items(), {1: 1, 2: 1, 3: 1})

        self.for_each(scenario)

    def test_the_commit_does_not_cut_a_stream_of_pymysql_short(self):
        stack = Stack(mariadb, "pymysql")
        self.addCleanup(stack.engine.dispose)
        with stack.client, stack.client.atomic():
            cursor = stack.engine.raw_connection().cursor(stack.engine.dialect.dbapi.cursors.SSCursor)
            cursor.execute("SELECT id FROM item ORDER BY id")
            self.assertEqual(cursor.fetchone(), (1,))
        self.assertEqual(list(cursor), [(2,), (3,)])


if __name__ == "__main__":
    unittest.main()
