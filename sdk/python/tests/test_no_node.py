"""The first error of a program whose cluster is not running.

Usage: python test_no_node.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import grpc
import pymysql
import verdict
from rig.cluster import Cluster
from rig.ports import free_ports
from verdict._rpc._calls import run, run_async, with_block


def add(order):
    order.add("seats", "7")
    yield from ()


def enlist(order):
    yield order.enlist_database("shop", pymysql.connect(defer_connect=True, ssl_disabled=True))


def saga(client, key, method):
    booking = client.saga(key)
    booking.step("seats", {})
    yield getattr(booking, method)()


PROGRAMS = {
    "commit": lambda client: with_block(client.atomic(), add),
    "key": lambda client: with_block(client.atomic("order 1"), add),
    "database": lambda client: with_block(client.atomic(), enlist),
    "saga": lambda client: saga(client, "", "run"),
    "saga with a key": lambda client: saga(client, "order 1", "run"),
    "start of a saga": lambda client: saga(client, "", "start"),
}


class NoNode(unittest.TestCase):
    def setUp(self):
        self.ports = free_ports(3)
        self.address = f"127.0.0.1:{self.ports[0]}"

    def test_nothing_has_begun_after_one_wait(self):
        text = rf"^cannot reach the cluster at {self.address}, so nothing has begun \(.*refused.*\)\. "
        text += "Start one with `verdict dev`, or set VERDICT_NODES$"

        def check(name, kind):
            client, start = kind([self.address], deadline=2), time.monotonic()
            with self.assertRaisesRegex(verdict.Unknown, text, msg=name):
                yield from with_block(client, PROGRAMS[name])
            self.assertTrue(1.5 < (took := time.monotonic() - start) < 3.7, (name, kind, took))

        async def check_all():
            await asyncio.gather(*[run_async(check(name, verdict.AsyncClient)) for name in PROGRAMS])

        with ThreadPoolExecutor(len(PROGRAMS)) as threads:
            blocking = threads.map(run, [check(name, verdict.Client) for name in PROGRAMS])
            asyncio.run(check_all())
            list(blocking)

    def assert_may_have_begun(self, call):
        with self.assertRaises(verdict.Unknown) as raised:
            call()
        self.assertNotIn("nothing has begun", str(raised.exception))

    def test_a_request_that_has_arrived_is_never_denied(self):
        def die(_request, _context):
            server.stop(0)
            return b""

        methods = {"Commit": grpc.unary_unary_rpc_method_handler(die)}
        service = grpc.method_handlers_generic_handler("verdict.v1.Transactions", methods)
        server = grpc.server(ThreadPoolExecutor(1), [service])
        server.add_insecure_port(self.address)
        server.start()
        with verdict.Client([self.address], deadline=0.5) as client:
            order = client.transaction(vote_timeout=0.1)
            for call in (order.commit, order.commit, order.rollback):
                self.assert_may_have_begun(call)

    def test_other_code_may_have_used_the_xid(self):
        with verdict.Client([self.address], deadline=0.2) as client:
            order = client.transaction(vote_timeout=0.1)
            self.assertTrue(order.xid)
            self.assert_may_have_begun(order.commit)

    def test_a_missing_service_ends_the_call_at_once(self) -> None:
        statuses: list[grpc.StatusCode] = []

        def fail(_: bytes, context: grpc.ServicerContext) -> None:
            context.abort(statuses.pop(0), "")

        methods = {"RunSaga": grpc.unary_unary_rpc_method_handler(fail)}
        service = grpc.method_handlers_generic_handler("verdict.v1.Transactions", methods)
        server = grpc.server(self.enterContext(ThreadPoolExecutor(1)), [service])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self.addCleanup(server.stop, None)
        client = self.enterContext(verdict.Client([f"127.0.0.1:{port}"]))
        # After an attempt without a reply, the saga may be running.
        for earlier, expected in (([], verdict.Refused), ([grpc.StatusCode.UNAVAILABLE], verdict.Unknown)):
            statuses[:] = [*earlier, grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.INTERNAL]
            self.assertRaisesRegex(expected, "older than 0.1.5, or a proxy", run, saga(client, "order 1", "start"))
            self.assertEqual(statuses, [grpc.StatusCode.INTERNAL])

    def test_a_cluster_that_starts_late(self):
        with (
            verdict.Client([self.address], deadline=0.4) as hasty,
            verdict.Client([self.address], deadline=60) as client,
        ):
            waiting = self.enterContext(ThreadPoolExecutor(1)).submit(client.transaction().commit)
            given_up = hasty.transaction()
            self.assertRaisesRegex(verdict.Unknown, "nothing has begun", given_up.commit)
            rolled_back = given_up.rollback("no node")
            with Cluster(ports=self.ports):
                self.assertTrue(waiting.result())
                self.assertFalse(given_up.commit())
                self.assertEqual(vars(rolled_back), vars(client.transaction().rollback("no node")))


if __name__ == "__main__":
    unittest.main()
