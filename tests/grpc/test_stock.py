"""Default servers and clients of grpcio, grpc-java, grpc-go and grpc-js.

Usage: test_stock.py PATH_OF_THE_VERDICT_BINARY

grpcio runs in this process. Each other program gets its port and a node. Its Prepare obeys the payloads "be denied",
"use gzip" and "be slow", for which it prints "slow". It sends each line of its input, a CommitRequest in hexadecimal,
with gzip, and prints "reply HEX" or "status NUMBER".
"""

import re
import subprocess
import tempfile
import threading
import time
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from plain import PATIENCE, commit, pb, saga, serve, services
from rig import BINARY, ROOT
from rig.ports import free_ports, is_listening
from rig.proxy import Proxy
from rig.waits import wait_for
from verdict.testing import Node

STOCK, JARS = ROOT / "tests/grpc/stock", ROOT / "target/servers/grpc/*"
PROGRAMS = {
    "java": ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", JARS, STOCK / "Stock.java"],
    "go": [ROOT / "target/go/stock"],
    "js": ["node", STOCK / "stock.mjs"],
}


class Libraries(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        enter = cls.enterClassContext
        cls.ports = dict(zip([*PROGRAMS, "python"], free_ports(4), strict=True))
        # A single node, because a new leader would repeat the calls.
        node = enter(Node({name: f"http://127.0.0.1:{port}" for name, port in cls.ports.items()}, binary=BINARY))
        cls.stub = services.TransactionsStub(enter(grpc.insecure_channel(node.address)))
        cls.folder, cls.processes = Path(enter(tempfile.TemporaryDirectory())), {}
        for name, program in PROGRAMS.items():
            command, output = [*program, str(cls.ports[name]), node.address], enter((cls.folder / name).open("w"))
            cls.processes[name] = enter(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, text=True))
            cls.addClassCleanup(cls.processes[name].kill)
        enter(serve(cls.ports["python"]))
        wait_for("all listen", lambda: all(is_listening(f"127.0.0.1:{it}") for it in cls.ports.values()), 2 * PATIENCE)
        # The first call of a JVM is slow.
        assert cls.stub.RunSaga(saga(b"", *cls.ports), PATIENCE).outcome == pb.COMMITTED

    def printed(self, name: str, pattern: str) -> list[str]:
        return re.findall(f"^{pattern}\n", (self.folder / name).read_text(), re.M)

    def test_a_slow_step_and_a_slow_prepare_arrive_once(self) -> None:
        calls = [self.stub.RunSaga.future(saga(b"be slow", *PROGRAMS))]
        calls.append(self.stub.Commit.future(commit(b"be slow", *PROGRAMS)))
        self.assertEqual({call.result(PATIENCE).outcome for call in calls}, {pb.COMMITTED})
        self.assertEqual({name: len(self.printed(name, "slow")) for name in PROGRAMS}, dict.fromkeys(PROGRAMS, 2))

    def test_participants_reply_with_gzip(self) -> None:
        status = self.stub.Commit(commit(b"use gzip", "python", "java", "go"))
        self.assertEqual(status.outcome, pb.COMMITTED, status.reason)

    def test_clients_call_with_gzip(self) -> None:
        for name, process in self.processes.items():
            with self.subTest(name):
                print(commit(bytes(200), name).SerializeToString().hex(), file=process.stdin, flush=True)
                ((kind, value),) = wait_for("a reply", lambda it=name: self.printed(it, r"(\w+) (\w+)"), PATIENCE)
                self.assertEqual(kind, "reply", value)
                self.assertEqual(pb.TransactionStatus.FromString(bytes.fromhex(value)).outcome, pb.COMMITTED)
        status = self.stub.Commit(commit(bytes(200), "python"), compression=grpc.Compression.Gzip)
        self.assertEqual(status.outcome, pb.COMMITTED)

    def test_a_reason_names_the_status(self) -> None:
        for call in [self.stub.Commit.future(commit(b"be denied", name, seconds=3)) for name in self.ports]:
            self.assertIn("answered Prepare with an error (PERMISSION_DENIED)", call.result(PATIENCE).reason.text)


