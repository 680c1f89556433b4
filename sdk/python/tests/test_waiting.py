"""Sagas that wait for a signal or a timer.

Usage: python test_waiting.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import unittest

import verdict
from servers import BINARY
from verdict.testing import Node


class Waiting(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.node = cls.enterClassContext(Node({"approval": "signal", "pause": "timer"}, binary=BINARY))
        cls.client = cls.enterClassContext(cls.node.client())

    def order(self, client, key, time="100ms", **options):
        saga = client.saga(key, time_limit=3 * 86_400)
        saga.step("approval", None, **options)
        saga.step("pause", time)
        return saga

    def test_another_caller_finds_the_saga_and_approves_it(self):
        saga = self.order(self.client, "approved")
        started = saga.start()
        found = self.client.find_saga("approved")
        self.assertEqual((found.xid, found.state, found.decision), (started.xid, "VOTING", None))
        self.client.approve(found.xid, {"by": "anna"})
        self.assertEqual(saga.run().results, {1: {"by": "anna"}})
        self.assertTrue(self.client.reject(found.xid, "too late").decision)
        with self.assertRaisesRegex(verdict.Refused, "UNKNOWN_TRANSACTION"):
            self.client.find_saga("unknown")

    def test_a_repeat_follows_the_first_saga_also_after_its_rejection(self):
        async def reject():
            async with self.node.async_client() as client:
                first, repeat = self.order(client, "rejected", "1d"), self.order(client, "rejected", "1d")
                xid = (await first.start()).xid
                self.assertEqual([(await repeat.start()).xid, (await client.find_saga("rejected")).xid], [xid, xid])
                await client.approve(xid, step=1)
                await client.reject(xid, "no visa", step=1)
                return await first.run(), await repeat.run()

        first, repeat = asyncio.run(reject())
        self.assertEqual((first, first.decision.source_code), (repeat, "REJECTED"))
        self.assertIn("no visa", first.decision.reason)

    def test_a_step_gives_up(self):
        self.assertEqual(self.order(self.client, "late", give_up_after=0.2).run().decision.outcome, "ABORTED")


if __name__ == "__main__":
    unittest.main()
