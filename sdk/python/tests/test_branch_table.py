"""Branch tables over SQLite and PostgreSQL, without a cluster: the requests of a coordinator in every order.

Usage: python test_branch_table.py
"""

import asyncio
import tempfile
import threading
import time
import unittest
import uuid
from dataclasses import replace
from pathlib import Path

import psycopg
import verdict
from rig import ROOT
from rig.databases import Postgres
from rig.queries import sql
from verdict._participant._rules import State
from verdict._rpc._calls import run, run_async
from verdict.types import new_xid

CLUSTER = uuid.uuid4().bytes
SCHEMA = "CREATE TABLE seat (name text PRIMARY KEY, held_by text UNIQUE, sold integer NOT NULL DEFAULT 0 CHECK (sold < 2))"
ALL_BYTES = bytes(range(256)) + b"'; END IF; ? %s verdict_branch"


def branch(seat="A1", **values):
    stamp = verdict.Stamp(CLUSTER, 1, 7, 0)
    return replace(verdict.Branch(new_xid(), 1, "seats", seat.encode(), stamp), **values)


class _Blocking:
    """Runs the coroutines of a table in the event loop of another thread."""

    def __init__(self, table, loop):
        self._manager, self._loop = table, loop

    def __getattr__(self, name):
        method = getattr(self._manager, name)
        return lambda *arguments: asyncio.run_coroutine_threadsafe(method(*arguments), self._loop).result()


