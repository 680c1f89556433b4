"""Outbox and inbox in each database library, beside the operator's commands.

Usage: python test_events.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import copy
import dataclasses
import itertools
import logging
import random
import re
import sqlite3
import unittest
import uuid
import zlib
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import asyncpg
import psycopg
import pymysql
import verdict
from libraries import Library, all_libraries, for_each
from rig import ROOT
from rig.databases import MariaDb, Postgres, Sqlite
from shortcuts import new_event, play
from verdict import Applied, Effect, Order
from verdict._event import to_headers
from verdict._rpc._calls import run, run_async

ODD = "it's 100% \\ ? %s $1 :x 🚌"
# As in docs/outbox.md.
UNBLOCK = [
    "DELETE FROM verdict_inbox WHERE finished = 2",
    "UPDATE verdict_inbox_key SET version = version + 9000000000000000000 WHERE version < -4000000000000000000",
    "UPDATE verdict_inbox_parked SET reason = 'unblocked', released = 1 "
    "WHERE reason = 'blocked: its handler ended the transaction'",
]


def versioned_events(versions: list[int], first_second: int) -> list[verdict.Event]:
    """One each second."""
    return [new_event("k", version, written_at=second * 10**6) for second, version in enumerate(versions, first_second)]


class Consumer:
    """Its handler adds 1 to the balance, and then refuses the events in `refused`."""

    def __init__(self, library):
        self.library, self.name, self.applied, self.refused = library, str(uuid.uuid4()), [], []
        window = verdict.Window(*[timedelta(microseconds=25)] * 4)
        self.inbox = (verdict.AsyncInbox if library.is_async else verdict.Inbox)(self.name, window)

    def call(self, method, *arguments):
        def work():
            return (yield getattr(self.inbox, method)(self.library.db, *arguments))

        return self.library.locally(work())

    def handle(self, db, event):
        def work():
            assert db is self.library.db
            yield self.library.add(1)
            if event in self.refused:
                raise verdict.Refusal(f"{ODD} \0 \udcff")
            self.applied.append(event)

        return (run_async if self.library.is_async else run)(work())

    def apply(self, order, *events):
        results = []
        for event in events:
            results.append((yield from self.call("apply", event, order, self.handle)))
        return results

    def operate(self, command, key):
        self.library.server.command("inbox", command, "--consumer", self.name, "--key", key)
        return self.call("apply_released", self.handle)


class Counts(unittest.TestCase):
    def test_an_inbox_counts_also_what_is_rolled_back(self) -> None:
        db = sqlite3.connect(":memory:")
        self.addCleanup(db.close)
        db.executescript((ROOT / "client/outbox/src/sqlite/schema.sql").read_text())
        inbox, twin = verdict.Inbox('a"\\\n'), verdict.Inbox('a"\\\n')
        event, effect = new_event("k"), new_event("k")
        inbox.once(db, event)
        db.rollback()
        for repeated in (0, 3):
            inbox.once(db, event)
            inbox.newer(db, "state", 1)
            inbox.begin_effect(db, effect)
            self.assertEqual(inbox.counts(), verdict.InboxCounts(4, repeated))
        first, second = new_event("k", 1), new_event("k", 2)
        for versioned, counts in [(second, (0, 0)), (first, (2, 0)), (first, (2, 1))]:
            twin.apply(db, versioned, Order.VERSION, lambda *_: None)
            self.assertEqual(twin.counts(), verdict.InboxCounts(*counts))
        expected = r"""# TYPE verdict_inbox_applied_total counter
