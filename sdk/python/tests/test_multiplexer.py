"""A busy client's stream of calls, at real nodes.

Usage: python test_multiplexer.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import verdict
from rig.cluster import Cluster
from rig.tiers import only_in_full
from rig.waits import wait_for
from verdict._rpc._channels import Channels

EXITS_WHILE_BUSY = """
import sys, threading, verdict
client = verdict.Client(sys.argv[1:], deadline=60)
while not any(each.name == "verdict-calls" for each in threading.enumerate()):
    assert client.transaction().commit()
assert all(client.transaction().commit() for _ in range(5))
"""


@only_in_full
class Multiplexer(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster()
        cls.addClassCleanup(cls.cluster.stop)

    def setUp(self):
        self.client = self.cluster.client(deadline=60)
        self.addCleanup(self.client.close)
        patch = mock.patch.object(Channels, "stub", wraps=Channels.stub)
        self.singles = patch.start()
        self.addCleanup(patch.stop)

    def commit_many(self):
        """`begin_once` raises if it gets the reply to another call."""
        with ThreadPoolExecutor(8) as threads:
            self.assertTrue(all(threads.map(lambda _: self.client.begin_once(str(uuid.uuid4())).commit(), range(40))))

    def through_the_stream(self, work):
        def makes_no_single_call():
            self.commit_many()
            self.singles.reset_mock()
            work()
            return not self.singles.called

        wait_for("no call is made by itself", makes_no_single_call, 60)

    def test_replies_and_refusals_are_those_of_single_calls_and_an_idle_stream_ends(self):
        def refusal():
            (transaction := self.client.transaction()).add("missing", "")
            with self.assertRaisesRegex(verdict.Refused, "no resource missing") as raised:
                transaction.commit()
            return str(raised.exception)

        single = refusal()
        self.through_the_stream(self.commit_many)
        self.through_the_stream(lambda: self.assertEqual(refusal(), single))
        wait_for("its threads have ended", lambda: all(each.name != "verdict-calls" for each in threading.enumerate()))

    def test_calls_go_on_when_the_leader_is_frozen_or_killed(self):
        self.through_the_stream(self.commit_many)
        (frozen := self.cluster.processes[self.cluster.leader()]).send_signal(signal.SIGSTOP)
        try:
            self.through_the_stream(self.commit_many)
        finally:
            frozen.send_signal(signal.SIGCONT)
        leader = self.cluster.leader()
        self.through_the_stream(self.commit_many)
        (killer := threading.Timer(0.01, self.cluster.kill, [leader])).start()
        self.commit_many()
        killer.join()
        self.through_the_stream(self.commit_many)
        self.cluster.restart(leader)

    def test_asyncio(self):
        async def commit(client):
            return await (await client.begin_once(str(uuid.uuid4()))).commit()

        async def until_no_call_is_single():
            async with self.cluster.async_client(deadline=60) as client:
                await commit(client)
                while self.singles.called:
                    self.singles.reset_mock()
                    self.assertTrue(all(await asyncio.gather(*[commit(client) for _ in range(40)])))

        asyncio.run(asyncio.wait_for(until_no_call_is_single(), 60))

    def test_both_processes_work_after_a_fork(self):
        for _ in range(5):
            self.through_the_stream(self.commit_many)
            if (child := os.fork()) == 0:
                signal.alarm(90)
                try:
                    self.through_the_stream(self.commit_many)
                    os._exit(0)
                finally:
                    os._exit(1)
            self.commit_many()
            self.assertEqual(os.waitpid(child, 0)[1], 0)

    def test_a_program_ends_quietly_with_an_open_stream(self):
        command = [sys.executable, "-c", EXITS_WHILE_BUSY, *self.cluster.addresses]
        ended = subprocess.run(command, capture_output=True, timeout=90)
        self.assertEqual((ended.returncode, ended.stderr), (0, b""))


if __name__ == "__main__":
    unittest.main()
