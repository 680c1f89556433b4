"""The size of the window, with a clock that only the test moves. tests/scenarios has the clients under overload."""

import asyncio
import unittest
from unittest import mock

from verdict import Refused
from verdict._rpc import _pacing
from verdict._rpc._calls import run_async


class Pacing(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        self.now, self.pacer = 0, _pacing.Pacer(is_async=True)
        self.enterContext(mock.patch.object(_pacing, "time", mock.Mock(monotonic=lambda: self.now)))

    def enter(self, patience=0):
        return run_async(self.pacer.enter(["seats"], patience))

    async def fill(self):
        turns = []
        try:
            while len(turns) < 1000:
                turns.append(await self.enter())
        except Refused:
            pass
        return turns

    async def test_the_window_opens_shrinks_grows_and_ends(self):
        self.assertEqual(len(turns := await self.fill()), 1000)
        for refusals, slots in [(1, 127), (500, 32)]:
            for _ in range(refusals):
                self.pacer.record_overload(turns[0])
            self.now += 0.25
            self.assertEqual(len(turns := await self.fill()), slots)

        cancelled, *waiting = [asyncio.create_task(self.enter(60)) for _ in range(17)]
        await asyncio.sleep(0)
        cancelled.cancel()
        self.pacer.leave(turns[0], has_succeeded=False)
        # One slot passes from each call to the next.
        for task in waiting:
            self.pacer.leave(await asyncio.wait_for(task, 60), has_succeeded=True)
        self.now += 0.25
        self.assertEqual(len(await self.fill()), 33)
        self.now += 10
        self.assertEqual(len(await self.fill()), 1000)


if __name__ == "__main__":
    # The argument is the path of the binary, which is not needed.
    unittest.main(argv=[__file__])
