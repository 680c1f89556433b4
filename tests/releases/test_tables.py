"""The branch tables, outboxes and inboxes of each release open whole, in each kind of database."""

import socket
import sqlite3
import sys
import unittest
import uuid
from collections import Counter
from contextlib import closing
from itertools import product

import psycopg
import pymysql
import verdict
from api import Api, enum_name
from databases import Mariadb, Postgres, Sqlite
from machine import HERE, PATIENCE_SECONDS, Machine, kill, stop, wait_for
from release import LATER_RELEASES, RELEASES, select_for_run
from rig import BINARY
from surface import json_facts
from tables import EVENTS, configure_relay, list_events, start_broker

SERVICES = {"python": [sys.executable, HERE / "branch_service.py"], "typescript": ["node", HERE / "branch_service.mjs"]}
PREPARED, REFUSED, COMMITTED, ROLLED_BACK = 0, 2, 3, 4


def subscribe(machine, subject):
    """Returns an iterator over the events that reach NATS from now on."""
    host, port = (machine.folder / "broker.url").read_text().removeprefix("nats://").split(":")
    connection = machine.enter_context(socket.create_connection((host, int(port)), PATIENCE_SECONDS))
    connection.sendall(f'CONNECT {{"headers": true}}\r\nSUB {subject} 1\r\nPING\r\n'.encode())
    stream = machine.enter_context(connection.makefile("rb"))
    assert b"PONG\r\n" in stream

    def read(line):
        header_bytes, all_bytes = map(int, line.split()[-2:])
        headers = dict(line.split(": ", 1) for line in stream.read(header_bytes).decode().splitlines()[1:-1])
        return verdict.Event.read(headers, stream.read(all_bytes - header_bytes))

    return (read(line) for line in stream if line.startswith(b"HMSG"))


class Tables(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.machine = Machine()
        cls.addClassCleanup(cls.machine.close)
        cls.databases = [Sqlite(cls.machine), Postgres(cls.machine), Mariadb(cls.machine)]

    def restore(self, database, dump):
        for file in self.machine.folder.glob("shop.db*"):
            file.unlink()
        clear = {
            "postgres": "DROP SCHEMA public CASCADE; CREATE SCHEMA public;",
            "mariadb": "DROP DATABASE shop; CREATE DATABASE shop; USE shop;",
        }
        database.sql(f"{clear.get(database.kind, '')} CREATE TABLE calls (name text);\n{dump}")

    def test_branch_tables(self):
        for release, database, sdk in product(select_for_run(RELEASES), self.databases, SERVICES):
            with self.subTest(release=release.version, database=database.kind, sdk=sdk), Machine() as machine:
                self.restore(database, release.read("branches")[database.kind])
                command = [*SERVICES[sdk], machine.address("wallet"), database.url]
                service = machine.serve("wallet", *command, env={"VERDICT_NODES": machine.address("nothing")})
                prepared = self.finish_branches(machine, release)
                kill(service)
                calls = Counter(database.sql("SELECT name FROM calls"))
                self.assertEqual(calls, {"reserve": 1, "cancel": 1, "confirm": prepared})
                self.assertEqual(database.sql("SELECT format FROM verdict_stamp"), ["2"])

    def finish_branches(self, machine, release):
        """Rolls one prepared branch back, and commits the others and a new one. Returns how many were prepared."""
        recorded, api = release.read("branches"), Api(release.read_bytes("api.binpb"))
        stamp = {"cluster": bytes.fromhex(recorded["stamp"][0]), "incarnation": recorded["stamp"][1], "term": 1000}

        def call(method, row=None):
            fields = row and {"branch": {"xid": bytes.fromhex(row[0]), "number": row[1]}, "payload": row[3].encode()}
            address = machine.address("wallet")
            return api.call(address, f"Participant/{method}", stamp=stamp, resource="wallet", **(fields or {}))

        def rows(state):
            found = [row for row in recorded["rows"] if row[2] == state]
            self.assertTrue(found, state)
            return found

        found = [[branch.xid.hex(), branch.number] for branch in call("Recover").prepared]
        self.assertCountEqual(found, [row[:2] for row in rows(PREPARED)])
        for row in rows(REFUSED):
            self.assertEqual(call("Prepare", row).reason.text, row[4])
        for row in rows(ROLLED_BACK):
            self.assertEqual(enum_name(call("Prepare", row), "vote"), "REFUSED")
        first, *others = [*rows(PREPARED), [machine.new_xid().hex(), 1, PREPARED, "new"]]
        self.assertEqual(enum_name(call("Rollback", first), "settlement"), "DONE")
        for row in others:
            self.assertEqual(enum_name(call("Prepare", row), "vote"), "PREPARED")
        for row in others + rows(COMMITTED):
            self.assertEqual(enum_name(call("Commit", row), "settlement"), "DONE")
        self.assertFalse(call("Recover").prepared)
        return len(found)

    def connect(self, database):
        if database.kind == "mariadb":
            return pymysql.connect(host="127.0.0.1", port=database.port, user="root", database="shop")
        return (psycopg if database.kind == "postgres" else sqlite3).connect(database.url)

    def test_outboxes_and_inboxes(self):
        for release, database in product(select_for_run(LATER_RELEASES), self.databases):
            with self.subTest(release=release.version, database=database.kind), Machine() as machine:
                database = Sqlite(machine) if database.kind == "sqlite" else database
                recorded = release.read("outboxes")[database.kind]
                self.restore(database, recorded["sql"])
                start_broker(machine, max_payload=1_000_000)
                configure_relay(machine, database, recorded["config"])
                listings = list_events(machine, BINARY)
                self.assertEqual(json_facts("", recorded["listings"]) - json_facts("", listings), set())
                for command in ("outbox parked", "inbox parked"):
                    for old, new in zip(recorded["listings"][command], listings[command], strict=True):
                        self.assertEqual(*[[row[name] for name in ("id", "key", "reason")] for row in (old, new)])
                self.publish_and_consume(machine, database)

    def publish_and_consume(self, machine, database):
        published = subscribe(machine, f"{database.kind}.>")
        relay = machine.start("relay", BINARY, "relay")
        events = [next(published), next(published)]
        machine.run(BINARY, "outbox", "redrive", "--key=parked")
        events += [next(published), next(published)]
        self.assertEqual([(str(event.id), event.key, event.payload) for event in events], EVENTS[3:] + EVENTS[1:3])
        self.assertEqual({(event.topic, event.headers["seat"]) for event in events}, {("trip.booked", "A3")})
        with closing(self.connect(database)) as connection:
            applied = verdict.Event(uuid.UUID(EVENTS[0][0]), "trip.booked", "sent", b"0", 0, "", 1)
            self.assertFalse(verdict.Inbox("wallet").once(connection, applied))
            self.assertTrue(verdict.Inbox("wallet").once(connection, events[0]))
            added = verdict.Outbox().add(connection, "trip.booked", key="pending", payload=b"5")
            connection.commit()
        self.assertEqual(next(published).id, added)
        wait_for("no event is parked", lambda: not database.sql("SELECT id FROM verdict_parked"))
        stop(relay)
        machine.run(BINARY, "inbox", "redrive", "--consumer=wallet", "--key=parked")
        self.assertEqual(database.sql("SELECT released FROM verdict_inbox_parked"), ["1"])


if __name__ == "__main__":
    unittest.main()
