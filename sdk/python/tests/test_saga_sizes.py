"""Steps with the longest inputs and results.

Usage: python test_saga_sizes.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import json
import os
import unittest
from datetime import timedelta
from unittest import mock

import grpc
import verdict
from rig import BINARY
from rig.databases import MariaDb, Postgres, Sqlite
from rig.ports import free_ports
from rig.tiers import only_in_full
from verdict._core._values import encode
from verdict._participant import _stream
from verdict._rpc import _api
from verdict._rpc._calls import millis
from verdict.testing import Node
from verdict.types import new_xid

LONGEST = 65_535


class Together(verdict.AsyncResourceManager):
    """Replies to all steps at the same moment."""

    def __init__(self, count):
        self.missing, self.all_came = count, asyncio.Event()

    async def prepare(self, branch):
        self.missing -= 1
        if self.missing <= 0:
            self.all_came.set()
        await self.all_came.wait()
        return verdict.Done(branch.payload[::-1])

    async def commit(self, branch):
        pass

    rollback = commit

    async def recover(self, limit):
        return []


@only_in_full
class Values(unittest.TestCase):
    def test_a_long_text_is_not_escaped_and_a_short_one_keeps_its_bytes(self):
        self.assertEqual(encode("ক"), b'"\\u0995"')
        text = "ক" * 13_000 + "\ud800"
        self.assertEqual((len(encode(text)), json.loads(encode(text))), (39_008, text))

    def test_a_time_that_is_not_a_number_names_the_unit(self):
        for wrong in ("5d", timedelta(days=5)):
            with self.assertRaisesRegex(TypeError, "number of seconds"):
                millis(wrong)


@only_in_full
class Sizes(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.node = cls.enterClassContext(Node({"mirror": "stream"}, binary=BINARY))
        cls.client = cls.enterClassContext(cls.node.client())

    def test_each_store_keeps_the_longest_input_and_result(self):
        def mirror(_, step):
            return verdict.Done(step.payload[::-1] if step.payload else bytes(LONGEST + 1))

        def undo(_, step):
            undone.append((step.payload, step.raw_result))

        for kind in (Sqlite, Postgres, MariaDb):
            with self.subTest(kind.kind), contextlib.ExitStack() as stack:
                database, undone, data = kind(), [], os.urandom(LONGEST)
                stack.callback(database.stop)
                table = verdict.BranchTable(database.url, mirror, lambda *_: None, undo)
                stack.callback(table.close)
                stack.enter_context(verdict.Participants(self.client, {"mirror": table})).attach()
                saga = self.client.saga()
                saga.step("mirror", data)
                saga.step("mirror", b"")
                decision = saga.run().decision
                self.assertEqual(decision.source_code, "RESULT_TOO_LONG")
                self.assertIn("65536 bytes, at most 65535", decision.reason)
                self.assertEqual(undone, [(data, data[::-1])])

    def test_a_result_that_is_not_json_refuses_and_rolls_back(self):
        def pay(db, step):
            db.execute("UPDATE account SET balance = 0")
            return verdict.Done({"nan": [float("nan")], "set": {1}}[step.json()])

        self.addCleanup((database := Sqlite()).stop)
        self.addCleanup((table := verdict.BranchTable(database.url, pay, print, print)).close)
        self.enterContext(verdict.Participants(self.client, {"mirror": table})).attach()
        for kind, value in [("step", "nan"), ("step", "set"), ("pivot", "nan")]:
            getattr(saga := self.client.saga(), kind)("mirror", value)
            decision = saga.start().wait(timeout=30).decision
            self.assertEqual((decision.outcome, decision.source_code), ("ABORTED", "RESULT_NOT_JSON"))
        self.assertEqual(database.value("SELECT min(balance) FROM account"), 100)

    def test_longer_inputs_are_refused(self):
        saga, transaction = self.client.saga(), self.client.transaction()
        saga.step("mirror", bytes(LONGEST + 1))
        transaction.add("mirror", bytes(4097))
        self.assertRaisesRegex(verdict.Refused, "INVALID.*65,?535", saga.run)
        self.assertRaisesRegex(verdict.Refused, "INVALID", transaction.commit)

    def test_200_sagas_at_once(self):
        inputs, frames, next_frame = [os.urandom(LONGEST) for _ in range(200)], [], _stream._Frames.__next__

        def measure(stream):
            frame = next_frame(stream)
            frames.append(frame.ByteSize())
            return frame

        async def run_all():
            async with self.node.async_client() as client:
                async with verdict.AsyncParticipants(client, {"mirror": Together(len(inputs))}) as participants:
                    participants.attach()
                    sagas = [client.saga() for _ in inputs]
                    for saga, data in zip(sagas, inputs, strict=True):
                        saga.step("mirror", data)
                    return await asyncio.gather(*[saga.run() for saga in sagas])

        with mock.patch.object(_stream._Frames, "__next__", measure):
            statuses = asyncio.run(run_all())
        self.assertTrue(all(s.raw_results[1] == data[::-1] for s, data in zip(statuses, inputs, strict=True)))
        self.assertLess(max(frames), 2**20)

    def test_a_participant_accepts_a_message_of_4_mib(self):
        database, address = Sqlite(), f"127.0.0.1:{free_ports(1)[0]}"
        self.addCleanup(database.stop)
        table = verdict.BranchTable(database.url, lambda _, step: verdict.Done(len(step.results[1])), print, print)
        self.addCleanup(table.close)
        self.enterContext(verdict.Participants(self.client, {"mirror": table})).listen(address)
        path, request, reply = _api.method("Participant", "Prepare")
        size = 4 * 2**20 - 100
        step = {"results": [{"number": 1, "value": bytes(size)}]}
        branch = {"xid": new_xid().bytes, "number": 2}
        message = request(stamp={"cluster": bytes(16)}, branch=branch, resource="mirror", step=step)
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            prepare = channel.unary_unary(path, request.SerializeToString, reply.FromString)
            self.assertEqual(int(prepare(message, timeout=20).result), size)


if __name__ == "__main__":
    unittest.main()
