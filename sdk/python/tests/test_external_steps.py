"""Steps whose effect is at a payment provider.

Usage: python test_external_steps.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import logging
import subprocess
import sys
import threading
import unittest
from dataclasses import replace

import payments
import verdict
from rig import BINARY
from rig.databases import MariaDb, Postgres, Sqlite
from rig.tiers import only_in_full
from rig.waits import wait_for
from verdict.testing import Node
from verdict.types import new_xid

logging.getLogger("verdict").setLevel(logging.CRITICAL)
INTENTION = 0x8000_0000


class Cases:
    @classmethod
    def setUpClass(cls):
        cls.database = cls.kind()
        cls.addClassCleanup(cls.database.stop)
        cls.node = cls.enterClassContext(Node({"payments": "stream", "approval": "signal"}, binary=BINARY))
        cls.client = cls.enterClassContext(cls.node.client())

    def setUp(self):
        self.provider = payments.Provider()
        self.addCleanup(self.provider.stop)
        self.payments = payments.Payments(self.provider.server_port)
        self.is_undoing = threading.Event()

    def open(self):
        step = verdict.ExternalStep(self.database.url, self.payments.charge, self.payments.refund)
        self.addCleanup(step.close)
        return step

    def serve(self):
        self.enterContext(verdict.Participants(self.client, {"payments": self.observe(self.open())})).attach()

    def observe(self, step):
        def before(method):
            def call(branch):
                if branch.fence or method.__name__ == "rollback":
                    self.is_undoing.set()
                return method(branch)

            return call

        step.rollback, step.commit_one_phase = before(step.rollback), before(step.commit_one_phase)
        return step

    def start(self, kind="step", *, approval="by anna", fault=None, **charge):
        """The charge is step 2, and its request contains the result of step 1."""
        self.provider.fault = fault
        saga = self.client.saga()
        saga.step("approval", None)
        getattr(saga, kind)("payments", {"cents": 850, **charge})
        handle = saga.start()
        if approval:
            handle.approve(approval)
            wait_for("the provider is called", lambda: self.provider.requests)
        return handle

    def cancel(self, handle):
        """The provider recovers once the undo or the fence has come."""
        cancel = threading.Thread(target=handle.cancel)
        cancel.start()
        self.assertTrue(self.is_undoing.wait(20))
        self.provider.fault = None
        cancel.join()
        return handle.wait(timeout=30)

    def assert_ended(self, status, outcome, book):
        self.assertEqual((status.state, status.decision.outcome, self.provider.book), ("ENDED", outcome, book))

    def test_a_charge_is_made_once_or_declined(self):
        self.serve()
        handle = self.start()
        self.assertEqual(handle.wait().results[2]["id"], f"{handle.xid}/2")
        declined = self.start(cents=1001).wait()
        self.assert_ended(declined, "ABORTED", [850])
        self.assertEqual(declined.decision.source_code, "DECLINED")

    def test_a_charge_whose_reply_is_lost_is_refunded(self):
        self.serve()
        handle = self.start(fault="lose")
        self.assert_ended(self.cancel(handle), "ABORTED", [850, -850])
        self.assertEqual(list(self.provider.answers), [f"{handle.xid}/2", f"{handle.xid}/2/undo"])

    def test_a_lost_refusal_is_not_refunded(self):
        self.serve()
        self.assert_ended(self.cancel(self.start(fault="lose", cents=1001)), "ABORTED", [])

    def test_a_charge_arrives_after_its_undo(self):
        self.serve()
        status = self.cancel(self.start(fault="delay"))
        self.provider.arrive.set()
        self.assertTrue(self.provider.has_arrived.wait(20))
        self.assert_ended(status, "ABORTED", [850, -850])

    def test_the_process_is_killed_between_the_intention_and_the_reply(self):
        arguments = [self.node.address, self.database.url, str(self.provider.server_port)]
        service = subprocess.Popen([sys.executable, payments.__file__, *arguments], stdin=subprocess.PIPE)
        self.enterContext(service)
        self.addCleanup(service.kill)
        self.open()
        count = f"SELECT count(*) FROM verdict_branch WHERE number = {INTENTION | 2}"
        before = self.database.value(count)
        handle = self.start(fault="delay")
        self.assertEqual(self.database.value(count), before + 1)
        # An open transaction would block this.
        self.database.sql("UPDATE verdict_stamp SET incarnation = incarnation")
        self.database.sql("UPDATE verdict_branch SET state = state")
        service.kill()
        service.wait()
        self.assertFalse(handle.cancel())
        self.provider.fault = None
        self.provider.arrive.set()
        self.assertTrue(self.provider.has_arrived.wait(20))
        self.serve()
        self.assert_ended(handle.wait(timeout=30), "ABORTED", [850, -850])

    def test_a_cancel_before_the_turn_of_the_step_calls_nothing(self):
        self.serve()
        handle = self.start(approval=None)
        handle.cancel()
        self.assert_ended(handle.wait(), "ABORTED", [])
        self.assertEqual(self.provider.requests, [])

    def test_a_fenced_pivot_replies_what_the_provider_says(self):
        self.serve()
        for cents, outcome in [(850, "COMMITTED"), (1001, "ABORTED")]:
            self.is_undoing.clear()
            self.provider.requests.clear()
            self.assert_ended(self.cancel(self.start("pivot", fault="lose", cents=cents)), outcome, [850])

    def test_a_retriable_step_is_repeated_until_it_is_done(self):
        self.serve()
        handle = self.start("retriable", fault="lose")
        wait_for("it is repeated", lambda: len(self.provider.requests) > 1)
        self.provider.fault = None
        self.assert_ended(handle.wait(), "COMMITTED", [850])

    def test_an_undo_repeats_the_call_with_long_earlier_results(self):
        self.serve()
        self.assert_ended(self.cancel(self.start(fault="lose", approval=b"\xff" * 65_535)), "ABORTED", [850, -850])

    def test_a_charge_with_too_long_a_result_is_refunded_unless_it_is_the_pivot(self):
        self.serve()
        status = self.start(note=65_535).wait()
        self.assert_ended(status, "ABORTED", [850, -850])
        self.assertEqual(status.decision.source_code, "RESULT_TOO_LONG")
        with self.assertLogs("verdict", "ERROR"):
            self.assert_ended(self.start("pivot", note=65_535).wait(), "COMMITTED", [850, -850, 850])

    def test_a_charge_whose_result_is_not_json_is_refunded_unless_it_is_the_pivot(self):
        charge = self.payments.charge
        self.payments.charge = lambda step: {**charge(step), "rate": float("nan")}
        self.serve()
        status = self.start().wait(timeout=30)
        self.assert_ended(status, "ABORTED", [850, -850])
        self.assertEqual(status.decision.source_code, "RESULT_NOT_JSON")
        with self.assertLogs("verdict", "ERROR"):
            self.assert_ended(self.start("pivot").wait(timeout=30), "COMMITTED", [850, -850, 850])


@only_in_full
class InSqlite(Cases, unittest.TestCase):
    kind = Sqlite


@only_in_full
class InMariaDb(Cases, unittest.TestCase):
    kind = MariaDb


@only_in_full
class WithAsyncioInPostgres(Cases, unittest.TestCase):
    kind = Postgres

    def serve(self):
        async def charge(step):
            return await asyncio.to_thread(self.payments.charge, step)

        async def refund(*arguments):
            await asyncio.to_thread(self.payments.refund, *arguments)

        async def serve():
            step = self.observe(verdict.AsyncExternalStep(self.database.url, charge, refund))
            async with self.node.async_client() as client:
                async with verdict.AsyncParticipants(client, {"payments": step}) as participants:
                    participants.attach()
                    await asyncio.to_thread(stopping.wait)
            await step.close()

        stopping, thread = threading.Event(), threading.Thread(target=asyncio.run, args=[serve()])
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(stopping.set)


@only_in_full
class LateRequests(unittest.TestCase):
    """Orders of requests that a cluster sends only after failures."""

    open = Cases.open

    def setUp(self):
        Cases.setUp(self)
        self.database = Sqlite()
        self.addCleanup(self.database.stop)
        self.step, stamp = self.open(), verdict.Stamp(b"c" * 16, 1, 1, 0)
        self.branch = verdict.Branch(new_xid(), 1, "payments", b'{"cents": 850}', stamp, is_step=True)

    def lose_reply(self):
        self.provider.fault = "lose"
        self.assertRaises(OSError, self.step.prepare, self.branch)
        self.provider.fault = None

    def test_a_call_after_an_undo_or_a_fence_never_runs(self):
        pivot = replace(self.branch, number=2)
        self.assertEqual(self.step.rollback(self.branch), verdict.Settled("DONE", "VERDICT_NO_RECORD"))
        self.assertRaises(verdict.Refusal, self.step.commit_one_phase, replace(pivot, fence=True))
        # As if the process had died between the two tombstones.
        self.database.sql("DELETE FROM verdict_branch WHERE number = 1")
        self.assertRaises(verdict.Refusal, self.step.prepare, self.branch)
        self.assertRaises(verdict.Refusal, self.step.commit_one_phase, pivot)
        self.assertRaisesRegex(verdict.Refusal, "saga", self.step.prepare, replace(pivot, number=3, is_step=False))
        self.assertEqual(self.provider.requests, [])

    def test_by_hand_calls_nothing(self):
        self.lose_reply()
        self.assertRaises(verdict.Refusal, self.step.commit_one_phase, replace(self.branch, fence=True, by_hand=True))
        self.assertRaises(verdict.Refusal, self.step.prepare, self.branch)
        self.step.rollback(self.branch)
        self.assertEqual(len(self.provider.requests), 1)

    def test_the_refusal_of_a_retriable_step_is_not_recorded(self):
        branch = replace(self.branch, payload=b'{"cents": 1001}', retriable=True)
        for _ in range(2):
            self.assertRaisesRegex(RuntimeError, "is repeated", self.step.commit_one_phase, branch)
        self.assertEqual(len(self.provider.requests), 2)

    def test_a_branch_table_does_not_list_an_intention_and_purges_it(self):
        self.lose_reply()
        later = replace(self.branch.stamp, horizon_ms=int.from_bytes(self.branch.xid.bytes[:6], "big") + 1)
        with contextlib.closing(verdict.BranchTable(self.database.url, *[lambda *_: None] * 3)) as table:
            self.assertEqual((table.recover(9), self.database.value("SELECT count(*) FROM verdict_branch")), ([], 1))
            table.rollback(replace(self.branch, number=2, stamp=later))
        self.assertEqual(self.database.value("SELECT count(*) FROM verdict_branch"), 0)
        self.assertRaisesRegex(verdict.Refusal, "older", self.step.prepare, self.branch)
        self.assertEqual(len(self.provider.requests), 1)


if __name__ == "__main__":
    unittest.main()
