"""Calls, streams and holds, against mock nodes that answer no probe in time."""

import asyncio
import contextlib
import subprocess
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import verdict
from error_details import trailers
from rig import BINARY
from rig.tiers import only_in_full
from rig.waits import wait_for
from verdict._rpc import _api
from verdict.types import new_xid

SLOW = 2.5


def stay_silent(_, context):
    while context.is_active():
        time.sleep(0.05)


def refuse(context, leader=""):
    context.set_trailing_metadata(trailers(code="NOT_LEADER", leader_address=leader))
    context.abort(grpc.StatusCode.UNAVAILABLE, "this is no leader")


def slowly(reply):
    return lambda *_: time.sleep(SLOW) or reply


@only_in_full
class SlowNodes(unittest.TestCase):
    def setUp(self):
        self.probes = []

    def start_node(self, service, name, answer, credentials=None):
        """`answer` returns the fields of the only reply."""
        _, request, reply = _api.method(service, name)

        def handle(requests, context):
            yield reply(**answer(next(requests), context) or {})

        handler = grpc.stream_stream_rpc_method_handler(handle, request.FromString, reply.SerializeToString)
        probe = grpc.unary_unary_rpc_method_handler(lambda *call: self.probes.append(call) or stay_silent(*call))
        handlers = [
            grpc.method_handlers_generic_handler(f"verdict.v1.{service}", {name: handler}),
            grpc.method_handlers_generic_handler("verdict.v1.Operator", {"ClusterStatus": probe}),
        ]
        server, address = grpc.server(ThreadPoolExecutor(64), handlers), "127.0.0.1:0"
        port = server.add_secure_port(address, credentials) if credentials else server.add_insecure_port(address)
        server.start()
        self.addCleanup(server.stop, None)
        return f"127.0.0.1:{port}"

    def connect(self, node, deadline=40, **options):
        return self.enterContext(verdict.Client([node], deadline=deadline, **options))

    def test_holds_pause_only_for_the_node_that_asks(self):
        few, many = [], []
        overloaded = self.start_node("Holds", "Hold", lambda hold, _: few.append(hold) or {"pause_ms": 4000})
        idle = self.start_node("Holds", "Hold", lambda hold, _: many.append(hold))
        order = self.enterContext(verdict.Client([overloaded, idle])).transaction()
        xid = order.xid
        wait_for("a pause", lambda: len(many) > len(few) + 5)
        few.clear()
        wait_for("its end", lambda: few)
        self.assertEqual(few[0].xids, [xid.bytes])

    def test_a_call_gets_through_while_newer_ones_are_interrupted(self):
        xid, pool = new_xid(), self.enterContext(ThreadPoolExecutor(2))
        node = self.start_node("Transactions", "Get", slowly({"xid": xid.bytes, "state": "ACTIVE"}))
        client = self.connect(node)

        async def get():
            async with verdict.AsyncClient([node], deadline=40) as other:
                return await other.get(xid)

        calls = [pool.submit(client.get, xid), pool.submit(asyncio.run, get())]
        # It stands for a steady flow of new calls.
        with client._calls.probes.watching(verdict._rpc._probes.Attempt(node, True, 0)):
            self.assertEqual([call.result().state for call in calls], ["ACTIVE", "ACTIVE"])

    def test_a_cluster_that_answers_nothing_gets_few_probes(self):
        tries = []
        nodes = [self.start_node("Transactions", "Get", lambda *call: tries.append(stay_silent(*call))) for _ in "abc"]
        with verdict.Client(nodes, deadline=15) as client, self.assertRaises(verdict.Unknown):
            client.get(new_xid())
        self.assertGreater(len(self.probes), 0)
        self.assertLessEqual(len(self.probes), 3 * len(tries))

    def test_a_watch_gets_through(self):
        node = self.start_node("Transactions", "Watch", slowly({"index": 7, "mark": {}}))
        with contextlib.closing(self.connect(node).watch()) as watch:
            self.assertEqual(next(watch), verdict.Mark(7))

    def test_a_timeout_does_not_hide_the_last_reply(self):
        answers = iter([lambda _, context: refuse(context)] * 3)
        node = self.start_node("Transactions", "Get", lambda *call: next(answers, stay_silent)(*call))
        with self.assertRaisesRegex(verdict.Unknown, "this is no leader"):
            self.connect(node, deadline=4).get(new_xid())

    def attach(self, at_leader, at_follower):
        leader = self.start_node("Branches", "Attach", at_leader)
        follower = self.start_node("Branches", "Attach", lambda _, context: at_follower() or refuse(context, leader))
        client = self.connect(follower)
        client._calls.router.suspect(leader, time.monotonic())
        self.enterContext(verdict.Participants(client, {})).attach()

    def test_a_participant_attaches_to_a_slow_cluster(self):
        with self.assertLogs("verdict") as logs:
            self.attach(slowly({"welcome": {"heartbeat_ms": 400}}), slowly(None))
            wait_for("it is attached", lambda: "attached to the cluster at" in str(logs.output), 40)

    def test_a_participant_tries_a_silent_leader_and_a_follower_in_turn(self):
        tries, redirects = [], []
        self.attach(lambda *call: tries.append(stay_silent(*call)), lambda: redirects.append(time.monotonic()))
        wait_for("the leader is tried", lambda: len(tries) >= 6, 40)
        # The full time for a welcome is 4 s by now.
        self.assertLess(min(redirects[-1] - redirects[-2], redirects[-2] - redirects[-3]), 3)

    def connect_with_tls(self, service, method, answer):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()), "shop")
        subprocess.check_output([BINARY, "init", "--cluster", "shop", "--nodes", "127.0.0.1:1", "--out", folder])
        ca, key, cert = [(folder / name).read_bytes() for name in ("ca.pem", "node-1/node.key", "node-1/node.pem")]
        node = self.start_node(service, method, answer, grpc.ssl_server_credentials([(key, cert)], ca, True))
        tls = verdict.Tls(*[str(folder / name) for name in ("ca.pem", "admin.pem", "admin.key")], "nodes.shop")
        return self.connect(node, tls=tls, token="abc")

    def test_holds_use_tls_and_the_token(self):
        holds = []

        def hold(request, context):
            holds.append((list(request.xids), dict(context.invocation_metadata()).get("authorization")))

        order = self.connect_with_tls("Holds", "Hold", hold).transaction()
        wait_for("a hold arrives", lambda: ([order.xid.bytes], "Bearer abc") in holds, 30)


if __name__ == "__main__":
    unittest.main()
