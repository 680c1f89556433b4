"""A caller's trace reaches participants and web steps, with OpenTelemetry at both ends and no collector at the nodes.

Usage: test_traces.py PATH_OF_THE_VERDICT_BINARY
"""

import json
import threading
import unittest
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import grpc
from opentelemetry import propagate
from opentelemetry.instrumentation.grpc import GrpcInstrumentorClient, server_interceptor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind
from plain import PATIENCE, commit, pb, saga, serve, services
from rig.cluster import Cluster
from rig.ports import free_ports
from rig.waits import wait_for

SPANS, PROVIDER = InMemorySpanExporter(), TracerProvider()
PROVIDER.add_span_processor(SimpleSpanProcessor(SPANS))
TRACER = PROVIDER.get_tracer("test")
PARENT = f"00-{'1a' * 16}-{'2b' * 8}-00"


class WebService(BaseHTTPRequestHandler):
    """It is also a participant with JSON."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.last[self.path] = (self.headers["traceparent"], self.headers["tracestate"])
        TRACER.start_span(self.path, propagate.extract(self.headers), SpanKind.SERVER).end()
        self.send_response(422 if self.path == "/refuse" else 200)
        self.end_headers()
        self.wfile.write(b'{"vote": "PREPARED"}' if self.path == "/prepare" else b'{"settlement": "DONE"}')

    def log_message(self, *_: object) -> None:
        pass


class WithHttp(Cluster):
    """The first node has an HTTP port."""

    def _config(self, number: int) -> Any:
        path = super()._config(number)
        if number == 1 and path.exists() and not hasattr(self, "http"):
            self.http = f"127.0.0.1:{free_ports(1)[0]}"
            path.write_text(f'http = "{self.http}"\n{path.read_text()}')
        return path


class Traces(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        enter, (port,) = cls.enterClassContext, free_ports(1)
        cls.participant = enter(serve(port, server_interceptor(PROVIDER)))
        cls.web = enter(ThreadingHTTPServer(("127.0.0.1", 0), WebService))
        cls.web.last = {}
        threading.Thread(target=cls.web.serve_forever).start()
        cls.addClassCleanup(cls.web.shutdown)
        host = f"127.0.0.1:{cls.web.server_port}"
        table = '[web.{0}]\naction = "http://{1}/{0}"\nundo = "http://{1}/undo"\n'
        resources = {"own": f"http://127.0.0.1:{port}", "json": f"http+json://{host}"}
        cls.cluster = enter(WithHttp(resources, config=table.format("act", host) + table.format("refuse", host)))
        cls.untraced = services.TransactionsStub(enter(grpc.insecure_channel(cls.cluster.addresses[0])))
        GrpcInstrumentorClient().instrument(tracer_provider=PROVIDER)
        cls.stubs = [services.TransactionsStub(enter(grpc.insecure_channel(it))) for it in cls.cluster.addresses]

    def expect_calls(self, root: Any, *names: str) -> None:
        """Waits for these spans of servers, each with its parent in the trace of `root`."""

        def served() -> set[str]:
            spans = [it for it in SPANS.get_finished_spans() if it.context.trace_id == root.context.trace_id]
            ids = {it.context.span_id for it in spans}
            return {it.name.split("/")[-1] for it in spans if it.kind == SpanKind.SERVER and it.parent.span_id in ids}

        wait_for(f"the trace has {names}", lambda: served() == set(names))

    def test_a_commit_at_each_node(self) -> None:
        for stub in self.stubs:
            # Other threads handle a large request.
            for payload in (b"1", b"1" * 4096):
                with TRACER.start_as_current_span("order") as root:
                    stub.Commit(commit(payload, "own", "json"))
                self.expect_calls(root, "Prepare", "Commit", "prepare", "commit")

    def test_the_steps_and_undos_of_a_saga_over_http(self) -> None:
        body = json.dumps({"steps": [{"resource": name, "payload": {}} for name in ("own", "act", "refuse")]})
        with TRACER.start_as_current_span("order") as root:
            propagate.inject(headers := {})
            request = urllib.request.Request(f"http://{self.cluster.http}/v1/sagas", body.encode(), headers)
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=PATIENCE).close()
        self.expect_calls(root, "Prepare", "act", "refuse", "undo", "Rollback")

    def test_each_commit_of_a_busy_sdk_keeps_its_trace_and_so_does_an_earlier_begin(self) -> None:
        early = commit(b"", "own")
        with TRACER.start_as_current_span("early") as first:
            self.stubs[0].Begin(pb.BeginRequest(xid=early.xid, timeout_ms=300_000))

        def order(_: int) -> Any:
            with TRACER.start_as_current_span("order") as root, client.atomic() as transaction:
                transaction.add("own", "")
            return root

        with self.cluster.client(deadline=PATIENCE) as client, ThreadPoolExecutor(8) as pool:
            roots = list(pool.map(order, range(100)))
        self.untraced.Commit(early)
        for root in [first, *roots]:
            self.expect_calls(root, "Prepare", "Commit")

    def test_only_valid_headers_are_passed_on(self) -> None:
        def passed(*parents: str) -> tuple[str | None, str | None]:
            headers = [("traceparent", it) for it in parents] + [("tracestate", f"a=1, long={'x' * 600},b=2")]
            status, call = self.untraced.RunSaga.with_call(saga(b"{}", "act"), metadata=headers)
            self.assertEqual(status.outcome, pb.COMMITTED)
            self.assertEqual("verdict-multiplexer" in dict(call.initial_metadata()), not self.web.last["/act"][0])
            return self.web.last["/act"]

        for parent in (PARENT, f"01{PARENT[2:]}-more"):
            self.assertEqual(passed(parent), (PARENT, "a=1,b=2"))
        invalid = [PARENT.upper(), PARENT[:-1], f"{PARENT}-more", f"ff{PARENT[2:]}", PARENT.replace("1a", "00")]
        for parents in [[], [f"{PARENT},{PARENT}"], *zip(invalid)]:
            self.assertEqual(passed(*parents), (None, None), parents)


if __name__ == "__main__":
    unittest.main()