class SqliteTable(unittest.TestCase):
    place = "?"

    def setUp(self):
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.open(str(Path(temporary.name) / "seats.db"))

    def open(self, database):
        functions = [self.blocking(function) for function in (self.reserve, self.confirm, self.cancel)]
        self.table = verdict.BranchTable(database, *functions)
        self.store = self.table._store
        self.addCleanup(self.table.close)
        self.create_seats()

    def blocking(self, function):
        return lambda db, branch: run(function(db, branch))

    def connect(self):
        return self.store.transaction()

    def create_seats(self):
        with self.connect() as db:
            db.execute("DROP TABLE IF EXISTS seat")
            db.execute(SCHEMA)
            db.execute("INSERT INTO seat (name) VALUES ('A1'), ('A2')")

    def execute(self, db, sql, *values):
        return db.execute(sql.replace("?", self.place), values)

    def reserve(self, db, branch):
        if branch.payload == ALL_BYTES:
            return None
        seat = branch.payload.decode()
        if seat == "look":
            yield self.execute(db, "UPDATE seat SET sold = 1")
            return verdict.ReadOnly()
        if seat == "commit":
            yield db.commit()
        if seat == "twice":
            yield self.execute(db, "INSERT INTO seat (name) VALUES ('A1')")
        update = "UPDATE seat SET held_by = ? WHERE name = ? AND held_by IS NULL"
        if (yield self.execute(db, update, str(branch), seat)).rowcount != 1:
            raise verdict.Refusal(f"{seat} is taken", "SOLD_OUT")
        return verdict.Done({"seat": seat}) if branch.is_step else None

    def confirm(self, db, branch):
        self.confirmed = branch.payload
        if branch.payload == ALL_BYTES:
            return
        update = "UPDATE seat SET sold = sold + 1 WHERE held_by = ? AND name = ?"
        yield self.execute(db, update, str(branch), branch.payload.decode())

    def cancel(self, db, branch):
        update = "UPDATE seat SET held_by = NULL WHERE held_by = ? AND name = ?"
        yield self.execute(db, update, str(branch), branch.payload.decode())

    def seats(self):
        with self.connect() as db:
            rows = db.execute("SELECT held_by, sold FROM seat ORDER BY name").fetchall()
        return [(held_by is not None, sold) for held_by, sold in rows]

    def test_prepare_commit_and_their_repetitions(self):
        one = branch()
        for _ in range(2):
            self.assertIsNone(self.table.prepare(one))
        self.assertEqual(self.table.recover(9), [(one.xid, 1)])
        with self.assertRaises(verdict.Refusal) as refused:
            self.table.prepare(other := branch())
        self.assertEqual((refused.exception.code, refused.exception.text), ("SOLD_OUT", "A1 is taken"))
        # An outcome that the participant had to ask for comes without the payload.
        for _ in range(2):
            self.assertIsNone(self.table.commit(replace(one, payload=b"")))
        self.assertEqual(self.seats(), [(True, 1), (False, 0)])
        self.assertEqual(self.table.recover(9), [])
        self.assertIsNone(self.table.prepare(one), "late, and without a second effect")
        self.assertEqual(self.table.rollback(one).settlement, "HEURISTIC_COMMIT")
        self.assertEqual(self.table.commit(other).settlement, "HEURISTIC_ROLLBACK")
        self.assertEqual(self.table.commit(branch()).settlement, "HEURISTIC_HAZARD")
        with self.assertRaises(verdict.Refusal) as again:
            self.table.prepare(other)
        self.assertEqual(again.exception.text, "A1 is taken")

    def test_a_payload_keeps_all_its_bytes(self):
        self.table.prepare(one := branch(payload=ALL_BYTES))
        self.table.commit(replace(one, payload=b""))
        self.assertEqual(self.confirmed, ALL_BYTES)

    def test_rollback_also_before_prepare(self):
        one, early = branch(), branch("A2")
        self.table.prepare(one)
        for _ in range(2):
            self.assertIsNone(self.table.rollback(replace(one, payload=b"")))
            self.assertIsNone(self.table.rollback(early))
        with self.assertRaises(verdict.Refusal):
            self.table.prepare(early)
        self.assertEqual(self.seats(), [(False, 0), (False, 0)])

    def test_read_only_undoes_the_work(self):
        look = branch("look")
        for _ in range(2):
            self.assertIsInstance(self.table.prepare(look), verdict.ReadOnly)
        self.assertEqual(self.seats(), [(False, 0), (False, 0)])

    def test_a_violated_constraint_refuses_and_a_broken_rule_does_not(self):
        with self.assertRaises(verdict.Refusal):
            self.table.prepare(branch("twice"))
        with self.assertRaises(Exception) as ended:
            self.table.prepare(broken := branch("commit"))
        self.assertNotIsInstance(ended.exception, verdict.Refusal)
        self.assertEqual(self.table.commit(broken).settlement, "HEURISTIC_HAZARD", "nothing is recorded")

    def test_one_phase_commits_once_or_never(self):
        one, fenced = branch(), branch("A2")
        for _ in range(2):
            self.assertIsNone(self.table.commit_one_phase(one))
        self.assertIsNone(self.table.commit_one_phase(replace(one, fence=True)), "it has committed")
        for fence in (True, False):
            with self.assertRaises(verdict.Refusal):
                self.table.commit_one_phase(replace(fenced, fence=fence))
        self.assertEqual(self.seats(), [(True, 1), (False, 0)])

    def test_steps_of_sagas(self):
        step = branch(is_step=True)
        for _ in range(2):
            self.assertEqual(self.table.prepare(step), verdict.Done({"seat": "A1"}))
        self.assertEqual(self.table.recover(9), [], "it waits for no outcome")
        self.table.rollback(step)
        self.assertEqual(self.seats()[0], (False, 0))
        self.table.prepare(branch())
        # A retriable step can't refuse: it is not answered, and runs when the seat is free.
        late = branch(is_step=True, retriable=True)
        with self.assertRaises(RuntimeError):
            self.table.commit_one_phase(late)
        self.table.rollback(replace(branch(), xid=self.table.recover(1)[0][0]))
        self.assertEqual(self.table.commit_one_phase(late), verdict.Done({"seat": "A1"}))

    def test_outdated_senders_get_no_answer(self):
        self.table.prepare(one := branch())
        for values in ({"cluster": bytes(16)}, {"incarnation": 0}, {"term": 6}):
            with self.assertRaises(RuntimeError):
                self.table.prepare(branch("A2", stamp=replace(one.stamp, **values)))
        self.table.commit(replace(one, stamp=replace(one.stamp, term=6)))
        self.table.prepare(branch("A2", stamp=replace(one.stamp, incarnation=2, term=1)))
        with self.assertRaises(RuntimeError):
            self.table.commit(one)

    def test_records_are_deleted_behind_the_horizon(self):
        self.table.prepare(old := branch())
        self.table.commit(old)
        self.table.prepare(kept := branch("A2"))
        later = replace(old.stamp, horizon_ms=int(time.time() * 1000) + 10_000)
        self.table.commit(replace(old, stamp=later))
        self.assertEqual(self.table.commit(replace(old, stamp=later)).settlement, "HEURISTIC_HAZARD", "its record is gone")
        with self.assertRaises(verdict.Refusal):
            self.table.prepare(replace(old, stamp=later))
        self.assertEqual(self.table.recover(9), [(kept.xid, 1)])

    def test_concurrent_calls_for_one_branch_have_one_effect(self):
        one = branch()
        threads = [threading.Thread(target=call, args=[one]) for call in [self.table.prepare] * 8]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.assertIsNone(self.table.commit(one))
        self.assertEqual(self.seats()[0], (True, 1))


