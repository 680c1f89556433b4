"""The databases of branch tables: MariaDB, connection strings, migration and dead connections.

Usage: python test_stores.py
"""

import asyncio
import contextlib
import os
import unittest
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import quote

import psycopg
import pymysql
import test_branch_table as common
import verdict
from rig import ROOT
from rig.databases import IS_MYSQL, MariaDb, Postgres, Sqlite
from rig.tiers import new_random
from verdict._db._locations import locate, mysql_options

SERVERS = {}


def setUpModule():
    for kind in (Sqlite, Postgres, MariaDb):
        SERVERS[kind] = kind("tls-version=" if IS_MYSQL else "skip-ssl") if kind is MariaDb else kind()
        unittest.addModuleCleanup(SERVERS[kind].stop)


def drop_tables(server):
    for name in ("branch", "stamp", "horizon"):
        server.sql(f"DROP TABLE IF EXISTS verdict_{name}")


def open_table(url, confirm=lambda *_: None):
    return contextlib.closing(verdict.BranchTable(url, lambda *_: verdict.Done("ticket"), confirm, confirm))


class FunctionsThatCommit(unittest.TestCase):
    def open(self, kind, end, then):
        """Returns a table whose functions debit and commit, and another process's with corrected functions."""
        self.server = SERVERS[kind]
        drop_tables(self.server)
        for name in ("debit", "scratch"):
            self.server.sql(f"DROP TABLE IF EXISTS {name}")
            self.server.sql(f"CREATE TABLE {name} (n int)")

        def debit(db, branch):
            db.cursor().execute("INSERT INTO debit VALUES (1)")
            db.cursor().execute(end)
            then(db, branch)

        tables = [verdict.BranchTable(self.server.url, *[function] * 3) for function in (debit, lambda *_: None)]
        for table in tables:
            self.addCleanup(table.close)
        return tables

    def assert_debits(self, count):
        self.assertEqual(len(self.server.sql("SELECT n FROM debit")), count)

    def test_the_branch_is_blocked_although_the_connection_dies_after_the_commit(self):
        for kind, end, kill in [
            (MariaDb, "TRUNCATE scratch", "KILL CONNECTION_ID()"),
            (Postgres, "COMMIT", "SELECT pg_terminate_backend(pg_backend_pid())"),
        ]:
            for call in ("prepare", "commit_one_phase", "commit", "rollback"):
                with self.subTest(kind=kind.__name__, call=call):
                    table, fixed = self.open(kind, end, lambda db, _, kill=kill: db.cursor().execute(kill))
                    one = common.branch()
                    if call in ("commit", "rollback"):
                        fixed.prepare(one)
                    for _ in range(2):
                        self.assertRaises((pymysql.Error, psycopg.Error, RuntimeError), getattr(table, call), one)
                    self.assert_debits(1)
                    # A purge keeps the mark.
                    fixed.rollback(common.branch(stamp=replace(one.stamp, horizon_ms=2**47)))
                    for settle in (fixed.commit, fixed.rollback):
                        self.assertRaisesRegex(RuntimeError, "is blocked", settle, one)
                    self.server.sql(
                        "UPDATE verdict_branch SET keep_until_ms = 0 WHERE keep_until_ms = 9000000000000000"
                    )
                    self.assertIsNone(fixed.rollback(one))

    def test_another_process_runs_nothing_although_the_commit_has_freed_the_lock(self):
        def repeat(_, branch):
            self.assertRaisesRegex(RuntimeError, "is blocked", other.prepare, branch)

        table, other = self.open(Postgres, "COMMIT", repeat)
        one = common.branch()
        # The function returns, so all of its work is done once.
        self.assertEqual([table.prepare(one), other.prepare(one)], [None, None])
        self.assert_debits(1)

    def test_a_rollback_gets_no_answer_and_later_work_is_not_repeated(self):
        debit = "INSERT INTO debit VALUES (1)"
        for end, debits in [("ROLLBACK", 0), (f"ROLLBACK; {debit}", 1)]:
            for call in ("prepare", "commit_one_phase", "commit", "rollback"):
                with self.subTest(end=end, call=call):
                    table, fixed = self.open(Postgres, end, lambda db, _: db.execute(debit))
                    one = common.branch()
                    if call in ("commit", "rollback"):
                        fixed.prepare(one)
                    for what in ("neither begin nor end", "is blocked"):
                        self.assertRaisesRegex(RuntimeError, what, getattr(table, call), one)
                    # A commit in one phase runs two functions.
                    self.assert_debits(debits * (2 if call == "commit_one_phase" else 1))

    def test_a_refusal_after_a_rollback_leaves_nothing(self):
        def refuse(db, _):
            db.execute("INSERT INTO debit VALUES (1)")
            raise verdict.Refusal("no")

        table, _ = self.open(Postgres, "ROLLBACK", refuse)
        self.assertRaises(verdict.Refusal, table.prepare, common.branch())
        self.assert_debits(0)

    def test_sqlite_commits_nothing_after_an_ignored_rollback(self):
        def ignore_errors(db, _):
            for sql in ("INSERT OR ROLLBACK INTO debit (rowid) VALUES (1)", "INSERT INTO debit VALUES (1)"):
                with contextlib.suppress(Exception):
                    db.execute(sql)

        table, _ = self.open(Sqlite, "SELECT 1", ignore_errors)
        self.assertRaisesRegex(RuntimeError, "neither begin nor end", table.prepare, common.branch())
        self.assert_debits(0)

    def test_sqlite_refuses_the_commit(self):
        table, _ = self.open(Sqlite, "COMMIT", print)
        self.assertRaisesRegex(Exception, "not authorized", table.prepare, common.branch())
        self.assert_debits(0)