class BehindHaproxy(unittest.TestCase):
    def test_error_pages_cause_no_copies_and_name_their_status(self) -> None:
        own, dead, *fronts = free_ports(4)
        participant = self.enterContext(serve(own))
        lines = ["defaults", "mode http", "retries 0", *(f"timeout {it} 90s" for it in ("connect", "client", "server"))]
        for front, port in zip(fronts, (own, dead), strict=True):
            lines += [f"listen {front}", f"bind 127.0.0.1:{front} proto h2", f"server one 127.0.0.1:{port} proto h2"]
            lines += ["http-request deny deny_status 404 unless { path_beg /verdict.v1.Participant/ }"]
        config = Path(self.enterContext(tempfile.TemporaryDirectory()), "config")
        config.write_text("\n".join(lines) + "\n")
        self.addCleanup(self.enterContext(subprocess.Popen(["haproxy", "-db", "-n", "100", "-f", config])).kill)
        wait_for("it listens", lambda: is_listening(f"127.0.0.1:{fronts[1]}"), PATIENCE)
        resources = {"own": f"http://127.0.0.1:{fronts[0]}", "dead": f"http://127.0.0.1:{fronts[1]}"}
        node = self.enterContext(Node(resources, binary=BINARY))
        stub = services.TransactionsStub(self.enterContext(grpc.insecure_channel(node.address)))
        slow = stub.RunSaga.future(saga(b"wait", "own"))
        wait_for("the step runs", lambda: participant.waiting, PATIENCE)
        reason = stub.Commit(commit(b"", "dead", seconds=3)).reason.text
        participant.released.set()
        self.assertEqual((slow.result(PATIENCE).outcome, len(participant.waiting)), (pb.COMMITTED, 1))
        self.assertIn("HTTP status 503", reason)