class PostgresTable(SqliteTable):
    place = "%s"

    @classmethod
    def setUpClass(cls):
        cls.server = Postgres()
        cls.addClassCleanup(cls.server.stop)

    def setUp(self):
        for name in ("verdict_branch", "verdict_stamp", "verdict_horizon"):
            sql(self.server.bank, f"DROP TABLE IF EXISTS {name}")
        self.open(self.server.bank)

    def test_a_deferred_constraint_refuses(self):
        deferred = "ALTER TABLE seat ADD FOREIGN KEY (held_by) REFERENCES seat (name) DEFERRABLE INITIALLY DEFERRED"
        sql(self.server.bank, deferred)
        with self.assertRaises(verdict.Refusal) as refused:
            self.table.prepare(branch())
        self.assertEqual(refused.exception.code, "23503")

    def test_a_lock_timeout_refuses_a_branch_and_repeats_a_step(self):
        with psycopg.connect(self.server.bank) as blocker:
            blocker.execute("SELECT * FROM seat FOR UPDATE")
            self.store._url += " options='-c lock_timeout=100'"
            self.table.close()
            with self.assertRaises(verdict.Refusal) as refused:
                self.table.prepare(branch())
            self.assertEqual((refused.exception.code, refused.exception.retryable), ("55P03", True))
            with self.assertRaises(psycopg.errors.LockNotAvailable):
                self.table.prepare(branch(is_step=True))
        state = sql(self.server.bank, "SELECT state FROM verdict_branch")[0]
        self.assertEqual(state, (State.REFUSED,))


class AsyncPostgresTable(PostgresTable):
    """The same tests, with coroutines in an event loop."""

    def open(self, database):
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        self.addCleanup(loop.close)
        self.addCleanup(thread.join)
        self.addCleanup(loop.call_soon_threadsafe, loop.stop)
        functions = [self.waiting(function) for function in (self.reserve, self.confirm, self.cancel)]
        table = verdict.AsyncBranchTable(database, *functions)
        self.table, self.store = _Blocking(table, loop), table._store
        self.addCleanup(self.table.close)
        self.create_seats()

    def waiting(self, function):
        async def call(db, branch):
            return await run_async(function(db, branch))

        return call

    def connect(self):
        return psycopg.connect(self.server.bank)

    def test_a_cancelled_call_changes_nothing(self):
        self.cancel_during("SELECT pg_sleep(60)")

    def test_a_cancelled_call_frees_its_locks_although_its_statement_misses_the_first_cancel(self):
        missed = "DO $$ BEGIN PERFORM pg_sleep(60); EXCEPTION WHEN query_canceled THEN PERFORM pg_sleep(60); END $$"
        self.cancel_during(missed, after=0.5)

    def cancel_during(self, statement, after=0):
        async def check():
            reserved = asyncio.Event()

            async def reserve(db, branch):
                await db.execute("UPDATE seat SET held_by = 'nobody' WHERE name = 'A1'")
                reserved.set()
                await db.execute(statement)

            table = verdict.AsyncBranchTable(self.server.bank, reserve, reserve, reserve)
            call = asyncio.ensure_future(table.prepare(branch()))
            await asyncio.wait_for(reserved.wait(), 20)
            await asyncio.sleep(after)
            call.cancel()
            with self.assertRaises(asyncio.CancelledError):
                await call
            self.assertEqual(await table.recover(9), [])
            await table.close()

        asyncio.run(check())
        sql(self.server.bank, "LOCK TABLE seat; LOCK TABLE verdict_branch")
        self.assertEqual(self.seats(), [(False, 0), (False, 0)])


class Schema(unittest.TestCase):
    def test_the_tables_are_those_of_the_rust_crate(self):
        source = ROOT / "client/participant/src"
        for packaged, original in [("sqlite", "sqlite"), ("postgres", "postgres/table")]:
            ours = (Path(verdict.__file__).parent / f"{packaged}.sql").read_text()
            self.assertEqual(ours, (source / original / "verdict_branch.sql").read_text(), f"copy {packaged}.sql again")


if __name__ == "__main__":
    unittest.main()
