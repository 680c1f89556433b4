"""The package against a real cluster and real databases.

Usage: python test_verdict.py PATH_OF_THE_VERDICT_BINARY
"""

import json
import sqlite3
import subprocess
import sys
import tempfile
import time
import unittest
import uuid
from pathlib import Path

import verdict
from google.protobuf import descriptor_pb2
from rig import BINARY, ROOT
from rig.cluster import Cluster, start_with_tls
from rig.ports import free_ports
from rig.processes import stop
from rig.servers import Server
from rig.waits import wait_for


class Descriptors(unittest.TestCase):
    def test_the_package_has_the_present_api(self):
        with tempfile.NamedTemporaryFile() as made:
            command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{ROOT}/proto/proto", "--include_imports"]
            subprocess.run([*command, f"--descriptor_set_out={made.name}", "verdict/v1/verdict.proto"], check=True)
            expected = descriptor_pb2.FileDescriptorSet.FromString(Path(made.name).read_bytes())
        packaged = (ROOT / "sdk/python/src/verdict/verdict.binpb").read_bytes()
        self.assertEqual(descriptor_pb2.FileDescriptorSet.FromString(packaged), expected, "make verdict.binpb again")


class Transactions(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.nodes = cls.enterClassContext(Cluster(demo=True)).addresses

    def setUp(self):
        self.client = verdict.Client(self.nodes)
        self.addCleanup(self.client.close)

    def book(self, seat, wallet="alice, 1.00"):
        booking = self.client.transaction()
        booking.add("seats", f"bus 7, seat {seat}")
        booking.add("wallet", wallet)
        return booking

    def test_a_transaction_commits_in_all_participants_or_in_none(self):
        booking = self.book(1)
        self.assertTrue(booking.commit())
        self.assertEqual(booking.commit().outcome, "COMMITTED", "a repeated commit has the same outcome")
        status = self.client.get(booking.xid)
        self.assertEqual(status.decision.outcome, "COMMITTED")

        refused = self.book(1).commit()
        self.assertFalse(refused)
        self.assertEqual((refused.outcome, refused.code), ("ABORTED", "REFUSED"))
        self.assertTrue(self.book(2).commit(), "the wallet is not locked")

    def test_a_block_commits_or_rolls_back(self):
        with self.book(3) as booking:
            pass
        self.assertTrue(booking.decision)
        with self.assertRaises(ZeroDivisionError), self.book(4) as booking:
            raise ZeroDivisionError("no seats left")
        self.assertEqual(booking.decision.outcome, "ABORTED")

    def test_a_key_commits_once(self):
        first = self.client.begin_once("order 1")
        with self.assertRaises(verdict.Existing) as existing:
            self.client.begin_once("order 1")
        self.assertEqual(existing.exception.status.xid, first.xid)
        first.rollback()
        self.client.begin_once("order 1").rollback()

    def test_errors(self):
        transaction = self.client.transaction()
        transaction.add("no such resource", "")
        with self.assertRaises(verdict.Refused) as refused:
            transaction.commit()
        self.assertIn("resource", str(refused.exception))
        with verdict.Client([f"127.0.0.1:{free_ports(1)[0]}"], deadline=0.5) as nobody:
            with self.assertRaises(verdict.Unknown):
                nobody.get(uuid.uuid4())

    def test_the_client_follows_the_leader(self):
        transfer = [BINARY, "cluster", "transfer-leader", "--node", self.nodes[0]]
        for seat in range(10, 13):
            subprocess.run(transfer, check=True, stdout=subprocess.DEVNULL)
            self.assertTrue(self.book(seat).commit())

    def test_an_event_waits_for_the_end_of_its_transaction(self):
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        folder, redis = Path(temporary.name), self.enterContext(Server("redis"))
        (folder / "broker.url").write_text(redis.url)
        (folder / "relay.toml").write_text(
            '[database]\nkind = "sqlite"\npath = "shop.db"\n[broker]\nkind = "redis"\nurl_file = "broker.url"\nname = "shop"\n'
            f"[wait_for_end]\nnodes = {json.dumps(self.nodes)}\n"
        )
        subprocess.run([BINARY, "outbox", "init"], cwd=folder, check=True, stdout=subprocess.DEVNULL)
        database = sqlite3.connect(folder / "shop.db", timeout=20)
        self.addCleanup(database.close)
        transaction = self.client.begin_once(str(uuid.uuid4()))
        outbox = verdict.Outbox()
        outbox.add(database, "trip.booked", key="trip 7", payload=b"", xid=transaction.xid)
        outbox.add(database, "trip.booked", key="trip 8", payload=b"")
        database.commit()
        relay = subprocess.Popen([BINARY, "relay"], cwd=folder, stderr=subprocess.DEVNULL)
        self.addCleanup(stop, relay)

        def published():
            count = ["redis-cli", "-p", str(redis.port), "XLEN", "shop:0:trip.booked"]
            return subprocess.run(count, capture_output=True, text=True).stdout.strip()

        wait_for("an event without a transaction is published", lambda: published() == "1")
        time.sleep(2)
        self.assertEqual(published(), "1", "the transaction is open")
        transaction.rollback()
        wait_for("the other one is published", lambda: published() == "2")


class WithTls(unittest.TestCase):
    def test_a_client_with_a_certificate_is_served(self):
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        folder = Path(temporary.name) / "shop"
        nodes = start_with_tls(self, folder)
        tls = verdict.Tls(*[str(folder / name) for name in ("ca.pem", "checkout.pem", "checkout.key")], "nodes.shop")
        with verdict.Client(nodes, tls=tls, deadline=30) as client:
            begun = client.begin_once("order 1")
            self.assertEqual(client.get(begun.xid).state, "ACTIVE")


class Events(unittest.TestCase):
    def test_events_are_written_and_applied_in_the_callers_transaction(self):
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        folder = Path(temporary.name)
        (folder / "relay.toml").write_text('[database]\nkind = "sqlite"\npath = "shop.db"\n')
        subprocess.run([BINARY, "outbox", "init"], cwd=folder, check=True, stdout=subprocess.DEVNULL)
        database = sqlite3.connect(folder / "shop.db")
        self.addCleanup(database.close)
        outbox, inbox = verdict.Outbox(), verdict.Inbox("wallet")
        outbox.add(database, "trip.booked", key="trip 7", payload={"seat": "A2"})
        database.rollback()
        written = outbox.add(database, "trip.booked", key="trip 7", payload={"seat": "A3"}, version=3, headers={"a": "b"})
        database.commit()
        rows = database.execute("SELECT id, key, version, payload, headers FROM verdict_outbox").fetchall()
        self.assertEqual(rows, [(str(written), "trip 7", 3, b'{"seat": "A3"}', '{"a": "b"}')])

        headers = {"verdict-id": str(written), "verdict-topic": b"trip.booked", "verdict-key": "trip 7", "a": "b"}
        headers |= {"verdict-time": str(time.time_ns() // 1000), "verdict-source": str(uuid.uuid4()), "verdict-position": "1"}
        event = verdict.Event.read(headers, b"{}")
        self.assertEqual((event.topic, event.version, event.headers), ("trip.booked", None, {"a": "b"}))
        self.assertTrue(inbox.once(database, event))
        database.rollback()
        self.assertTrue(inbox.once(database, event), "the consumer died before its commit")
        database.commit()
        self.assertFalse(inbox.once(database, event))


if __name__ == "__main__":
    unittest.main()