class Grpcio(unittest.TestCase):
    def setUp(self) -> None:
        (port,) = free_ports(1)
        self.participant, self.proxy = self.enterContext(serve(port)), Proxy(port)
        self.node = self.enterContext(Node({"own": f"http://127.0.0.1:{self.proxy.port}"}, binary=BINARY))
        self.stub = services.TransactionsStub(self.enterContext(grpc.insecure_channel(self.node.address)))

    def start_slow_steps(self, count: int) -> list[Any]:
        requests = [saga(b"wait", "own") for _ in range(count)]
        calls = [self.stub.RunSaga.future(request) for request in requests]
        wait_for("the steps run", lambda: {it.xid for it in requests} <= {*self.participant.waiting}, PATIENCE)
        return calls

    def finish(self, calls: list[Any]) -> None:
        self.participant.released.set()
        self.assertEqual({call.result(PATIENCE).outcome for call in calls}, {pb.COMMITTED})

    def test_slow_steps_take_one_thread_each_even_if_they_take_all(self) -> None:
        sent = []
        self.proxy.inspect = lambda piece: not sent.append(piece)
        calls = self.start_slow_steps(3)
        time.sleep(4.5)  # Three early copies would be due.
        self.assertEqual(self.stub.Commit(commit(b"", "own", seconds=10)).outcome, pb.COMMITTED)
        calls += self.start_slow_steps(7)
        time.sleep(4.5)  # Recover gets no thread now.
        self.assertEqual(b"".join(sent).count(b"\x04wait"), 10)
        self.finish(calls)

    def test_a_step_is_repeated_soon_after_its_connection_goes_silent(self) -> None:
        calls, cut = self.start_slow_steps(1), []

        def passes(_: bytes) -> bool:
            """Each connection has a thread. The first one that sends anything loses all from then on."""
            cut.append(threading.current_thread())
            return cut[-1] is not cut[0]

        time.sleep(1.2)  # The connection answers at first.
        self.assertEqual(len(self.participant.waiting), 1)
        self.proxy.inspect = passes
        wait_for("a copy arrives", lambda: len(self.participant.waiting) > 1, 10)
        self.finish(calls)

    def test_a_fence_does_not_wait_for_the_open_call(self) -> None:
        request = commit(b"wait", "own", seconds=2)
        request.delegate = 1
        # A late copy would follow after ten seconds.
        self.assertEqual(self.stub.Commit(request, 9).outcome, pb.ABORTED)

    def refusal(self, request: Any, **options: Any) -> tuple[str, str]:
        error = self.stub.Commit.future(request, **options).exception(PATIENCE)
        # The detail is the end of a google.rpc.Status, after its type, a tag and a length.
        detail = dict(error.trailing_metadata())["grpc-status-details-bin"].split(b"ErrorDetail")[1][2:]
        return error.code().name, pb.ErrorDetail.Code.Name(pb.ErrorDetail.FromString(detail).code)

    def test_limits_count_expanded_bytes(self) -> None:
        for request in (commit(bytes(5 << 20), "own"), commit(b"", *["own"] * 5000)):
            for compression in (None, grpc.Compression.Gzip):
                self.assertEqual(self.refusal(request, compression=compression), ("RESOURCE_EXHAUSTED", "INVALID"))
        reason = self.stub.Commit(commit(b"use gzip, large", "own", seconds=3)).reason.text
        self.assertRegex(reason, "sent a reply to Prepare that cannot be read: .*4194304 bytes")

    def test_unfinished_compressed_requests_have_limited_room(self) -> None:
        large = commit(bytes(4_000_000), "own")

        def unfinished() -> Iterator[Any]:
            yield large
            self.participant.released.wait()

        gzip = {"compression": grpc.Compression.Gzip}
        # grpcio ignores the compression of a single call of this kind.
        channel = self.enterContext(grpc.insecure_channel(self.node.address, **gzip))
        method = channel.stream_unary("/verdict.v1.Transactions/Commit", pb.CommitRequest.SerializeToString)
        calls = [method.future(unfinished()) for _ in range(68)]
        refused, *_ = wait_for("one is refused", lambda: [call for call in calls if call.done()], PATIENCE)
        self.assertIn("no room for more large requests", refused.details())
        self.assertEqual(self.stub.Commit(commit(bytes(200), "own"), **gzip).outcome, pb.COMMITTED)
        self.participant.released.set()
        wait_for("all end", lambda: all(call.done() for call in calls), PATIENCE)
        self.assertEqual(self.refusal(large, **gzip), ("INVALID_ARGUMENT", "INVALID"))

    def test_a_stream_of_another_service_may_use_gzip(self) -> None:
        with grpc.insecure_channel(self.node.address, compression=grpc.Compression.Gzip) as channel:
            self.assertIn("verdict.v1.Transactions", ProtoReflectionDescriptorDatabase(channel).get_services())

    def test_an_unknown_resource_has_the_codes_of_the_reference(self) -> None:
        self.assertEqual(self.refusal(commit(b"", "onw")), ("INVALID_ARGUMENT", "INVALID"))
        header = [("verdict-resources", "onw=database")]
        self.assertEqual(self.refusal(commit(b"", "onw"), metadata=header), ("NOT_FOUND", "UNKNOWN_RESOURCE"))

    def test_several_addresses_work_with_the_option_of_the_guide(self) -> None:
        (option,) = re.findall(r"set the option `(grpc\.\w+)`", (ROOT / "docs/any-language.md").read_text())
        target = f"ipv4:127.0.0.1:{free_ports(1)[0]},{self.node.address}"
        with grpc.insecure_channel(target, [(option, "verdict")]) as channel:
            self.assertEqual(services.TransactionsStub(channel).Commit(commit(b"", "own")).outcome, pb.COMMITTED)


if __name__ == "__main__":
    unittest.main()