verdict_inbox_applied_total{consumer="a\"\\\n"} 6
# TYPE verdict_inbox_repeated_total counter
verdict_inbox_repeated_total{consumer="a\"\\\n"} 4
"""
        self.assertEqual(verdict.Inbox.metrics([inbox, copy.deepcopy(twin)]), expected)


class Events(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        logging.getLogger("verdict").addHandler(logging.NullHandler())
        cls.servers = []
        for kind in (Postgres, MariaDb, Sqlite):
            cls.servers.append(server := kind())
            cls.addClassCleanup(server.stop)
            server.command("outbox", "init", "--lanes", "3")
        cls.postgres, cls.mariadb, cls.sqlite = cls.servers
        cls.libraries = all_libraries(cls.postgres, cls.mariadb)
        cls.libraries.append(Library("sqlite3", cls.sqlite, lambda: sqlite3.connect(cls.sqlite.url)))
        drivers = ("psycopg", "asyncpg", "PyMySQL", "asyncmy", "sqlite3")
        cls.drivers = [each for each in cls.libraries if each.name in drivers]

    def test_a_handler_that_ends_the_transaction_blocks_its_event(self):
        debit = "INSERT INTO debit VALUES (1)"
        for server in self.servers:
            server.sql("CREATE TABLE debit (n int)")
            commit = "DROP TABLE IF EXISTS scratch" if server is self.mariadb else "COMMIT"
            works = [debit, commit], [debit, commit, "FAIL"], ["ROLLBACK", debit]
            for case in itertools.product(works, Order, (False, True)):
                with self.subTest(server.kind, case=case), contextlib.closing(server.connect()) as db:
                    self.check_blocked(server, db, *case)

    def check_blocked(self, server, db, work, order, is_parked):
        name, event, execute = str(uuid.uuid4()), new_event("k", version=1), db.cursor().execute
        inbox = verdict.Inbox(name)

        def deliver(handler):
            execute(f"UPDATE verdict_inbox_parked SET released = 1 WHERE consumer = '{name}'")
            execute("BEGIN")
            try:
                inbox.apply_released(db, handler)
                inbox.apply(db, event, order, handler)
                db.commit()
            finally:
                db.rollback()

        execute("DELETE FROM debit")
        if is_parked:
            deliver(lambda *_: verdict.Refusal("not yet"))
        for what in ("FAIL|ended the transaction", "is blocked", "is blocked"):
            self.assertRaisesRegex(Exception, what, deliver, lambda *_: [execute(sql) for sql in work])
        self.assertEqual(len(server.sql("SELECT n FROM debit")), 1)
        for sql in UNBLOCK:
            execute(sql)
        for _ in range(2):
            deliver(lambda *_: None)
        self.assertEqual(inbox.counts(), verdict.InboxCounts(1, 1 + is_parked))

    def user_with(self, server, **grants):
        """The libraries of a new user with these privileges, by table."""
        user = f"user_{uuid.uuid4().hex[:8]}"
        server.sql(f"CREATE USER {user}")
        for table, privileges in {"account": "SELECT, UPDATE", **grants}.items():
            server.sql(f"GRANT {privileges} ON {table} TO {user}")
        if server is self.mariadb:
            login = server.login | {"user": user, "ssl_disabled": True, "init_command": "SET sql_safe_updates = 1"}
            return [Library("PyMySQL", server, lambda: pymysql.connect(**login))]
        return [
            Library("psycopg", server, lambda: psycopg.connect(server.url, user=user)),
            Library("asyncpg", server, lambda: asyncpg.connect(server.url, user=user), True),
        ]

    def check_privileges(self, libraries, order, versions, missing=""):
        """The last event needs the privileges."""

        def scenario(library):
            consumer = Consumer(library)

            def deliver(version):
                yield consumer.inbox.apply(library.db, new_event("k", version), order, consumer.handle)

            for version in versions[:-1]:
                yield from library.locally(deliver(version))
            with self.assertRaisesRegex(PermissionError, missing) if missing else contextlib.nullcontext():
                yield from library.locally(deliver(versions[-1]))
            self.assertEqual(library.server.state()[0], 100 if missing else 100 + len(versions))

        with self.subTest(order=order, versions=versions):
            for_each(self, libraries, scenario)

    def test_an_inbox_needs_the_privileges_for_its_marks(self):
        missing = "grant its user SELECT and UPDATE on verdict_inbox, and SELECT on verdict_inbox_parked"
        for server in (self.postgres, self.mariadb):
            for privileges in ("INSERT", "INSERT, SELECT", "INSERT, UPDATE", "INSERT, SELECT, UPDATE"):
                self.check_privileges(self.user_with(server, verdict_inbox=privileges), Order.ANY, [1], missing)
            user = self.user_with(server, verdict_inbox="INSERT, SELECT, UPDATE", verdict_inbox_parked="SELECT")
            self.check_privileges(user, Order.ANY, [1])
        grants = {"verdict_inbox_key": "SELECT, INSERT, UPDATE", "verdict_inbox_parked": "SELECT, INSERT, DELETE"}
        user = self.user_with(self.mariadb, verdict_inbox="SELECT, INSERT, UPDATE", **grants)
        self.check_privileges(user, Order.VERSION, [2, 1], "UPDATE on verdict_inbox_parked")

    def test_a_handlers_commit_in_sqlalchemy_waits_for_the_inbox(self):
        def scenario(library):
            def work(db, error):
                yield library.add(1)
                yield db.commit()
                return error

            def deliver(error):
                runner = run_async if library.is_async else run
                return consumer.inbox.apply(library.db, event, order, lambda db, _: runner(work(db, error)))

            for order in Order:
                consumer, event = Consumer(library), new_event("k", version=1)
                ((before,),) = library.server.sql("SELECT SUM(balance) FROM account")
                with self.assertRaises(KeyError):
                    yield deliver(KeyError())
                yield library.db.rollback()
                for expected in (Applied.NOW, Applied.BEFORE):
                    self.assertIs((yield deliver(None)), expected, order)
                    yield library.db.rollback()
                self.assertEqual(library.server.sql("SELECT SUM(balance) FROM account")[0][0], before + 1)

        for_each(self, [each for each in self.libraries if "SQLAlchemy" in each.name], scenario)

    def test_headers_that_the_relay_could_not_read_are_refused(self):
        with self.mariadb.connect() as db:
            for value in ("\udcff", float("nan"), "x" * 65_536):
                with self.assertRaises(ValueError):
                    verdict.Outbox().add(db, "topic", key="k", payload=b"", headers={"name": value})

    def test_events_are_written_in_the_callers_transaction_and_the_databases_lanes(self):
        def scenario(library):
            kind = verdict.AsyncOutbox if library.is_async else verdict.Outbox
            keys, xid, payload = [f"{ODD} {number}" for number in range(6)], uuid.uuid4(), bytes(range(256))

            def write(*outboxes):
                for outbox in outboxes:
                    for key in keys:
                        yield outbox.add(library.db, key, key=key, payload=payload, version=2**62 + 1, xid=xid)

            with self.assertRaisesRegex(ValueError, "lanes is 1, but the database's outbox has 3"):
                yield from library.locally(write(kind(3), kind(1)))
            yield from library.locally(write(kind()))
            rows = library.server.sql("SELECT lane, topic, payload, version, xid FROM verdict_outbox ORDER BY seq")
            self.assertEqual(rows, [(zlib.crc32(key.encode()) % 3, key, payload, 2**62 + 1, xid.bytes) for key in keys])
            if library.is_async:
                with self.assertRaisesRegex(TypeError, "use verdict.AsyncOutbox"):
                    verdict.Outbox().add(library.db, "t", key="k", payload={})
                with self.assertRaisesRegex(TypeError, "use verdict.AsyncInbox"):
                    verdict.Inbox("c").once(library.db, new_event())
            else:
                with self.assertRaisesRegex(TypeError, "use verdict.Outbox"):
                    asyncio.run(verdict.AsyncOutbox().add(library.db, "t", key="k", payload={}))

        for_each(self, self.libraries, scenario)

    def test_a_writer_notices_that_the_number_of_lanes_has_changed(self):
        outbox = verdict.Outbox(3)
        with contextlib.closing(psycopg.connect(self.postgres.url)) as db:
            outbox.add(db, "t", key="k", payload={})
            db.execute("DELETE FROM verdict_relay WHERE lane = 2")
            with self.assertRaisesRegex(ValueError, "the database's outbox has 2"):
                outbox.add(db, "t", key="k", payload={})

    def test_the_pooled_connection_under_a_session_of_sqlalchemy(self):
        def write(session):
            verdict.Outbox().add(session.connection().connection, "t", key="k", payload={})

        def scenario(library):
            yield library.db.run_sync(write) if library.is_async else write(library.db)
            yield library.db.commit()
            self.assertEqual(library.server.state(), (100, 1))

        sessions = [each for each in self.libraries if "ORM" in each.name]
        for_each(self, [each for each in sessions if each.driver not in ("asyncpg", "asyncmy")], scenario)

    def test_a_missing_outbox_and_a_writer_that_may_not_read_the_lanes(self):
        url, login = self.postgres.url, self.mariadb.login
        empty = [psycopg.connect(url, dbname="shop"), pymysql.connect(**{**login, "database": "mysql"})]
        for db in [*empty, sqlite3.connect(":memory:")]:
            with contextlib.closing(db), self.assertRaisesRegex(RuntimeError, "verdict outbox init"):
                verdict.Outbox().add(db, "t", key="k", payload={})
        for server, connect in [
            (self.postgres, lambda: psycopg.connect(url, user="writer")),
            (self.mariadb, lambda: pymysql.connect(**{**login, "user": "writer"})),
        ]:
            server.reset()
            server.sql("CREATE USER writer")
            server.sql("GRANT INSERT ON verdict_outbox TO writer")
            with connect() as db:
                with self.assertRaisesRegex(PermissionError, "SELECT on verdict_relay"):
                    verdict.Outbox().add(db, "t", key="k", payload={})
                verdict.Outbox(3).add(db, "t", key="k", payload={})
                db.commit()
            self.assertEqual(server.state(), (100, 1))

    def test_ids_versions_offsets_effects_and_clean_up(self):
        def scenario(library):
            consumer = Consumer(library)
            old, effect, parked, edge, newest = [new_event(written_at=at) for at in (899, 1, 1, 900, 1000)]
            consumer.refused = [parked]
            for expected, *call in [
                (0, "clean"),
                *[(True, "once", event) for event in (old, edge, newest)],
                (False, "once", old),
                *[(is_new, "newer", ODD, n) for is_new, n in [(True, 2), (False, 2), (False, 1), (True, 5)]],
                (0, "position", ODD),
                (True, "advance", ODD, 0, 7),
                (False, "advance", ODD, 0, 9),
                (True, "advance", ODD, 7, 7),
                (True, "advance", ODD, 7, 2**62 + 1),
                (2**62 + 1, "position", ODD),
                (Effect.NEW, "begin_effect", effect),
                (Applied.PARKED, "apply", parked, Order.ANY, consumer.handle),
                (Applied.NOW, "apply", new_event(written_at=950), Order.ANY, consumer.handle),
                (1, "clean"),
                (Effect.INTERRUPTED, "begin_effect", effect),
                (None, "finish_effect", effect),
                (Effect.FINISHED, "begin_effect", effect),
                *[(event is old, "once", event) for event in (old, edge, parked)],
            ]:
                self.assertEqual((yield from consumer.call(*call)), expected, call)
            early, first = new_event("v", 2, bytes(range(256))), new_event("v", 1)
            yield from consumer.apply(Order.VERSION, early, first)
            self.assertEqual(consumer.applied[1:], [first, early])
            self.assertEqual(library.server.state()[0], 103, "the refused event has changed nothing")

        for_each(self, self.libraries, scenario)

    def test_order_of_versions_with_redrive_and_skip(self):
        def scenario(library):
            consumer = Consumer(library)
            events = [new_event(ODD, n, headers={"a": ODD}, xid=uuid.uuid4()) for n in (1, 2, 3, 5)]
            one, two, three, five = events
            consumer.refused = [two]
            results = yield from consumer.apply(Order.VERSION, five, three, two, new_event(), two, one, one)
            self.assertEqual(results, [Applied.PARKED] * 4 + [Applied.BEFORE, Applied.NOW, Applied.BEFORE])
            self.assertEqual((yield from consumer.operate("redrive", ODD)), 0, "it is refused again")
            consumer.refused = []
            self.assertEqual((yield from consumer.call("apply_released", consumer.handle)), 0)
            self.assertEqual((yield from consumer.operate("redrive", ODD)), 2)
            self.assertEqual((yield from consumer.operate("skip", ODD)), 1)
            self.assertEqual(list(map(vars, consumer.applied)), list(map(vars, events)))
            self.assertEqual(library.server.state()[0], 104)

        for_each(self, self.drivers, scenario)

    def test_new_events_of_a_restored_producer_are_parked_until_a_redrive(self) -> None:
        def scenario(library):
            # At 98 the new primary's clock is behind.
            for restored_at in (200, 98):
                consumer = Consumer(library)
                old = [*versioned_events([1, 2], 1), *versioned_events([3, 4], 102)]
                new = versioned_events([3, 4, 5], restored_at)
                results = yield from consumer.apply(Order.VERSION, *old, *new, *old, *new)
                self.assertEqual(results, [Applied.NOW] * 4 + [Applied.PARKED] * 3 + [Applied.BEFORE] * 7)
                reason = f"SELECT reason FROM verdict_inbox_parked WHERE consumer = '{consumer.name}' AND place = 3"
                self.assertIn("the producer went back", library.server.value(reason))
                self.assertEqual((yield from consumer.operate("redrive", "k")), 3)
                self.assertEqual((yield from consumer.apply(Order.VERSION, *old, *new)), [Applied.BEFORE] * 7)
                self.assertEqual(consumer.applied, old + new)

        for_each(self, self.drivers, scenario)

    def test_events_without_version_records_stay_repeats_and_hide_no_new_event(self) -> None:
        def scenario(library):
            consumer = Consumer(library)
            # The transaction of version 4 began before that of version 2.
            old = [*versioned_events([1, 2], 3), *versioned_events([3, 4], 1)]
            new = versioned_events([2, 3], 1000)
            # This leaves no version record, as release 0.1.5 did.
            yield from consumer.call("newer", "k", 2)
            self.assertEqual((yield from consumer.apply(Order.VERSION, *old)), [Applied.BEFORE] * 2 + [Applied.NOW] * 2)
            self.assertEqual((yield from consumer.call("clean")), 1)
            results = yield from consumer.apply(Order.VERSION, *old, *new, *old)
            self.assertEqual(results, [Applied.BEFORE] * 4 + [Applied.PARKED] * 2 + [Applied.BEFORE] * 4)
            self.assertEqual((yield from consumer.operate("skip", "k")), 1)
            self.assertEqual((yield from consumer.apply(Order.VERSION, *old, *new)), [Applied.BEFORE] * 6)

        for_each(self, self.drivers, scenario)

    def test_of_two_early_events_with_one_version_none_is_lost(self) -> None:
        def scenario(library):
            consumer = Consumer(library)
            events = versioned_events([1, 2, 2, 3], 1)
            yield from consumer.apply(Order.VERSION, *events[1:])
            # As release 0.1.5 has parked them.
            library.server.sql(f"UPDATE verdict_inbox_parked SET reason = 'early' WHERE consumer = '{consumer.name}'")
            yield from consumer.apply(Order.VERSION, events[0])
            self.assertEqual(consumer.applied, events[:2])
            yield from consumer.operate("redrive", "k")
            self.assertEqual(consumer.applied, events)

        for_each(self, self.drivers, scenario)

    def test_the_state_that_was_written_last_wins(self) -> None:
        def scenario(library):
            consumer = Consumer(library)
            one, two, three, four = versioned_events([1, 2, 3, 4], 100)
            new = versioned_events([3, 4, 5], 110)
            applied = []
            for event in (one, three, two, four, new[0], three, four, *new):
                if (yield from consumer.call("newer_event", event)):
                    applied.append(event)
            self.assertEqual(applied, [one, three, four, *new])

        for_each(self, self.libraries, scenario)

    def test_all_sdks_write_the_same_version_record(self) -> None:
        with contextlib.closing(self.sqlite.connect()) as db:
            db.execute("BEGIN")
            verdict.Inbox("same").newer_event(db, dataclasses.replace(new_event("trip 7", 1), id=uuid.UUID(int=0)))
            records = db.execute("SELECT id FROM verdict_inbox WHERE consumer = 'same'").fetchall()
        self.assertEqual(records, [("043dcc104586063800000000000000112c93",)])

    def test_order_of_arrival(self):
        def scenario(library):
            consumer, other = Consumer(library), new_event("other")
            events = [new_event() for _ in range(4)]
            consumer.refused = events[:1]
            results = yield from consumer.apply(Order.ARRIVAL, *events, events[1], other)
            self.assertEqual(results, [Applied.PARKED] * 4 + [Applied.BEFORE, Applied.NOW])
            self.assertEqual((yield from consumer.operate("skip", "k")), 3)
            self.assertEqual(consumer.applied, [other, *events[1:]])

        for_each(self, self.drivers, scenario)

    def test_three_consumers_apply_shuffled_copies_in_order(self):
        events = [new_event("k", version) for version in range(1, 21)]

        def consume(original, applied, seed):
            consumer = Consumer(library := copy.copy(original))
            consumer.inbox, consumer.applied = type(consumer.inbox)(original.name), applied
            yield from library.open()
            yield from consumer.apply(Order.VERSION, *random.Random(seed).sample(events, len(events)))
            yield from library.close()

        for library in self.drivers:
            with self.subTest(library.name), ThreadPoolExecutor(3) as pool:
                applied = []
                list(pool.map(play, [consume(library, applied, seed) for seed in range(3)], [library.is_async] * 3))
                self.assertEqual(applied, events)

    def test_mistakes_that_would_lose_an_event(self):
        async def handler(db, event):
            pass

        inbox = verdict.Inbox("careless")
        for server in self.servers:
            with self.subTest(server.kind), contextlib.closing(server.connect()) as db:
                with self.assertRaisesRegex(ValueError, "no open transaction"):
                    inbox.once(db, new_event())
                with self.assertRaisesRegex(ValueError, "no open transaction"):
                    inbox.apply(db, new_event(), Order.ANY, print)
                with self.assertRaisesRegex(ValueError, "Window"):
                    inbox.clean(db)
                db.cursor().execute("BEGIN")
                with self.assertRaisesRegex(TypeError, "AsyncInbox"):
                    inbox.apply(db, new_event(), Order.ANY, handler)
        with psycopg.connect(self.postgres.url) as db, db.pipeline():
            self.assertEqual([inbox.once(db, event) for event in [new_event()] * 2], [True, False])
        with self.mariadb.connect() as db, self.assertRaisesRegex(ValueError, "256 characters"):
            verdict.Outbox().add(db, "t", key="k" * 256, payload={})

    def test_the_examples_of_the_readme(self):
        section = (ROOT / "sdk/python/README.md").read_text().split("\n## Events\n")[1].split("\n## ")[0]
        message = SimpleNamespace(headers=to_headers(new_event("7", 1)), data=b'{"points": 3}')
        self.postgres.reset()
        with self.postgres.connect() as db:
            db.execute("CREATE TABLE trips AS SELECT 7 id, 1 free; CREATE TABLE wallets AS SELECT 7 id, 0 points")
            source = "".join(re.findall(r"```python\n(.*?)```", section, re.S))
            exec(source * 2, {"verdict": verdict, "db": db, "message": message})
        self.assertEqual((self.postgres.value("SELECT points FROM wallets"), self.postgres.state()[1]), (53, 2))


if __name__ == "__main__":
    unittest.main()
