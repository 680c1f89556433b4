"""Sagas that wait for a signal or a timer, and their handles.

Usage: python test_waiting.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import tempfile
import time
import unittest
from unittest import mock

import verdict
from rig import BINARY
from rig.waits import wait_for
from verdict.testing import Node


class Waiting(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        resources = {"approval": "signal", "pause": "timer", "seats": "stream"}
        cls.node = cls.enterClassContext(Node(resources, binary=BINARY))
        cls.client = cls.enterClassContext(cls.node.client())

    def order(self, client, key, pause="100ms", keep_aborted=False, **options):
        saga = client.saga(key, time_limit=3 * 86_400, keep_aborted=keep_aborted)
        saga.step("approval", None, **options)
        saga.step("pause", pause)
        return saga

    def serve_seats(self, reserve, cancel=lambda *_: None):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        table = verdict.BranchTable(f"{folder}/seats.db", reserve, lambda *_: None, cancel)
        self.addCleanup(table.close)
        self.enterContext(verdict.Participants(self.client, {"seats": table})).attach()
        return table

    def test_another_caller_finds_the_saga_and_approves_it(self):
        saga = self.order(self.client, "approved")
        started = saga.start()
        found = self.client.find_saga("approved")
        self.assertEqual((found.xid, found.status().state, found.status().decision), (started.xid, "VOTING", None))
        with self.assertRaisesRegex(verdict.Unknown, "no outcome"):
            found.wait(timeout=0.05)
        self.client.find_saga(started.xid).approve({"by": "anna"})
        self.assertEqual(found.wait().results, {1: {"by": "anna"}})
        self.assertEqual([started.wait(), started.status()], [saga.run()] * 2)
        self.assertTrue(found.reject("too late").decision)
        self.assertTrue(found.cancel())
        with self.assertRaisesRegex(verdict.Refused, "UNKNOWN_TRANSACTION"):
            self.client.find_saga("unknown")

    def test_a_repeat_follows_the_first_saga_also_after_its_rejection(self):
        async def reject():
            async with self.node.async_client() as client:
                first, repeat = self.order(client, "rejected", "1d"), self.order(client, "rejected", "1d")
                started, repeated, found = await first.start(), await repeat.start(), await client.find_saga("rejected")
                self.assertEqual([repeated.xid, (await found.status()).xid], [started.xid] * 2)
                await found.approve(step=1)
                await found.reject("no visa", step=1)
                self.assertFalse(await found.cancel())
                self.assertEqual([step.resource for step in await found.details()], ["approval", "pause"])
                return await first.run(), await repeat.run(), await repeated.wait()

        first, *others = asyncio.run(reject())
        self.assertEqual((others, first.decision.source_code), ([first] * 2, "REJECTED"))
        self.assertIn("no visa", first.decision.reason)

    def test_the_decision_comes_before_the_end_and_the_details_show_both(self):
        failures = [OSError("the seats are locked")]

        def cancel(*_):
            for failure in failures:
                raise failure

        self.serve_seats(lambda *_: verdict.Done({"seat": 7}), cancel)
        self.enterContext(self.assertLogs("verdict", "WARNING"))
        saga = self.client.saga(time_limit=86_400)
        saga.step("seats", {"trip": 1})
        saga.step("approval", None)
        saga.retriable("seats", None)
        handle = saga.start()
        wait_for("the seat is held", lambda: handle.details()[0].done)
        self.assertFalse(handle.cancel("no trip"))
        for status in (handle.wait(until="DECISION"), handle.wait(timeout=0.05)):
            self.assertEqual((bool(status), status.state), (False, "DECIDED"))
        wait_for("the undo has failed", lambda: (undo := handle.details()[0].undo) and "locked" in undo.last_error)
        failures.clear()
        self.assertEqual(handle.wait().state, "ENDED")
        wait_for("the history has it", handle.details)
        seat, _, last = handle.details()
        self.assertEqual((seat.input, seat.result, seat.settlement), ({"trip": 1}, {"seat": 7}, "DONE"))
        self.assertTrue(0 < seat.run.started_ms <= seat.run.ended_ms <= seat.undo.ended_ms, seat)
        self.assertGreater(seat.undo.attempts, 1)
        self.assertEqual((seat.confirm, last.kind, last.run), (None, "RETRIABLE", None))

    def test_an_aborted_saga_keeps_its_key_on_request(self):
        for keeps in (False, True):
            first = self.order(self.client, f"kept {keeps}", keep_aborted=keeps).start()
            first.reject()
            first.wait()
            repeat = self.order(self.client, f"kept {keeps}", keep_aborted=keeps).start()
            self.assertEqual((repeat.xid == first.xid, repeat.status().state), (keeps, "ENDED" if keeps else "VOTING"))
        self.assertFalse(self.client.find_saga("kept True").wait())
        with self.assertRaisesRegex(verdict.Refused, "keep_aborted needs a key"):
            self.client.saga(keep_aborted=True)

    def test_a_step_of_a_long_saga_has_a_postdated_xid_and_does_not_inquire_early(self):
        pauses, call = [], self.client._calls.call

        def record(service, name, request, **options):
            reply = yield from call(service, name, request, **options)
            if name == "Inquire":
                pauses.append(reply.retry_after_ms)
            return reply

        self.enterContext(mock.patch.object(self.client._calls, "call", record))
        table = self.serve_seats(lambda *_: verdict.Done(confirm=True))
        sweeps = self.enterContext(mock.patch.object(table, "recover", wraps=table.recover))
        saga = self.client.saga(time_limit=3 * 86_400)
        saga.step("seats", None)
        saga.step("approval", None)
        handle = saga.start()
        self.assertGreater(int.from_bytes(handle.xid.bytes[:6], "big") / 1000, time.time() + 3 * 86_400)
        wait_for("it has inquired", lambda: pauses)
        self.assertGreater(pauses[0], 60_000)
        before = sweeps.call_count
        wait_for("three more sweeps", lambda: sweeps.call_count > before + 3)
        self.assertEqual(len(pauses), 1)
        handle.approve()
        self.assertTrue(handle.wait())
        self.assertEqual(table.recover(1), [])

    def test_a_step_gives_up(self):
        self.assertEqual(self.order(self.client, "late", give_up_after=0.2).run().decision.outcome, "ABORTED")


if __name__ == "__main__":
    unittest.main()
