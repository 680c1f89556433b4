"""The options of `ExternalStep`, and the references of web steps.

Usage: python test_step_options.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import logging
import time
import unittest
from dataclasses import replace
from unittest import mock

import payments
import verdict
from rig import BINARY
from rig.databases import Sqlite
from rig.waits import wait_for
from verdict.testing import Node
from verdict.types import new_xid

logging.getLogger("verdict").setLevel(logging.CRITICAL)
EXPIRED = "^VERDICT_PARK: .* has expired: resolve the step by hand, or raise"


def later(hours):
    return mock.patch("time.time", return_value=time.time() + hours * 3600)


class Base(unittest.TestCase):
    def setUp(self):
        self.database = Sqlite()
        self.addCleanup(self.database.stop)
        self.sent, self.error = [], OSError("lost")
        self.branch = verdict.Branch(new_xid(), 2, "payments", b"850", verdict.Stamp(b"c" * 16, 1, 1, 0), is_step=True)

    def send(self, what):
        self.sent.append(what)
        if self.error:
            raise self.error
        return "receipt"

    def open(self, **options):
        functions = {
            "call": lambda _: self.send("call"),
            "undo": lambda _step, _key, result: self.send(f"undo {result}"),
        }
        return self.make(functions | options)

    def make(self, arguments):
        return self.enterContext(contextlib.closing(verdict.ExternalStep(self.database.url, **arguments)))

    def fails(self, method, text="^lost$", **changes):
        self.assertRaisesRegex(Exception, text, method, replace(self.branch, **changes))


class Blocking(Base):
    def test_a_step_that_never_connected_is_not_called(self):
        step = self.open(connect=lambda _: self.send("connect"))
        self.fails(step.prepare)
        self.error = verdict.Refusal("not recorded")
        self.assertRaises(RuntimeError, step.prepare, self.branch)
        step.rollback(self.branch)
        self.assertRaises(verdict.Refusal, step.prepare, self.branch)
        self.assertEqual(self.sent, ["connect"] * 2)

    def test_connect_runs_only_before_the_intention(self):
        step = self.open(connect=lambda _: self.sent.append("connect"))
        for method in (step.prepare, step.prepare, step.rollback):
            self.fails(method)
        self.assertEqual(self.sent, ["connect", "call", "call", "call"])

    def test_without_an_undo_an_abort_bars_even_a_request_that_has_begun(self):
        def overtake(branch):
            self.fails(other.prepare)
            other.rollback(branch)

        other, step = self.open(undo=None), self.open(undo=None, connect=overtake)
        with self.assertLogs("verdict", "WARNING") as logs:
            self.assertRaises(verdict.Refusal, step.prepare, self.branch)
        self.assertIn("may have happened", logs.output[0])
        self.assertEqual(self.sent, ["call"])

    def test_without_an_undo_too_long_a_result_is_no_refusal(self):
        self.assertEqual(self.open(call=lambda _: bytes(70_000), undo=None).prepare(self.branch), verdict.Done())

    def test_a_safe_undo_needs_no_answer(self):
        step = self.open(safe_undo=True)
        self.fails(step.prepare)
        self.fails(step.rollback)
        self.error = None
        for method in (step.prepare, step.rollback, step.rollback):
            method(self.branch)
        self.assertEqual(self.sent, ["call", "undo None", "undo None"])

    def test_a_pivot_needs_its_answer(self):
        step = self.open(undo=None, safe_undo=True, connect=lambda _: self.send("connect"))
        self.fails(step.commit_one_phase)
        self.fails(step.commit_one_phase, fence=True)
        self.assertEqual(self.sent, ["call"] * 2)

    def test_an_expired_key_is_not_sent(self):
        for number, results in [(2, {}), (3, {1: bytes(65_535)})]:
            self.fails(self.open().prepare, number=number, results=results)
            with later(23.1):
                self.fails(self.open().prepare, EXPIRED, number=number, results=results)
                self.fails(self.open().rollback, EXPIRED, number=number)
                self.fails(self.open(key_lifetime=86_400).rollback, number=number)
        self.assertEqual(self.sent, ["call"] * 4)

    def test_the_key_of_an_undo_lives_from_its_first_attempt(self):
        self.open(call=lambda _: 7).prepare(self.branch)
        self.assertEqual(self.database.value("SELECT count(*) FROM verdict_branch"), 2)
        for hours, text in [(100, "^lost"), (122, "^lost"), (124, EXPIRED)]:
            with later(hours):
                self.fails(self.open().rollback, text)
        self.assertEqual(self.sent, ["undo 7"] * 2)

    def test_an_intention_without_a_time_counts_from_its_next_attempt(self):
        self.fails(self.open().prepare)
        self.database.sql("UPDATE verdict_branch SET result = x'3a00'")
        for hours, text in [(100, "^lost"), (124, EXPIRED)]:
            with later(hours):
                self.fails(self.open().prepare, text)

    def test_attempts_start_anew_after_parking(self):
        step = self.open(attempts=2, safe_undo=True)
        for method, how in [(step.prepare, "_UNTIL_ABORT")] * 2 + [(step.rollback, "")]:
            self.fails(method)
            self.fails(method, f"^VERDICT_PARK{how}: attempt 2 was the last: lost$")

    def test_do_not_retry(self):
        step, self.error = self.open(safe_undo=True, undo_earlier_when_parked=True), verdict.DoNotRetry("closed")
        self.fails(step.prepare, "^VERDICT_PARK_UNTIL_ABORT: closed$")
        self.fails(step.rollback, "^VERDICT_PARK_AND_UNDO_EARLIER: closed$")


class Awaited:
    def __init__(self, step):
        self.step = step

    def __getattr__(self, name):
        return lambda *arguments: asyncio.run(getattr(self.step, name)(*arguments))


class WithAsyncio(Blocking):
    def make(self, arguments):
        def in_thread(function):
            return lambda *values: asyncio.to_thread(function, *values)

        arguments = {name: in_thread(value) if callable(value) else value for name, value in arguments.items()}
        return self.enterContext(contextlib.closing(Awaited(verdict.AsyncExternalStep(self.database.url, **arguments))))


class WithANode(Base):
    def start(self, resources, config=""):
        return self.enterContext(self.enterContext(Node(resources, binary=BINARY, config=config)).client())

    def test_only_the_sdk_parks_a_step(self):
        client, self.error = self.start({"payments": "stream"}), OSError("VERDICT_PARK: quoted")
        self.enterContext(verdict.Participants(client, {"payments": self.open()})).attach()
        saga = client.saga()
        saga.step("payments", 850)
        handle = saga.start()
        wait_for("it is repeated", lambda: len(self.sent) > 2)
        self.error = verdict.DoNotRetry("closed")
        wait_for("it is parked", lambda: handle.details()[0].run.last_error.startswith("parked: closed"))

    def cancel_parked(self, **options):
        client, self.error = self.start({"payments": "stream"}), verdict.DoNotRetry("closed")
        self.enterContext(verdict.Participants(client, {"payments": self.open(**options)})).attach()
        saga = client.saga()
        saga.step("payments", 850)
        handle = saga.start()
        wait_for("it is parked", lambda: "parked: closed" in repr(handle.details()))
        self.sent, self.error = [], None
        handle.cancel("too late")
        return handle

    def test_an_abort_does_not_repeat_a_parked_step(self):
        handle = self.cancel_parked()
        wait_for("it stays parked", lambda: "parked: the undo needs" in repr(handle.details()))
        self.assertEqual(self.sent, [])

    def test_an_abort_sends_the_safe_undo_of_a_parked_step(self):
        self.cancel_parked(safe_undo=True)
        wait_for("it is undone", lambda: self.sent == ["undo None"])

    def test_a_step_without_an_undo_is_not_shown_as_undone(self):
        handle = self.cancel_parked(undo=None)
        self.assertFalse(handle.wait())
        wait_for("it is shown", lambda: "may have happened" in repr(handle.details()))
        self.assertEqual(self.sent, [])

    def test_references_fill_in_payloads(self):
        provider = payments.Provider()
        self.addCleanup(provider.stop)
        url = f"http://127.0.0.1:{provider.server_port}/"
        saga = self.start({}, f'[web.pay]\naction = "{url}"\nundo = "{url}"\n').saga()
        literal = {"cents": 1, "text": {"$result": "1/id"}}
        saga.step("pay", {"cents": 1})
        saga.step("pay", literal, references={})
        saga.pivot("pay", {"cents": 1}, references={"charge": "1/id"})
        saga.retriable("pay", {"cents": 1}, references={"charge": "3/id"})
        self.assertTrue(saga.run().decision)
        bodies = [answer[0] for answer in provider.answers.values()]
        self.assertEqual(bodies[1:], [literal, *({"cents": 1, "charge": f"{saga.xid}/{step}"} for step in (1, 3))])


if __name__ == "__main__":
    unittest.main()
