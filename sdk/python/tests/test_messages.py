"""Messages follow their local transaction, in each database library.

Usage: python test_messages.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import sqlite3
import time
import unittest
import uuid

import psycopg
import verdict
from libraries import Library, all_libraries, for_each
from rig import BINARY
from rig.databases import MariaDb, Postgres, Sqlite
from rig.tiers import only_in_full
from rig.waits import wait_for
from test_readme import example
from verdict.testing import Node

SENDERS = {"postgres": "shop", "mariadb": "bank", "sqlite": "till"}


class Messages(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.servers, cls.received = [], []
        for kind in (Postgres, MariaDb, Sqlite):
            cls.servers.append(server := kind())
            cls.addClassCleanup(server.stop)
            server.command("outbox", "init")
        cls.postgres, mariadb, sqlite = cls.servers
        cls.libraries = all_libraries(cls.postgres, mariadb)
        cls.libraries.append(Library("sqlite3", sqlite, lambda: sqlite3.connect(sqlite.url)))
        cls.drivers = [each for each in cls.libraries if each.name in ("psycopg", "PyMySQL", "sqlite3")]
        places = {SENDERS[each.kind]: each.url for each in cls.servers} | {"billing": sqlite.folder / "billing.db"}
        cls.node = cls.enterClassContext(Node(dict.fromkeys([*places, "down"], "stream"), binary=BINARY))
        cls.client = cls.enterClassContext(cls.node.client())

        def receive(_, step):
            cls.received.append((step.xid, step.payload))
            return verdict.Done()

        tables = {name: verdict.BranchTable(place, receive, receive, receive) for name, place in places.items()}
        for table in tables.values():
            cls.addClassCleanup(table.close)
        cls.enterClassContext(verdict.Participants(cls.client, tables)).attach()

    def new_message(self, library, client=None, key=None, **options):
        message = (client or self.client).message(key or str(uuid.uuid4()), SENDERS[library.server.kind], **options)
        message.to("billing", {"order": 7})
        return message

    def assert_ends(self, message, is_sent):
        self.assertEqual(bool(self.client.find_saga(message.xid).wait(timeout=60)), is_sent)
        self.assertEqual(len([xid for xid, _ in self.received if xid == message.xid]), is_sent)

    def work(self, library, message, commits=True, pause=0):
        def steps():
            yield library.add(1)
            yield message.record(library.db)
            time.sleep(pause)
            if not commits:
                raise LookupError

        with contextlib.suppress(LookupError):
            yield from library.locally(steps())

    def test_it_is_sent_once_for_its_key_and_only_after_a_commit(self):
        def scenario(library):
            client, key = self.node.async_client() if library.is_async else self.node.client(), str(uuid.uuid4())
            for commits in (False, True):
                message, twin = [self.new_message(library, client, key) for _ in range(2)]
                yield message.prepare()
                with self.assertRaises(verdict.Existing):
                    yield twin.prepare()
                self.assertFalse((yield twin.send()))
                yield from self.work(library, message, commits)
                self.assertEqual([(yield message.send()), (yield message.send())], [commits] * 2)
                self.assert_ends(message, commits)
            with self.assertRaises(verdict.Existing):
                yield self.new_message(library, client, key).prepare()
            self.assertEqual(library.server.state()[0], 101)
            yield client.close()

        for_each(self, self.libraries, scenario)

    def test_without_send_the_cluster_asks_the_database_and_waits_for_an_open_transaction(self):
        def scenario(library):
            slow, late = [self.new_message(library, time_limit=3) for _ in range(2)]
            late.prepare()
            slow.prepare()
            yield from self.work(library, slow, pause=3.5)
            self.assert_ends(slow, True)
            self.assert_ends(late, False)
            with self.assertRaisesRegex(Exception, "(?i)unique|duplicate"):
                yield from self.work(library, late)
            library.server.sql("DELETE FROM verdict_branch")
            with self.assertRaises(TimeoutError):
                yield from self.work(library, late)
            self.assertEqual(library.server.state()[0], 101)

        for_each(self, self.drivers, scenario)

    @only_in_full
    def test_a_receiver_that_is_down_delays_nobody(self):
        def scenario(library):
            message = self.client.message(str(uuid.uuid4()), "shop")
            message.to("down", 1)
            message.to("billing", 2)
            message.prepare()
            yield from self.work(library, message)
            self.assertTrue(message.send())
            wait_for("billing has it", lambda: (message.xid, b"2") in self.received)

        for_each(self, self.drivers[:1], scenario)

    @only_in_full
    def test_wrong_use_is_an_error(self):
        for library in self.drivers:
            message = self.new_message(library)
            with contextlib.closing(library.server.connect()) as autocommit:
                self.assertRaisesRegex(ValueError, "not prepared", message.record, autocommit)
                message.prepare()
                self.assertRaisesRegex(ValueError, "no transaction", message.record, autocommit)
            self.assertRaisesRegex(ValueError, "before `prepare`", message.to, "billing", 1)
            self.assertFalse(message.send())

        def without_await(library):
            message = self.new_message(library, client := self.node.async_client())
            yield message.prepare()
            message.record(library.db).close()
            with self.assertRaisesRegex(RuntimeError, "not awaited"):
                yield message.send()
            yield client.close()

        for_each(self, [each for each in self.libraries if each.name == "asyncpg"], without_await)

    @only_in_full
    def test_the_example_of_the_readme(self):
        self.postgres.sql("CREATE TABLE orders AS SELECT 4711 AS id, false AS paid")
        with psycopg.connect(self.postgres.url) as db:
            exec(example("Messages"), names := {"client": self.client, "db": db})
        self.assert_ends(names["message"], True)
        self.assertTrue(self.postgres.value("SELECT paid FROM orders"))


if __name__ == "__main__":
    unittest.main()
