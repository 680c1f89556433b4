"""The clients of each SDK at a scripted leader that is overloaded.

Usage: python test_overload.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import sys
import time
import unittest
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "sdk/python/tests"))
import grpc
from application import Application, outcome
from error_details import trailers
from rig.tiers import only_in_full
from rig.waits import LIMIT, wait_for
from verdict._rpc import _api

# A call waits for its turn for a quarter of this, in seconds.
DEADLINE = 2
MIN_SLOTS, SLOT_SECONDS = 32, 0.25


class Leader:
    """Commits everything, except that it replies with an error to the xids in `errors`."""

    def __init__(self, stack):
        self.errors, self.seen, self.retry_after_ms = {}, Counter(), 1000
        methods = {name: self._handler(name) for name in ("Begin", "Commit", "RunSaga")}
        service = grpc.method_handlers_generic_handler("verdict.v1.Transactions", methods)
        server = grpc.server(ThreadPoolExecutor(2), [service], options=[("grpc.http2.max_ping_strikes", 0)])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        stack.callback(server.stop, None)

    def _handler(self, name):
        _, request, reply = _api.method("Transactions", name)

        def answer(asked, context):
            self.seen[xid := str(uuid.UUID(bytes=asked.xid))] += 1
            if code := self.errors.get(xid):
                context.set_trailing_metadata(trailers(code=code, retry_after_ms=self.retry_after_ms))
                is_full = code == "OVERLOADED"
                context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED if is_full else grpc.StatusCode.UNAVAILABLE, code)
            return reply(xid=asked.xid, outcome=None if name == "Begin" else "COMMITTED")

        return grpc.unary_unary_rpc_method_handler(answer, request.FromString, reply.SerializeToString)


@only_in_full
class Blocking(unittest.TestCase):
    sdk = "blocking"

    def test_new_work_is_paced_and_work_that_has_begun_is_always_sent(self):
        stack = self.enterContext(contextlib.ExitStack())
        leader = Leader(stack)
        application = Application(stack, self.sdk, leader.address, deadline=DEADLINE)

        def commit(xids):
            return {xid: application.send("commit", xid=xid) for xid in xids}

        def make(count, resource, *kinds, **options):
            return [application.make(resource, kind=kind, **options) for _ in range(count) for kind in kinds]

        unknown = make(5, "seats", "new", "saga", seconds=0.001)
        leader.errors = dict.fromkeys(unknown, "INTERRUPTED")
        self.assertEqual({outcome(reply) for reply in commit(unknown).values()}, {"UNKNOWN"})
        unpaced = unknown + make(5, "seats", "begun", "calling") + make(5, "wallet", "new")
        # These must not give up while the leader refuses them, which lasts through two waits and the replies below.
        first = make(100, "seats", "new", seconds=3 * LIMIT)
        crowd = make(400, "seats", "new", "saga", seconds=3 * LIMIT)
        leader.errors = dict.fromkeys(first + crowd, "OVERLOADED")
        leader.seen.clear()
        # On a busy machine, threads start more slowly than the window admits calls.
        application.ask("start_threads", count=1000)

        # These refusals shrink the window to its minimum.
        replies = commit(first)
        wait_for("the first calls are repeated", lambda: all(leader.seen[xid] > 1 for xid in first), LIMIT)
        started = time.monotonic()
        replies |= commit(crowd[:600] + unpaced + crowd[600:])
        wait_for(
            "each call is sent or refused", lambda: all(leader.seen[x] or replies[x].done() for x in replies), LIMIT
        )
        sent = [xid for xid in crowd if leader.seen[xid]]
        self.assertLessEqual(len(sent), MIN_SLOTS * (1 + (time.monotonic() - started) / SLOT_SECONDS))
        self.assertEqual({outcome(replies[xid]) for xid in unpaced if xid not in unknown}, {"COMMITTED"})
        # The leader refuses none of the repeats, but their short deadline can pass in its queue.
        self.assertLessEqual({outcome(replies[xid]) for xid in unknown}, {"COMMITTED", "UNKNOWN"})

        leader.errors = {}
        self.assertEqual({outcome(replies[xid]) for xid in first + sent}, {"COMMITTED"})
        refused = [xid for xid in crowd if not leader.seen[xid]]
        self.assertEqual({outcome(replies[xid]) for xid in refused}, {"OVERLOADED"})
        self.assertIn("was not sent", replies[refused[0]].result()["text"])
        self.assertEqual(outcome(application.send("commit", xid=refused[0])), "COMMITTED")

    def test_a_refused_call_is_not_repeated_just_before_its_deadline(self):
        stack = self.enterContext(contextlib.ExitStack())
        leader = Leader(stack)
        application = Application(stack, self.sdk, leader.address, deadline=60)
        # A commit has 10 s more for its votes. Each pause would end within the last 3 s, or after them.
        leader.retry_after_ms = 67_100
        started = time.monotonic()
        for _ in range(50):
            xid = application.make("seats", kind="begun")
            leader.errors[xid] = "OVERLOADED"
            self.assertIn(outcome(application.send("commit", xid=xid)), ("OVERLOADED", "UNKNOWN"))
        self.assertLess(time.monotonic() - started, 67)


class Asyncio(Blocking):
    sdk = "asyncio"


class TypeScript(Blocking):
    sdk = "typescript"


if __name__ == "__main__":
    unittest.main()
