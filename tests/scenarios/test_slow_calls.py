"""Slow calls and their repeats at the participants of each SDK, with default options.

Usage: python test_slow_calls.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import itertools
import os
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from leader import PATIENCE, Leader, request, stamped
from rig import BINARY
from rig.databases import Postgres
from rig.ports import free_ports
from rig.tiers import only_in_full
from rig.waits import wait_for
from verdict.testing import Node

DRIVERS = Path(__file__).with_name("drivers")
KINDS = ["prepare", "commit", "rollback", "commit_one_phase"]


@only_in_full
def setUpModule():
    Blocking.postgres = Postgres()
    unittest.addModuleCleanup(Blocking.postgres.stop)


class LateLeader(Leader):
    """Its handler of the first stream stalls until the participant has given up, and has attached again."""

    def __init__(self, *arguments):
        self.numbers, self.has_caught_up = itertools.count(), threading.Event()
        super().__init__(*arguments)

    def attach(self, frames, context):
        answers = super().attach(itertools.chain([next(frames)], frames), context)
        if next(self.numbers) == 0:
            wait_for("a second stream", lambda: self.credit, PATIENCE)
            next(answers, None)
            self.has_caught_up.set()
        yield from answers


class Blocking(unittest.TestCase):
    command = (sys.executable, DRIVERS / "slow_participant.py", "blocking")
    table_calls, threads_per_call = 16, 1

    def setUp(self):
        self.stack = contextlib.ExitStack()
        self.addCleanup(self.stack.close)
        # A session of the last test's killed participant may still run a statement, and deadlock with the DROP.
        self.postgres.sql(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity"
            " WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )
        self.postgres.sql("DROP TABLE IF EXISTS verdict_branch, verdict_stamp, verdict_horizon")
        (port,) = free_ports(1)
        self.address = f"127.0.0.1:{port}"

    def start(self, node, *apart):
        self.output = Path(self.stack.enter_context(tempfile.TemporaryDirectory())) / "output"
        command = [*self.command, node.address, self.address, self.postgres.url, *apart]
        with self.output.open("a") as output:
            self.process = self.stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output))
        self.stack.callback(self.process.kill)
        self.wait_for_runs("ready", 1)
        return node

    def lead(self):
        return self.start(Leader(self.stack, self.address))

    def runs(self, payload):
        return self.output.read_text().split().count(payload)

    def wait_for_runs(self, payload, count):
        wait_for(f"{count} runs of {payload}", lambda: self.runs(payload) >= count, PATIENCE)

    def release(self, replies):
        self.process.stdin.close()
        return [reply.result(PATIENCE) for reply in replies]

    def count_threads(self):
        return len(os.listdir(f"/proc/{self.process.pid}/task"))

    def count_lock_waits(self):
        return self.postgres.value("SELECT count(*) FROM pg_locks WHERE NOT granted")

    def test_repeats_join_after_a_cancel_a_broken_stream_and_a_new_leader(self):
        leader, slow = self.lead(), request("slow")
        first = [leader.call(kind, slow) for kind in KINDS[:2]] + [leader.ask(kind, slow) for kind in KINDS[2:]]
        self.wait_for_runs("slow", 4)
        threads = self.count_threads()
        for call in first[:2]:
            call.cancel()
        leader.break_stream()
        repeats = [send(kind, stamped(slow, term=6)) for kind in KINDS for send in [leader.ask, leader.call] * 25]
        leader.sync()
        self.assertEqual(leader.credit, leader.first_credit)
        self.assertLess(self.count_threads(), threads + 25)
        self.assertEqual((self.runs("slow"), any(reply.done() for reply in repeats)), (4, False))
        # The first field is 1: PREPARED, DONE or COMMITTED.
        self.assertEqual({reply.SerializeToString() for reply in self.release(repeats)}, {b"\x08\x01"})
        self.assertEqual(leader.credit, leader.first_credit)

    def test_a_stream_without_a_welcome_is_replaced(self):
        leader = self.start(LateLeader(self.stack, self.address))
        self.assertTrue(leader.has_caught_up.wait(PATIENCE))
        leader.sync()
        self.assertEqual(leader.credit, leader.first_credit)

    def test_stamps_and_flags_are_not_passed_by(self):
        leader, slow = self.lead(), request("slow")
        for term in (5, 6):
            leader.ask("prepare", stamped(slow, term=term))
        for stale in (slow, request("quick")):
            self.assertIn("leader", str(leader.ask("prepare", stale).exception(PATIENCE)))
        for flags in ({}, {"fence": True}, {"fence": True, "step": {"by_hand": True}}):
            leader.ask("commit_one_phase", slow | flags)
        self.wait_for_runs("slow", 4)
        for stamp in ({"cluster": b"d" * 16}, {"incarnation": 2}):
            leader.ask("prepare", stamped(slow, **stamp))
        self.wait_for_runs("slow", 6)
        self.assertIn("restored", leader.call("commit_one_phase", slow).exception(PATIENCE).details())

    def test_1000_hanging_steps_and_their_undos_leave_room(self):
        leader, steps = self.lead(), [request("slow") for _ in range(1000)]
        threads = self.count_threads()
        sends = (leader.call, leader.ask, leader.ask, leader.ask)
        replies = [send(kind, step) for send in sends for kind in ("prepare", "rollback") for step in steps]
        self.wait_for_runs("slow", 2000)
        for send in (leader.ask, leader.call):
            self.assertEqual(send("prepare", request("quick")).result(PATIENCE).vote, 1)
        leader.sync()
        self.assertEqual(self.runs("slow"), 2000)
        self.assertLess(self.count_threads(), threads + 2000 * self.threads_per_call + 50)
        self.release(replies)

    def test_a_full_table_answers_recover_and_starts_no_late_prepare(self):
        leader = self.lead()
        leader.ask("prepare", request("quick", "table")).result(PATIENCE)
        replies = []
        for count in range(1, self.table_calls + 1):
            step = request("slow", "table")
            replies += [leader.ask("prepare", step), leader.ask("rollback", step)]
            self.wait_for_runs("slow", count)
        waiting = request("waiting", "table")
        replies += [leader.ask("prepare", stamped(waiting, term=term)) for term in (5, 6)]
        late = leader.ask("prepare", stamped(request("late", "table"), term=6) | {"vote_timeout_ms": 50})
        leader.sync("table")
        time.sleep(0.05)
        self.assertEqual((self.count_lock_waits(), self.runs("waiting")), (0, 0))
        self.release(replies)
        self.assertIn("vote", str(late.exception(PATIENCE)))
        self.assertEqual([self.runs(name) for name in ("late", "waiting", "slow")], [0, 1, 2 * self.table_calls])

    def test_calls_and_repeats_are_bounded_and_recover_still_arrives(self):
        leader, slow = self.lead(), request("slow")
        first, oldest, *_, latest = [leader.ask("prepare", slow) for _ in range(70)]
        self.assertIn("still running", str(oldest.exception(PATIENCE)))
        *_, last, beyond = [leader.ask("prepare", request("slow", "table")) for _ in range(4000)]
        self.assertIn("4000 unfinished", str(beyond.exception(PATIENCE)))
        leader.sync()
        self.assertFalse(last.done())
        self.release([first, latest])

    def test_a_slow_step_and_other_work_commit_at_a_real_node(self):
        pool = self.stack.enter_context(ThreadPoolExecutor())
        resources = {"own": "stream", "table": "stream", "called": f"http://{self.address}"}
        node = self.start(self.stack.enter_context(Node(resources, binary=BINARY)), "called")
        client = self.stack.enter_context(node.client(deadline=PATIENCE))
        saga = client.saga()
        saga.step("table", b"slow")
        order = client.transaction(vote_timeout=PATIENCE)
        order.add("called", "slow-vote")
        running = [pool.submit(saga.run), pool.submit(order.commit)]
        for payload in ("slow", "slow-vote"):
            self.wait_for_runs(payload, 1)
        threads = self.count_threads()
        # A node sends the first repeat after 2 s.
        time.sleep(35)
        self.assertEqual((self.count_lock_waits(), self.runs("slow-vote")), (0, 1))
        self.assertLess(self.count_threads(), threads + 5)
        with client.atomic() as other:
            other.add("table", "quick")
        self.assertTrue(all(self.release(running)))
        self.assertEqual(self.runs("slow"), 1)


class Asyncio(Blocking):
    command = (sys.executable, DRIVERS / "slow_participant.py", "asyncio")
    threads_per_call = 0


class TypeScript(Blocking):
    command = ("node", DRIVERS / "slow_participant.mjs")
    table_calls, threads_per_call = 9, 0


if __name__ == "__main__":
    unittest.main()