class MariaDbTable(common.SqliteTable):
    def setUp(self):
        self.server = SERVERS[MariaDb]
        drop_tables(self.server)
        self.open(self.server.url)

    @contextlib.contextmanager
    def connect(self):
        with self.server.connect() as db:
            yield SimpleNamespace(execute=lambda sql: self.execute(db, sql.replace(" text", " varchar(99)")))

    def execute(self, db, sql, *values):
        cursor = db.cursor()
        cursor.execute(sql.replace("?", "%s"), values)
        return cursor

    def test_no_vote_after_the_service_has_ended_the_transaction(self):
        table = verdict.BranchTable(self.server.url, lambda db, _: db.query("ROLLBACK"), print, print)
        with contextlib.closing(table), self.assertRaisesRegex(pymysql.Error, "SAVEPOINT"):
            table.prepare(common.branch())

    def test_the_tables_are_those_of_the_rust_crate(self):
        for packaged, original in [("mysql.sql", "table/verdict_branch.sql"), ("mysql_xa.sql", "verdict_branches.sql")]:
            ours = (Path(verdict.__file__).parent / packaged).read_text()
            self.assertEqual(ours, (ROOT / "client/participant/src/mysql" / original).read_text(), f"copy {packaged}")


class Formats(unittest.TestCase):
    def create_format_1(self, server):
        """Returns a branch that is prepared in it."""
        drop_tables(server)
        for statement in (Path(__file__).parent / f"format1/{server.kind}.sql").read_text().split(";")[:-1]:
            server.sql(statement)
        branch = common.branch("")
        blob = ("'\\x{}'" if server.kind == "postgres" else "X'{}'").format
        server.sql(f"INSERT INTO verdict_branch VALUES ({blob(branch.xid.hex)}, 1, 0, {blob(41)}, NULL, NULL, NULL, 0)")
        return branch

    def assert_works(self, server, url, prepared):
        seen = []
        with open_table(url, lambda _, branch: seen.append((branch.payload, branch.result))) as table:
            self.assertEqual(table.recover(9), [(prepared.xid, 1)])
            table.commit(prepared)
            table.prepare(step := common.branch("B", is_step=True))
            table.rollback(step)
        self.assertEqual(seen, [(b"A", None), (b"B", "ticket")])
        self.assertEqual(server.value("SELECT format FROM verdict_stamp"), 2)

    def test_format_1_is_migrated_also_after_a_kill_between_its_statements(self):
        for server in SERVERS.values():
            for was_killed in (False, True):
                with self.subTest(server.kind, was_killed=was_killed):
                    prepared = self.create_format_1(server)
                    if was_killed:
                        kind = "bytea" if server.kind == "postgres" else "BLOB"
                        server.sql(f"ALTER TABLE verdict_branch ADD COLUMN result {kind}")
                    self.assert_works(server, server.url, prepared)

    def test_without_the_right_the_error_has_sql_that_works(self):
        for server, tables in [(SERVERS[Postgres], "ALL TABLES IN SCHEMA public"), (SERVERS[MariaDb], "shop.*")]:
            prepared = self.create_format_1(server)
            server.sql("CREATE USER service")
            server.sql(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO service")
            url = server.url.replace("root@", "service@").replace("postgres@", "service@")
            with self.assertRaises(RuntimeError) as raised:
                open_table(url)
            for statement in str(raised.exception).split("run:\n")[1].splitlines():
                server.sql(statement)
            self.assert_works(server, url, prepared)

    def test_a_newer_format_is_refused_untouched(self):
        for server in SERVERS.values():
            self.create_format_1(server)
            server.sql("UPDATE verdict_stamp SET format = 3")
            server.sql("DROP TABLE verdict_branch")
            with self.assertRaisesRegex(RuntimeError, "format 3"):
                open_table(server.url)
            self.assertEqual(server.value("SELECT format FROM verdict_stamp"), 3)
            with self.assertRaisesRegex(Exception, "verdict_branch"):
                server.sql("SELECT * FROM verdict_branch")


class Connections(unittest.TestCase):
    def setUp(self):
        for server in SERVERS.values():
            drop_tables(server)

    def kill(self, db):
        if hasattr(db, "pgconn"):
            SERVERS[Postgres].sql(f"SELECT pg_terminate_backend({db.info.backend_pid}, 20000)")
        else:
            SERVERS[MariaDb].sql(f"KILL {db.thread_id()}")

    def test_the_first_request_gets_past_all_dead_connections(self):
        for kind in (Postgres, MariaDb):
            with open_table(SERVERS[kind].url) as table:
                with contextlib.ExitStack() as stack:
                    idle = [stack.enter_context(table._store.transaction()) for _ in range(4)]
                for db in idle:
                    self.kill(db)
                self.assertEqual(table.prepare(common.branch()).result, "ticket")

        async def recover():
            table = verdict.AsyncBranchTable(SERVERS[Postgres].url, print, print, print)
            before, _ = await asyncio.gather(table.recover(9), table.recover(9))
            for db in table._store._idle:
                self.kill(db)
            self.assertEqual(await table.recover(9), before)
            await table.close()

        asyncio.run(recover())

    def test_a_connection_string_never_becomes_a_file(self):
        server = SERVERS[Postgres]
        (folder := server.folder / "empty").mkdir()
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(folder)
        keywords = psycopg.conninfo.make_conninfo(server.url, password="secret")
        for text in (keywords, f"\ufeff{server.url}\n"):
            with open_table(text) as table:
                table.prepare(common.branch())
        self.assertEqual(server.value("SELECT count(*) FROM verdict_branch"), 2)
        address = SERVERS[MariaDb].url.partition("@")[2]
        wrong = ["postgresql+psycopg://a:secret@{}", "mysql://a:secret@{}?ssl=1", "mysql://a:secret/@{}", "a:secret@{}"]
        for text in [*wrong, "", "sqlite:///a.db", "Server=a;Password=secret"]:
            with self.subTest(text), self.assertRaises(ValueError) as raised:
                open_table(text.format(address))
            self.assertNotIn("secret", str(raised.exception))
        for text in ("seats.db", SERVERS[MariaDb].url):
            with self.assertRaisesRegex(ValueError, "use a BranchTable"):
                verdict.AsyncBranchTable(text, print, print, print)
        self.assertEqual(os.listdir(), [])
        # Such a file of an earlier release keeps its branches.
        with open_table(Path(keywords)) as table:
            table.prepare(kept := common.branch())
        with self.assertWarns(RuntimeWarning), open_table(keywords) as table:
            self.assertEqual(table.recover(9), [(kept.xid, 1)])

    def test_required_tls_does_not_fall_back(self):
        with self.assertRaisesRegex(pymysql.OperationalError, "offers no TLS"):
            open_table(f"{SERVERS[MariaDb].url}?ssl-mode=REQUIRED")

    def test_recover_does_not_wait_for_a_step_in_sqlite(self):
        with open_table(SERVERS[Sqlite].url) as table, ThreadPoolExecutor() as pool:
            table.prepare(prepared := common.branch())
            with table._store.transaction():
                self.assertEqual(pool.submit(table.recover, 9).result(30), [(prepared.xid, 1)])

    def test_any_login_survives_a_url(self):
        rng = new_random()
        for _ in range(500):
            parts = ["".join(rng.choices("a:/@?#%&= +[é🚌", k=rng.randint(1, 8))) for _ in range(3)]
            _, url = locate("mariadb://{}:{}@[::1]/{}".format(*[quote(part, safe="") for part in parts]))
            found = mysql_options(url)
            self.assertEqual([found["user"], found["password"].decode(), found["database"]], parts)


if __name__ == "__main__":
    unittest.main()
