"""Branch tables over an engine of SQLAlchemy. They also pass the tests of all branch tables.

Usage: python test_table_sessions.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import threading
import unittest
from types import SimpleNamespace

import sqlalchemy
import test_branch_table as common
import verdict
from branches import Account
from libraries import engine_for
from rig.databases import MariaDb, Postgres
from rig.tiers import only_in_full
from sqlalchemy import orm, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from verdict._rpc._calls import run, run_async, with_block

SERVERS = {}


def setUpModule():
    for kind in (Postgres, MariaDb):
        SERVERS[kind] = kind()
        unittest.addModuleCleanup(SERVERS[kind].stop)


def pay(db, _branch):
    (yield db.get(Account, 1)).balance -= 5


class WithPymysql(common.SqliteTable):
    kind, driver = MariaDb, "pymysql"

    def setUp(self):
        self.server, self.is_async = SERVERS[self.kind], "async" in self.driver
        self.server.sql("DROP TABLE IF EXISTS verdict_branch, verdict_stamp, verdict_horizon")
        self.server.sql("UPDATE account SET balance = 100")
        if self.is_async:
            self.loop = asyncio.new_event_loop()
            (thread := threading.Thread(target=self.loop.run_forever)).start()
            self.addCleanup(self.loop.close)
            self.addCleanup(thread.join)
            self.addCleanup(self.loop.call_soon_threadsafe, self.loop.stop)
        self.engine = engine_for(self.server, self.driver)
        self.addCleanup(lambda: self.wait(self.engine.dispose()))
        self.addCleanup(lambda: self.assertEqual(self.engine.pool.checkedout(), 0))
        self.table = self.table_with(self.reserve, self.confirm, self.cancel)
        self.create_seats()

    def wait(self, result):
        return asyncio.run_coroutine_threadsafe(result, self.loop).result(30) if self.is_async else result

    def table_with(self, *functions, database=None):
        """The functions yield what they wait for. One serves as all three."""
        play = run_async if self.is_async else run
        three = [lambda db, branch, each=each: play(each(db, branch)) for each in (functions * 3)[:3]]
        if self.is_async:
            return common._Blocking(verdict.AsyncBranchTable(database or self.engine, *three), self.loop)
        return verdict.BranchTable(database or self.engine, *three)

    def maker(self, **options):
        return (async_sessionmaker if self.is_async else orm.sessionmaker)(self.engine, **options)

    @contextlib.contextmanager
    def connect(self):
        def execute(sql):
            rows = self.server.sql(sql.replace(" text", " varchar(99)"))
            return SimpleNamespace(fetchall=lambda: rows)

        yield SimpleNamespace(execute=execute)

    def execute(self, db, sql, *values):
        self.assertIsInstance(db, AsyncSession if self.is_async else orm.Session)
        for number in range(len(values)):
            sql = sql.replace("?", f":v{number}", 1)
        return db.execute(text(sql), {f"v{number}": value for number, value in enumerate(values)})

    def balance(self):
        return self.server.value("SELECT balance FROM account WHERE id = 1 FOR UPDATE")

    def test_models_are_written_once_with_the_record_and_hooks_follow_the_commit(self):
        class Session(orm.Session):
            pass

        seen = []
        sqlalchemy.event.listen(Session, "after_commit", lambda _: seen.append(self.balance()))
        own_class = {"sync_session_class" if self.is_async else "class_": Session}
        maker = self.maker(autoflush=False, autobegin=False, **own_class)
        table, one = self.table_with(pay, database=maker), common.branch()
        for call in (table.prepare, table.prepare, table.commit, table.commit):
            call(one)
        self.assertEqual(seen, [95, 90])

    def test_another_session_of_the_named_engine_may_only_read(self):
        def read(other):
            yield other.get(Account, 1)

        def write(other):
            yield from pay(other, None)

        def with_helper(helper):
            def function(db, _branch):
                yield from with_block(self.maker().begin(), helper)
                (yield db.get(Account, 2)).balance -= 1

            return function

        # No transaction begins, so the client calls no node.
        client = (verdict.AsyncClient if self.is_async else verdict.Client)(["127.0.0.1:1"])
        self.addCleanup(lambda: self.wait(client.close()))
        client.name_database(self.server.resource, self.engine)
        second = engine_for(self.server, self.driver)
        self.addCleanup(lambda: self.wait(second.dispose()))
        for engine in (self.engine, second):
            with self.assertRaisesRegex(RuntimeError, "use the session that the function gets"):
                self.table_with(with_helper(write), database=engine).prepare(common.branch())
            self.table_with(with_helper(read), database=engine).prepare(common.branch())
        self.assertEqual(self.server.sql("SELECT balance FROM account WHERE id < 3 ORDER BY id"), [(100,), (98,)])

    def test_a_refusal_undoes_flushed_work_and_a_failed_flush_refuses(self):
        def refuse(db, branch):
            yield from pay(db, branch)
            yield db.flush()
            raise verdict.Refusal("no")

        def add_twice(db, branch):
            yield from pay(db, branch)
            db.add(Account(id=2, balance=987654))

        self.assertRaisesRegex(verdict.Refusal, "no", self.table_with(refuse).prepare, common.branch())
        with self.assertRaisesRegex(verdict.Refusal, "(?i)duplicate") as refused:
            self.table_with(add_twice).prepare(common.branch())
        self.assertRegex(refused.exception.code, "^(23505|1062)")
        self.assertNotIn("987654", refused.exception.text)
        self.assertEqual(self.balance(), 100)

    def test_a_function_cannot_end_the_transaction_even_if_it_ignores_the_error(self):
        def commit_connection(db):
            yield (yield db.connection()).commit()

        def call(name):
            def end(db):
                yield getattr(db, name)()

            return end

        for end in (call("commit"), call("rollback"), call("close"), commit_connection):

            def reserve(db, branch, end=end):
                yield from pay(db, branch)
                yield db.flush()
                for steps in (end(db), pay(db, branch), call("commit")(db)):
                    with contextlib.suppress(Exception):
                        yield from steps

            one = common.branch()
            self.assertRaisesRegex(RuntimeError, "neither begin nor end", self.table_with(reserve).prepare, one)
            self.assertIsNone(self.table.rollback(one), "it is not blocked")
            self.assertEqual(self.balance(), 100)

    def test_a_savepoint_lets_a_function_go_on_after_an_error(self):
        def reserve(db, branch):
            def add_twice(_):
                db.add(Account(id=2, balance=0))
                yield db.flush()

            with contextlib.suppress(sqlalchemy.exc.IntegrityError):
                yield from with_block(db.begin_nested(), add_twice)
            yield db.begin_nested()
            yield from pay(db, branch)

        self.table_with(reserve).prepare(common.branch())
        self.assertEqual(self.balance(), 95)

    def test_a_conflict_runs_the_function_again(self):
        conflicts = {
            Postgres: "DO 'BEGIN RAISE deadlock_detected; END'",
            MariaDb: "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213",
        }
        statements = ["SELECT 1", conflicts[self.kind]]

        def reserve(db, branch):
            yield from pay(db, branch)
            yield db.execute(text(statements.pop()))

        self.table_with(reserve).prepare(common.branch())
        self.assertEqual((self.balance(), statements), (95, []))

    def test_what_would_commit_alone_is_refused(self):
        def prepare(database):
            self.table_with(pay, database=database).prepare(common.branch())

        with self.assertRaisesRegex(ValueError, "has autocommit"):
            prepare(self.engine.execution_options(isolation_level="AUTOCOMMIT"))
        with self.assertRaisesRegex(RuntimeError, "second connection"):
            prepare(self.maker(binds={Account: self.engine.execution_options(isolation_level="AUTOCOMMIT")}))
        self.assertEqual(self.balance(), 100)

    def test_a_request_gets_past_a_dead_connection(self):
        self.table.prepare(one := common.branch())
        if self.kind is Postgres:
            others = "datname = current_database() AND pid <> pg_backend_pid()"
            self.server.sql(f"SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE {others}")
        else:
            idle = "SELECT id FROM information_schema.processlist WHERE db = 'shop' AND command = 'Sleep'"
            for (session,) in self.server.sql(idle):
                self.server.sql(f"KILL {session}")
        self.assertEqual(self.table.recover(9), [(one.xid, 1)])


class WithAsyncmy(WithPymysql):
    driver = "asyncmy"

    def test_a_cancelled_call_changes_nothing(self):
        is_waiting = threading.Event()

        def reserve(db, branch):
            yield from pay(db, branch)
            yield db.flush()
            self.loop.call_later(0.05, is_waiting.set)
            yield db.execute(text(f"SELECT {'pg_sleep' if self.kind is Postgres else 'SLEEP'}(0.5)"))

        call = asyncio.run_coroutine_threadsafe(self.table_with(reserve)._manager.prepare(common.branch()), self.loop)
        self.assertTrue(is_waiting.wait(20))
        call.cancel()
        self.assertEqual((self.balance(), self.table.recover(9)), (100, []))


class WithAsyncpg(WithAsyncmy):
    kind, driver = Postgres, "asyncpg"


@only_in_full
class WithPsycopgForAsyncio(WithAsyncmy):
    kind, driver = Postgres, "psycopg_async"


@only_in_full
class WithPsycopg(WithPymysql):
    kind, driver = Postgres, "psycopg"


@only_in_full
class WithPsycopg2(WithPymysql):
    kind, driver = Postgres, "psycopg2"


class WrongArguments(unittest.TestCase):
    def test_the_error_names_the_remedy(self):
        mariadb = SERVERS[MariaDb]
        for kind, database, remedy in [
            (verdict.BranchTable, engine_for(mariadb, "asyncmy"), "use verdict.AsyncBranchTable"),
            (verdict.AsyncBranchTable, engine_for(mariadb, "pymysql"), "use verdict.BranchTable"),
            (verdict.AsyncBranchTable, engine_for(mariadb, "aiomysql"), "use asyncmy"),
            (verdict.BranchTable, sqlalchemy.create_engine("sqlite://"), "the file's path"),
            (verdict.BranchTable, orm.Session(), "expected an engine"),
            (verdict.BranchTable, orm.sessionmaker(), "whose `bind` is an engine"),
        ]:
            self.assertRaisesRegex(TypeError, remedy, kind, database, print, print, print)


if __name__ == "__main__":
    unittest.main()
