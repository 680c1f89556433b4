"""The clients: asyncio, sessions, the bearer token, and a cluster that is not there yet.

Usage: python test_clients.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import inspect
import os
import subprocess
import sys
import threading
import unittest
import uuid
from concurrent import futures
from unittest import mock

import grpc
import verdict
from error_details import trailers
from rig import ROOT
from rig.cluster import Cluster
from rig.ports import free_ports
from verdict._rpc import _api


class Clients(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(demo=True)
        cls.addClassCleanup(cls.cluster.stop)
        cls.client = verdict.Client(cls.cluster.addresses)
        cls.addClassCleanup(cls.client.close)

    def test_an_async_client_in_one_event_loop_after_the_other(self):
        program = """
import asyncio, os, signal, sys, verdict
client = verdict.AsyncClient(sys.argv[1:])
for _ in range(2):
    assert asyncio.run(client.transaction().commit())
is_parent = os.fork()
signal.alarm(60)
assert asyncio.run(client.transaction().commit())
assert not is_parent or os.wait()[1] == 0
"""
        subprocess.run([sys.executable, "-c", program, *self.cluster.addresses], check=True)

    def test_generated_code_is_found_beside_the_package(self):
        variables = os.environ | {"VERDICT_NODES": ",".join(self.cluster.addresses)}
        command = [sys.executable, ROOT / "examples/python/commit.py", "seats=bus 8, seat 1"]
        self.assertIn("COMMITTED", subprocess.check_output(command, env=variables, text=True))

    def test_the_async_client(self):
        async def book():
            async with verdict.AsyncClient(self.cluster.addresses) as client:
                async with client.transaction() as booking:
                    booking.add("seats", "bus 5, seat 1")
                    booking.add("wallet", "dora, 1.00")
                self.assertTrue(booking.decision)
                self.assertEqual((await client.get(booking.xid)).decision.outcome, "COMMITTED")
                with self.assertRaises(ZeroDivisionError):
                    async with client.transaction() as booking:
                        raise ZeroDivisionError("no seats left")
                self.assertEqual(booking.decision.reason, "no seats left")
                with self.assertRaises(verdict.Refused):
                    transaction = client.transaction()
                    transaction.add("no such resource", "")
                    await transaction.commit()
                first = await client.begin_once("order 5")
                with self.assertRaises(verdict.Existing):
                    await client.begin_once("order 5")
                await client.rollback(first.xid)
                # Many at once, over one connection.
                bookings = [client.transaction() for _ in range(50)]
                for seat, booking in enumerate(bookings, 10):
                    booking.add("seats", f"bus 5, seat {seat}")
                self.assertTrue(all(await asyncio.gather(*[booking.commit() for booking in bookings])))

        asyncio.run(book())

    def test_both_clients_have_the_same_methods(self):
        for blocking, waiting in [
            (verdict.Client, verdict.AsyncClient),
            (verdict.Session, verdict.AsyncSession),
            (verdict.Transaction, verdict.AsyncTransaction),
            (verdict.Saga, verdict.AsyncSaga),
            (verdict.Participants, verdict.AsyncParticipants),
            (verdict.BranchTable, verdict.AsyncBranchTable),
        ]:
            signatures = [
                {
                    name: list(inspect.signature(method).parameters)
                    for name, method in inspect.getmembers(kind, callable)
                    if name[0] != "_"
                }
                for kind in (blocking, waiting)
            ]
            self.assertEqual(*signatures)

    def test_only_the_latest_instance_of_a_session_commits(self):
        old = self.client.open_session("till 3")
        begun, late = old.begin_once("order 8"), old.transaction()
        self.assertTrue(old.transaction().commit())
        new = self.client.open_session("till 3")
        self.assertEqual(self.client.get(begun.xid).decision.code, "FENCED")
        for transaction in (late, old.transaction()):
            with self.assertRaises(verdict.Refused) as refused:
                transaction.commit()
            self.assertEqual(refused.exception.code, "FENCED")
        self.assertTrue(new.begin_once("order 8").commit())

        async def reopen():
            async with verdict.AsyncClient(self.cluster.addresses) as client:
                return await (await client.open_session("till 3")).transaction().commit()

        self.assertTrue(asyncio.run(reopen()))
        with self.assertRaises(verdict.Refused):
            new.transaction().commit()


class WithoutACluster(unittest.TestCase):
    def test_a_client_that_is_started_first_works_after_the_first_election(self):
        ports = free_ports(3)
        nodes = [f"127.0.0.1:{port}" for port in ports]
        with verdict.Client(nodes, deadline=60) as client, futures.ThreadPoolExecutor() as executor:
            commit = executor.submit(client.transaction().commit)
            with self.assertRaises(futures.TimeoutError):
                commit.result(timeout=1)
            self.enterContext(Cluster(ports=ports))
            self.assertTrue(commit.result(timeout=60))


class Token(unittest.TestCase):
    """Against a server that records the metadata, and replies always the same."""

    def setUp(self):
        self.seen, self.arrived = [], threading.Semaphore(0)

        def reply(make):
            def handle(_, context):
                self.seen.append(dict(context.invocation_metadata()).get("authorization"))
                self.arrived.release()
                return make(context)

            return handle

        server = grpc.server(futures.ThreadPoolExecutor(4))
        xid = uuid.uuid4().bytes
        status = _api.message("TransactionStatus")(xid=xid, state=6).SerializeToString()

        def refuse(context):
            context.set_trailing_metadata(trailers(code="FORBIDDEN"))
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "the token has expired")

        full = reply(lambda context: context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many transactions"))
        methods = {"Begin": full, "Get": reply(lambda _: status), "Rollback": reply(refuse)}
        for service, handlers in [
            ("Transactions", {name: grpc.unary_unary_rpc_method_handler(handle) for name, handle in methods.items()}),
            ("Branches", {"Attach": grpc.stream_stream_rpc_method_handler(reply(lambda _: iter(())))}),
        ]:
            server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(f"verdict.v1.{service}", handlers)])
        self.nodes = [f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"]
        server.start()
        self.addCleanup(server.stop, None)

    def test_it_is_sent_with_each_call(self):
        async def get():
            async with verdict.AsyncClient(self.nodes, token="three") as client:
                await client.get(uuid.uuid4())

        with verdict.Client(self.nodes) as client:
            client.get(uuid.uuid4())
        with mock.patch.dict(os.environ, VERDICT_TOKEN="one"), verdict.Client(self.nodes) as client:
            client.get(uuid.uuid4())
            client.get(uuid.uuid4())
        with verdict.Client(self.nodes, token="two") as client:
            client.get(uuid.uuid4())
            with self.assertRaises(verdict.Refused) as refused:
                client.rollback(uuid.uuid4())
            self.assertEqual(refused.exception.code, "FORBIDDEN")
        asyncio.run(get())
        bearers = [None, "Bearer one", "Bearer one", "Bearer two", "Bearer two", "Bearer three"]
        self.assertEqual(self.seen, bearers)

    def test_a_call_is_refused_if_the_cluster_has_no_room_until_the_deadline(self):
        with verdict.Client(self.nodes, deadline=0.2) as client, self.assertRaises(verdict.Refused) as refused:
            client.begin_once("order 9")
        self.assertEqual(refused.exception.code, "OVERLOADED")
        self.assertGreater(len(self.seen), 1)

    def test_it_is_sent_with_the_stream_of_a_participant(self):
        with verdict.Client(self.nodes, token="four") as client, verdict.Participants(client, {}) as participants:
            participants.attach()
            self.assertTrue(self.arrived.acquire(timeout=5))
        self.assertEqual(self.seen[0], "Bearer four")


if __name__ == "__main__":
    unittest.main()
