"""Participants against a real cluster: through a stream and at a port.

Usage: python test_participants.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from pathlib import Path

import grpc
import verdict
from rig import BINARY, ROOT
from rig.cluster import Cluster, start_with_tls
from rig.ports import free_ports
from rig.processes import stop
from rig.waits import wait_for
from verdict._rpc import _api
from verdict._rpc._calls import run

SCHEMA = "CREATE TABLE IF NOT EXISTS room (name TEXT PRIMARY KEY, branch TEXT, state TEXT)"


def reserve(db, branch):
    db.execute("INSERT INTO room VALUES (?, ?, 'held')", (branch.payload.decode(), str(branch)))
    return verdict.Done(branch.payload.decode()) if branch.is_step else None


def confirm(db, branch):
    db.execute("UPDATE room SET state = 'sold' WHERE branch = ?", (str(branch),))


def cancel(db, branch):
    db.execute("DELETE FROM room WHERE branch = ?", (str(branch),))


class Served(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.address = f"127.0.0.1:{free_ports(1)[0]}"
        cls.cluster = Cluster({"attached": "stream", "trips": "stream", "called": f"http://{cls.address}"}, demo=True)
        cls.addClassCleanup(cls.cluster.stop)
        cls.client = verdict.Client(cls.cluster.addresses)
        cls.addClassCleanup(cls.client.close)

    def serve(self, resource, folder=None):
        if folder is None:
            temporary = tempfile.TemporaryDirectory()
            self.addCleanup(temporary.cleanup)
            folder = temporary.name
        table = verdict.BranchTable(f"{folder}/rooms.db", reserve, confirm, cancel)
        with table._store.transaction() as db:
            db.execute(SCHEMA)
        participants = verdict.Participants(self.client, {resource: table})
        if resource == "called":
            participants.listen(self.address)
        else:
            participants.attach()
        return participants, table

    def rooms(self, table):
        with table._store.transaction() as db:
            return dict(db.execute("SELECT name, state FROM room ORDER BY name").fetchall())

    def book(self, resource, room, wallet="erik, 1.00"):
        booking = self.client.transaction()
        booking.add(resource, room)
        booking.add("wallet", wallet)
        return booking.commit()

    def test_a_participant_through_a_stream_and_at_a_port(self):
        for resource in ("attached", "called"):
            with self.subTest(resource):
                self.check_bookings(resource)

    def check_bookings(self, resource):
        participants, table = self.serve(resource)
        with participants:
            self.assertTrue(self.book(resource, "101"))
            refused = self.book(resource, "101")
            self.assertIn("UNIQUE constraint failed", refused.reason)
            self.assertFalse(self.book(resource, "102", "erik, 9999.00"))
            wait_for("all are settled", lambda: self.rooms(table) == {"101": "sold"})
            commits = [threading.Thread(target=self.book, args=(resource, f"2{n:02}")) for n in range(40)]
            for thread in commits:
                thread.start()
            for thread in commits:
                thread.join()
            wait_for("all are sold", lambda: list(self.rooms(table).values()) == ["sold"] * 41)

    def test_the_stream_follows_the_leader(self):
        participants, table = self.serve("attached")
        with participants:
            for room in range(3):
                self.assertTrue(self.book("attached", f"30{room}"))
                transfer = [BINARY, "cluster", "transfer-leader", "--node", self.cluster.addresses[0]]
                subprocess.run(transfer, check=True, stdout=subprocess.DEVNULL)
            wait_for("all are sold", lambda: self.rooms(table) == {f"30{room}": "sold" for room in range(3)})

    def test_steps_of_a_saga(self):
        participants, table = self.serve("attached")
        with participants:
            saga = self.client.saga()
            saga.step("attached", b"401")
            saga.pivot("attached", b"402")
            saga.retriable("attached", b"403")
            status = saga.run()
            self.assertTrue(status.decision)
            self.assertEqual(status.results, {1: "401", 2: "402"} | {n: r for n, r in status.results.items() if n == 3})
            self.assertEqual(list(self.rooms(table)), ["401", "402", "403"])
            saga = self.client.saga()
            saga.step("attached", b"404")
            saga.pivot("attached", b"401")
            self.assertFalse(saga.run().decision)
            self.assertNotIn("404", self.rooms(table), "undone")

    def test_a_branch_without_an_outcome_is_inquired_about(self):
        participants, table = self.serve("attached")
        with participants:
            # A late prepare of a transaction that was aborted long ago: no outcome is on its way.
            xid = self.client.transaction().xid
            self.client.rollback(xid)
            self.assertTrue(self.book("attached", "501"))
            stamp = table._table.seen
            table.prepare(verdict.Branch(xid, 1, "attached", b"502", stamp))
            self.assertEqual(self.rooms(table)["502"], "held")
            wait_for("it is rolled back", lambda: "502" not in self.rooms(table))

    def test_a_participant_that_was_down_gets_the_outcome(self):
        with tempfile.TemporaryDirectory() as folder:
            participants, table = self.serve("attached", folder)
            original = table.commit
            table.commit = lambda branch: time.sleep(0.1) or (_ for _ in ()).throw(OSError("the disk is away"))
            with participants:
                self.assertTrue(self.book("attached", "601"))
            self.assertEqual(self.rooms(table), {"601": "held"})
            del original
            participants, table = self.serve("attached", folder)
            with participants:
                wait_for("it is sold", lambda: self.rooms(table) == {"601": "sold"})

    def test_the_example(self):
        example = ROOT / "sdk/python/example/booking.py"
        source = example.read_text()
        command = [BINARY, *re.search(r"verdict (dev .*)", source)[1].split(), "--port", str(free_ports(9)[0])]
        dev = self.enterContext(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.addCleanup(stop, dev)
        environment = os.environ | {"VERDICT_NODES": dev.stdout.readline().strip().split("=")[1]}
        with tempfile.TemporaryDirectory() as folder:
            options = {"cwd": folder, "env": environment}
            for service in ("rooms", "purse"):
                self.addCleanup(stop, subprocess.Popen([sys.executable, example, service], **options))
            for arguments, expected in re.findall(r"booking.py (book .*?) +# (.*)", source):
                command = [sys.executable, example, *arguments.split()]
                done = subprocess.run(command, capture_output=True, text=True, **options)
                self.assertEqual((done.stdout.strip(), done.stderr), (expected, ""))


class Rooms(verdict.AsyncResourceManager):
    """Keeps the state of each branch in memory. The first requests are not answered."""

    def __init__(self):
        self.states, self.lock = {}, asyncio.Lock()
        self.errors = [OSError("the disk is away"), asyncio.CancelledError()]

    async def record(self, branch, state):
        async with self.lock:
            await asyncio.sleep(0.001)
            if self.errors:
                raise self.errors.pop()
            key = branch.xid, branch.number
            # A late prepare changes nothing.
            self.states[key] = self.states.get(key, state) if state == "PREPARED" else state
            return self.states[key]

    async def prepare(self, branch):
        if branch.payload == b"none" or await self.record(branch, "PREPARED") == "ROLLED_BACK":
            raise verdict.Refusal("there is no such room")

    async def commit(self, branch):
        await self.record(branch, "COMMITTED")

    async def rollback(self, branch):
        await self.record(branch, "ROLLED_BACK")

    async def recover(self, limit):
        return [key for key, state in self.states.items() if state == "PREPARED"][:limit]


class Asyncio(unittest.IsolatedAsyncioTestCase):
    @classmethod
    def setUpClass(cls):
        cls.address = f"127.0.0.1:{free_ports(1)[0]}"
        cls.cluster = Cluster({"attached": "stream", "called": f"http://{cls.address}"}, demo=True)
        cls.addClassCleanup(cls.cluster.stop)

    async def asyncSetUp(self):
        self.client = verdict.AsyncClient(self.cluster.addresses)
        self.addAsyncCleanup(self.client.close)

    async def book(self, resource, room):
        booking = self.client.transaction()
        booking.add(resource, room)
        booking.add("wallet", "erik, 1.00")
        return await booking.commit()

    async def wait_for(self, what, condition):
        await asyncio.to_thread(wait_for, what, condition)

    async def test_coroutines_through_a_stream_and_at_a_port(self):
        for resource in ("attached", "called"):
            with self.subTest(resource):
                rooms = Rooms()
                async with verdict.AsyncParticipants(self.client, {resource: rooms}) as participants:
                    participants.attach() if resource == "attached" else participants.listen(self.address)
                    self.assertTrue(await self.book(resource, "101"))
                    self.assertEqual(rooms.errors, [], "the cluster has repeated the requests")
                    self.assertIn("no such room", (await self.book(resource, "none")).reason)
                    bookings = [asyncio.ensure_future(self.book(resource, str(room))) for room in range(40)]
                    await asyncio.sleep(0.05)
                    await asyncio.to_thread(lambda: self.cluster.restart(self.cluster.leader()))
                    self.assertEqual([found.reason for found in await asyncio.gather(*bookings)], [""] * 40)
                    committed = lambda: list(rooms.states.values()).count("COMMITTED") == 41  # noqa: E731
                    await self.wait_for("all are committed", committed)

    async def test_a_branch_without_an_outcome_is_inquired_about(self):
        rooms, xid = Rooms(), self.client.transaction().xid
        await self.client.rollback(xid)
        rooms.states[xid, 1] = "PREPARED"
        async with verdict.AsyncParticipants(self.client, {"attached": rooms}):
            await self.wait_for("it is rolled back", lambda: rooms.states[xid, 1] == "ROLLED_BACK")

    async def test_a_blocking_branch_table(self):
        with tempfile.TemporaryDirectory() as folder:
            table = verdict.BranchTable(f"{folder}/rooms.db", reserve, confirm, cancel)
            with table._store.transaction() as db:
                db.execute(SCHEMA)
            async with verdict.AsyncParticipants(self.client, {"attached": table}) as participants:
                participants.attach()
                self.assertTrue(await self.book("attached", "101"))
                self.assertIn("UNIQUE constraint failed", (await self.book("attached", "101")).reason)
            table.close()


class WithTls(unittest.TestCase):
    def test_participants_show_their_certificates_and_accept_only_nodes(self):
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        folder = Path(temporary.name) / "shop"
        address = f"127.0.0.1:{free_ports(1)[0]}"
        nodes = start_with_tls(self, folder, f'[resources]\nattached = "stream"\ncalled = "https://{address}"\n')

        def connect(role, name, server_name="nodes.shop"):
            subprocess.check_output([BINARY, "certs", "create", role, name, "--folder", folder])
            files = [str(folder / file) for file in ("ca.pem", f"{name}.pem", f"{name}.key")]
            if role == "participant":
                # As an editor on Windows saves them.
                texts, files = [Path(file).read_text() for file in files], [f"{file}.bom" for file in files]
                # A file that was joined from two has a mark in the middle.
                texts[0] = f"{texts[1]}\ufeff{texts[0]}"
                for file, text in zip(files, texts):
                    Path(file).write_text(text, encoding="utf-8-sig")
                (utf16 := folder / "utf16.pem").write_text(texts[0], encoding="utf-16")
                self.assertRaisesRegex(OSError, "utf16.pem is not UTF-8", verdict.Tls(str(utf16), "", "", server_name).read)
            client = verdict.Client(nodes, tls=verdict.Tls(*files, server_name), deadline=30)
            self.addCleanup(client.close)
            return client

        client = connect("client", "shopper")
        for resource in ("attached", "called"):
            table = verdict.BranchTable(str(folder / f"{resource}.db"), reserve, confirm, cancel)
            with table._store.transaction() as db:
                db.execute(SCHEMA)
            participants = verdict.Participants(connect("participant", resource), {resource: table})
            self.addCleanup(participants.stop)
            participants.attach() if resource == "attached" else participants.listen(address)
        booking = client.transaction()
        booking.add("attached", "101")
        booking.add("called", "101")
        self.assertTrue(booking.commit())
        self.assertEqual(len(run(client._calls.cluster())), 16, "a client may read the name of its branches")
        stranger = connect("client", "stranger", "called.participants.shop")._calls.channels
        with self.assertRaises(grpc.RpcError) as refused:
            stranger.send(address, "Participant", "Recover", _api.message("RecoverRequest")(resource="called"), 5)
        self.assertEqual(refused.exception.code(), grpc.StatusCode.PERMISSION_DENIED)


if __name__ == "__main__":
    unittest.main()
