"""Debezium's engine reads the outbox, with the SQL and the properties of docs/debezium.md.

Usage: python test_debezium.py PATH_OF_THE_VERDICT_BINARY
"""

import base64
import json
import re
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import NamedTuple

import psycopg
import verdict
from rig import BINARY, ROOT
from rig.cluster import Cluster
from rig.queries import sql
from rig.servers import Server
from rig.waits import wait_for

JARS = ROOT / "target/servers/debezium"
JAVA = ["java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{JARS}/*"]
ODD = 'it\'s 100% \\ "${x}" 🚌'


class Message(NamedTuple):
    id: str
    topic: str
    key: str
    payload: bytes
    version: int | None
    headers: dict[str, str]


def read_documented(language: str) -> str:
    (block,) = re.findall(rf"```{language}\n(.*?)```", (ROOT / "docs/debezium.md").read_text(), re.S)
    return block


def write_event(db: psycopg.Connection, payload: bytes, topic: str = "orders", key: str = "7", **more) -> Message:
    event = verdict.Outbox().add(db, topic, key=key, payload=payload, **more)
    return Message(str(event), topic, key, payload, more.get("version"), more.get("headers", {}))


def parse_message(line: bytes) -> Message:
    record = json.loads(line)
    headers, payload = record["headers"], base64.b64decode(record["value"])
    version = None if headers["version"] is None else int(headers["version"])
    return Message(headers["id"], record["topic"], record["key"], payload, version, json.loads(headers["headers"]))


class Engine:
    """One run of Launcher.java. Runs with the same folder share their offsets."""

    def __init__(self, folder: Path, port: int) -> None:
        properties, self.output = folder / "engine.properties", folder / "messages"
        local = f"database.port={port}\noffset.storage.file.filename={folder}/offsets\n"
        properties.write_text(read_documented("properties") + local)
        with self.output.open("w") as output:
            command = [*JAVA, Path(__file__).with_name("Launcher.java"), properties]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output)

    def read(self) -> list[Message]:
        assert self.process.poll() is None, "the engine has ended"
        return [parse_message(line) for line in self.output.read_bytes().split(b"\n")[:-1]]

    def read_until(self, last: Message) -> list[Message]:
        wait_for(f"{last.id} arrives", lambda: any(each.id == last.id for each in self.read()), 120)
        return self.read()

    def stop(self) -> int:
        self.process.stdin.close()
        return self.process.wait(timeout=120)

    def kill(self) -> None:
        self.process.kill()
        self.stop()


class Debezium(unittest.TestCase):
    def setUp(self) -> None:
        self.assertTrue(JARS.is_dir(), "Debezium is missing: run .ci/setup servers")
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="verdict-debezium-")))
        postgres = self.enterContext(Server("postgres", "wal_level=logical", "--database=shop"))
        self.port, self.url, self.server = postgres.port, postgres.url, postgres.url.replace("/shop", "/postgres")
        (self.folder / "shop.dsn").write_text(self.url)
        (self.folder / "relay.toml").write_text('[database]\nkind = "postgres"\ndsn_file = "shop.dsn"\n')
        subprocess.run([BINARY, "outbox", "init", "--lanes", "3"], cwd=self.folder, check=True)
        for statement in read_documented("sql").splitlines():
            sql(self.url, statement)

    def start_engine(self) -> Engine:
        engine = Engine(self.folder, self.port)
        self.addCleanup(engine.kill)
        return engine

    def commit(self, payload: bytes, **more) -> Message:
        """Deletes the row at once, so that only the log has the event."""
        with psycopg.connect(self.url) as db:
            message = write_event(db, payload, **more)
            db.execute("DELETE FROM verdict_outbox WHERE id = %s", [message.id])
        return message

    def prepare(self, name: str) -> Message:
        with psycopg.connect(self.url) as db:
            message = write_event(db, name.encode())
            db.execute(f"PREPARE TRANSACTION '{name}'")
        return message

    def commit_in_two_databases(self) -> Message:
        cluster = self.enterContext(Cluster({"shop": self.url, "bank": self.server}))
        client = self.enterContext(cluster.client(deadline=30))
        with psycopg.connect(self.url) as shop, psycopg.connect(self.server) as bank, client.atomic() as transaction:
            transaction.enlist_database("shop", shop)
            transaction.enlist_database("bank", bank)
            bank.execute("CREATE TABLE payment AS SELECT 5 AS amount")
            return write_event(shop, b"paid")

    def test_committed_events_arrive_in_order_through_a_restart_and_a_kill(self) -> None:
        expected = [self.commit(b"before the first start")]
        engine = self.start_engine()
        engine.read_until(expected[-1])

        with psycopg.connect(self.url) as db:
            write_event(db, b"rolled back")
            db.rollback()
            expected += [write_event(db, b'{"n": %d}' % n, key=str(n % 7), version=n) for n in range(50)]
        expected.append(self.commit(bytes(range(256)), topic="trips.booked", key=ODD, headers={"type": ODD}))
        expected += [self.commit(b"", key=""), self.commit(b"large" * 100_000)]
        late = self.prepare("late")
        self.prepare("aborted")
        expected.append(self.commit(b"overtakes the prepared events"))
        self.assertEqual(engine.read_until(expected[-1]), expected)

        self.assertEqual(engine.stop(), 0)
        sql(self.url, "COMMIT PREPARED 'late'")
        sql(self.url, "ROLLBACK PREPARED 'aborted'")
        missed = [late, self.commit(b"while stopped")]
        engine = self.start_engine()
        # Delivery is at least once.
        self.assertEqual([each for each in engine.read_until(missed[-1]) if each not in expected], missed)

        engine.kill()
        # The engine rewrites this file in place, so a kill can leave it empty.
        (self.folder / "offsets").write_bytes(b"")
        active = "SELECT active FROM pg_replication_slots"
        wait_for("the slot is free", lambda: not sql(self.url, active)[0][0])
        new = [self.commit(b"while killed"), self.commit_in_two_databases()]
        arrived = self.start_engine().read_until(new[-1])
        self.assertEqual([each for each in arrived if each not in expected + missed], new)


if __name__ == "__main__":
    unittest.main()
