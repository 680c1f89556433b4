"""What an application sees of outcomes, results and its own mistakes.

Usage: python test_outcomes.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import datetime
import json
import logging
import os
import pickle
import re
import socket
import subprocess
import tempfile
import threading
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from unittest import mock

import verdict
from rig import BINARY, ROOT
from rig.tiers import new_random
from rig.waits import wait_for
from verdict._core._values import decode_result, describe, encode
from verdict._rpc import _api
from verdict._rpc._calls import run
from verdict.testing import Node
from verdict.types import new_xid


class Slow(verdict.ResourceManager):
    def __init__(self):
        self.may_end, self.calls = threading.Event(), []

    def prepare(self, branch):
        self.calls.append(branch.payload)
        if branch.payload == b"slow":
            self.may_end.wait()

    def commit(self, branch):
        pass

    rollback = commit

    def recover(self, limit):
        return []


class Outcomes(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.addClassCleanup((stack := contextlib.ExitStack()).close)
        names = ["seats", "wallet", "tickets"]
        cls.node = stack.enter_context(Node(dict.fromkeys([*names, "slow"], "stream"), binary=BINARY))
        cls.client = stack.enter_context(cls.node.client())
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        cls.done, cls.undone = [], []
        table = verdict.BranchTable(f"{folder}/db", cls.echo, lambda *_: None, lambda _, step: cls.undone.append(step))
        stack.callback(table.close)
        stack.enter_context(verdict.Participants(cls.client, dict.fromkeys(names, table))).attach()

    @classmethod
    def echo(cls, db, branch):
        cls.done.append(branch)
        if branch.payload == b"no":
            raise verdict.Refusal("sold out \udcff", "SOLD_OUT")
        if branch.payload == b"bug" and len(cls.done) == 1:
            raise RuntimeError("a bug \udcff\nforged \x1b[31m")
        return verdict.Done(branch.payload) if branch.is_step else None

    def setUp(self):
        self.done.clear()
        self.undone.clear()

    def run_saga(self, *payloads):
        saga = self.client.saga()
        for payload in payloads:
            saga.step("seats", payload)
        return saga.run()

    def test_steps_follow_each_other_and_an_undo_gets_its_result(self):
        status = self.run_saga({"charge": 7}, b"no", b"never")
        self.assertFalse(status)
        self.assertEqual((status.decision.code, status.decision.source_code), ("REFUSED", "SOLD_OUT"))
        self.assertEqual([step.results for step in self.done], [{}, {1: b'{"charge": 7}'}])
        self.assertEqual([(step.result, step.raw_result) for step in self.undone], [({"charge": 7}, b'{"charge": 7}')])

    def test_results_are_exact(self):
        raw = [b'{"id":9007199254740993}', b"TKT-4711", b"\xff\0", b"0.1", b"12345678901234567.89"]
        status = self.run_saga(*raw)
        self.assertTrue(status)
        self.assertEqual(status.raw_results, dict(enumerate(raw, 1)))
        values = [{"id": 9007199254740993}, b"TKT-4711", b"\xff\0", 0.1, Decimal("12345678901234567.89")]
        self.assertEqual(status.results, dict(enumerate(values, 1)))
        self.assertEqual(status, self.client.get(status.xid))
        self.assertFalse(self.client.get(status.xid).results_dropped)

    def test_the_waiting_caller_gets_long_results_and_a_later_one_learns_of_them(self):
        status = self.run_saga("x" * 300)
        self.assertEqual((status.results, status.results_dropped), ({1: "x" * 300}, False))
        later = self.client.get(status.xid)
        self.assertEqual((later.results, later.results_dropped), ({}, True))
        show = [BINARY, "tx", "show", str(status.xid), "--node", self.node.address, "-o", "json"]
        self.assertTrue(json.loads(subprocess.check_output(show))["results_dropped"])

    def test_a_slow_step_holds_up_nothing_else(self):
        slow, saga = Slow(), self.client.saga()
        saga.step("slow", b"slow")
        saga.step("slow", b"beside", after=[])
        with verdict.Participants(self.client, {"slow": slow}, threads=2) as served, ThreadPoolExecutor() as pool:
            served._submit = requests = mock.Mock(wraps=served._submit)
            served.attach()
            running = pool.submit(saga.run)
            try:
                wait_for("the other step runs", lambda: b"beside" in slow.calls)
                wait_for(
                    "it is repeated", lambda: sum('payload: "slow"' in str(call) for call in requests.mock_calls) > 2
                )
                with self.client.atomic() as other:
                    other.add("slow", "quick")
                self.assertEqual(slow.calls.count(b"slow"), 1)
            finally:
                slow.may_end.set()
            self.assertTrue(running.result())

    def test_an_inquiry_frees_an_outcome_that_waits_behind_the_calls_it_blocks(self):
        slow, xid = Slow(), new_xid()
        self.client.rollback(xid)
        held = {"xid": xid.bytes, "number": 1}
        inquiry = _api.message("InquireRequest")(branch=held)
        stamp = run(self.client._calls.call("Branches", "Inquire", inquiry)).stamp
        slow.recover, slow.rollback = lambda _: [(xid, 1)], lambda _: slow.may_end.set()
        with verdict.Participants(self.client, {"slow": slow}, threads=1) as served, contextlib.ExitStack() as stack:
            stack.callback(slow.may_end.set)
            fields = {"stamp": stamp, "resource": "slow", "payload": b"slow"}
            served._submit("prepare", _api.message("PrepareRequest")(branch={"xid": new_xid().bytes}, **fields))
            waiting, _ = served._submit("rollback", _api.message("SettleRequest")(branch=held, **fields))
            self.assertEqual(waiting.result(60).settlement, _api.value("Settlement", "DONE"))

    def test_a_reply_without_an_outcome_is_no_abort(self):
        status = _api.message("TransactionStatus")
        voting, expired = status(state="VOTING"), status(state="EXPIRED")
        committed = status(xid=new_xid().bytes, state="ENDED", outcome="COMMITTED")
        with self.node.client() as client, mock.patch.object(client._calls.channels, "send") as send:
            for call in (client.transaction().commit, client.transaction().rollback, client.saga().run):
                send.side_effect = [(reply, {}) for reply in (voting, committed, expired)]
                self.assertTrue(call())
                self.assertRaisesRegex(verdict.Refused, "EXPIRED", call)

    def test_a_rollback_without_an_answer_does_not_become_a_commit(self):
        with self.assertRaisesRegex(verdict.Aborted, "not wanted"), self.client.atomic() as order:
            order.add("seats", "yes")
            with mock.patch.object(self.client._calls, "call", side_effect=verdict.Unknown):
                self.assertRaises(verdict.Unknown, order.rollback, "not wanted")

    def test_a_bug_in_a_step_is_logged_with_its_traceback(self):
        with self.assertLogs("verdict", "WARNING") as logs:
            self.assertTrue(self.run_saga(b"bug"))
        self.assertIn("in echo", logs.output[0])
        self.assertNotRegex(logs.output[0], r"\x1b|\n\s*forged")
        with self.assertLogs("verdict") as logs:
            logging.getLogger("verdict").warning("failed: %s", "é\r\n\x9b\u2028")
        self.assertEqual(logs.output, [r"WARNING:verdict:failed: é\r\n\x9b\u2028"])

    def test_nan_is_refused_but_stays_readable_where_it_is_stored(self):
        for number in ("nan", "inf", "-inf"):
            self.assertRaisesRegex(ValueError, "NaN and infinity", self.run_saga, {"price": [float(number)]})
        self.assertEqual(self.run_saga(b"[NaN]").raw_results, {1: b"[NaN]"})

    def test_atomic_ends_normally_only_after_a_commit(self):
        for owner in (self.client, self.client.open_session("till")):
            with self.assertRaisesRegex(verdict.Aborted, "sold out") as aborted, owner.atomic() as order:
                order.add("seats", "no")
            copy = pickle.loads(pickle.dumps(aborted.exception))
            self.assertEqual((copy.xid, copy.decision.source_code), (order.xid, "SOLD_OUT"))
        with self.assertRaises(verdict.Aborted), self.client.atomic() as order:
            order.rollback()
        with self.client.atomic("order 1") as order:
            order.add("seats", "yes")
        with self.assertRaises(verdict.Existing), self.client.atomic("order 1"):
            self.fail("it runs once")

    def test_a_block_raises_an_abort_unless_it_has_ended_the_transaction_itself(self):
        def book(payload):
            with self.client.transaction() as order:
                order.add("seats", payload)
            return order

        async def book_async():
            async with self.node.async_client() as client, client.transaction() as order:
                order.add("seats", "no")

        self.assertTrue(book("yes").decision)
        self.assertRaises(verdict.Aborted, book, "no")
        self.assertRaises(verdict.Aborted, asyncio.run, book_async())
        with self.client.transaction() as order:
            order.add("seats", "no")
            self.assertFalse(order.commit())

    def test_no_text_of_an_error_prevents_the_rollback(self):
        class Unprintable(Exception):
            def __str__(self):
                raise KeyError

        for error in (ValueError("\udcff"), ValueError("🚌" * 5_000_000), Unprintable()):
            with self.assertRaises(type(error)) as raised, self.client.begin_once(str(new_xid())) as order:
                raise error
            self.assertIs(raised.exception, error)
            self.assertEqual(self.client.get(order.xid).decision.code, "ROLLBACK")

    def test_a_proxy_is_used_only_on_request(self):
        with socket.create_server(("127.0.0.1", 0)) as proxy:
            url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
            proxy.settimeout(30)
            with mock.patch.dict(os.environ, {"http_proxy": url, "https_proxy": url}, clear=True):
                with verdict.Client(self.node.address) as client:
                    self.assertTrue(client.transaction().commit())
                with verdict.Client([self.node.address], use_proxy=True, deadline=0.2) as client:
                    with self.assertRaises(verdict.Unknown):
                        client.get(new_xid())
                    with proxy.accept()[0] as accepted:
                        self.assertIn(f"CONNECT {self.node.address}".encode(), accepted.recv(999))

    def test_blocking_classes_refuse_coroutines(self):
        class Waiting(Slow):
            async def prepare(self, branch):
                pass

        for client, manager in [(self.client, Waiting()), (self.node.async_client(), Slow())]:
            with self.assertRaisesRegex(TypeError, "AsyncParticipants"):
                verdict.Participants(client, {"slow": manager})
        with self.assertRaisesRegex(TypeError, "AsyncBranchTable"):
            verdict.BranchTable(":memory:", Waiting.prepare, print, print)

    def test_the_first_examples_of_the_readme(self):
        first, *others = re.findall(r"```python\n(.*?)```", (ROOT / "sdk/python/README.md").read_text(), re.S)
        saga = next(source for source in others if "client.saga(" in source)
        printed = []
        with mock.patch.dict(os.environ, VERDICT_NODES=self.node.address):
            for source in (first, first.replace("alice, 30.00", "no"), saga):
                exec(source, {"print": printed.append, "client": self.client})
        self.assertRegex(str(printed), r"\['booked', 'not booked: .*sold out.*', 'booked'\]")


class Values(unittest.TestCase):
    def test_ids_times_and_decimals_are_written_as_values_and_as_keys(self):
        moment = datetime.datetime(2026, 1, 2, 3, 4, 5, 600, datetime.UTC)
        for value, text in [
            (uuid.UUID(int=10), "00000000-0000-0000-0000-00000000000a"),
            (moment, "2026-01-02T03:04:05.000600+00:00"),
            (moment.date(), "2026-01-02"),
            (moment.time(), "03:04:05.000600"),
        ]:
            self.assertEqual(encode([{value: (value,)}]).decode(), f'[{{"{text}": ["{text}"]}}]')
            self.assertRaisesRegex(ValueError, "same text", encode, {value: 1, text: 2})
        self.assertEqual(encode({Decimal("1.50"): Decimal("1.50"), 2: None}), b'{"1.50": 1.50, "2": null}')

    def test_nan_is_refused_in_each_place(self):
        for number in [kind(text) for kind in (float, Decimal) for text in ("nan", "inf", "-inf")]:
            for value in (number, {number: 1}, [{"a": (number,)}], {uuid.uuid4(): {number: 1}}, ["x" * 70_000, number]):
                self.assertRaisesRegex(ValueError, "NaN and infinity", encode, value)

    def test_no_number_is_rounded_and_no_bytes_raise(self):
        rng = new_random()
        for _ in range(2000):
            number = rng.random() * 10.0 ** rng.randint(-300, 300)
            self.assertEqual(repr(decode_result(json.dumps(number).encode())), repr(number))
            text = f"{rng.randrange(10**20)}.{rng.randrange(10**9)}1e{rng.randint(-400, 400)}"
            self.assertEqual(decode_result(text.encode()), Decimal(text))
            self.assertEqual(decode_result(encode([Decimal(text), text])), [Decimal(text), text])
            data = b"?" + rng.randbytes(8)
            self.assertEqual(decode_result(data), data)
            self.assertNotIn(b"\0", describe(data.decode(errors="surrogateescape")).encode())
        for data in (b"[" * 1024, b"1e" + b"9" * 30, b"1\0"):
            self.assertEqual(decode_result(data), data)


if __name__ == "__main__":
    unittest.main()
