"""Checks that a node's processor time and memory grow linearly with the bytes of a request: see benches/README.md.

Usage: request_costs.py BINARY [PATTERN]. PATTERN is a regular expression that selects routes.
"""

import contextlib
import functools
import http.client
import http.server
import itertools
import json
import re
import shlex
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import grpc
from request_shapes import CREDENTIAL, NEEDS_STATE, Grow, Route, routes
from verdict._rpc import _api
from verdict.testing import Node
from verdict.types import new_xid

MEMORY_CAP = 1 << 30
# Otherwise memory that an earlier request has freed hides the peak, and the first reservation fills the cap.
ALLOCATOR = "MIMALLOC_PURGE_DELAY=0 MIMALLOC_ARENA_RESERVE=64MiB MIMALLOC_ALLOW_THP=0"
TIMEOUT = 30
TOLERANCE = 3
NOISE = {"ms": 5, "mb": 2}


class Cost(NamedTuple):
    size: int
    ms: float
    mb: float
    reply: str


class Service(http.server.BaseHTTPRequestHandler):
    """A participant and web service that agrees to everything."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        body = b'{"vote": "PREPARED", "settlement": "DONE", "prepared": []}'
        self.wfile.write(b"HTTP/1.0 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))

    def log_message(self, *_: object) -> None:
        """The output is the table."""


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 1024

    def handle_error(self, *_: object) -> None:
        """Nodes end in the middle of their calls."""


class Target:
    """A node under the cap, which ends with `stack`."""

    def __init__(self, stack: contextlib.ExitStack, binary: str, service: str):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.http = f"127.0.0.1:{probe.getsockname()[1]}"
        # `Node` has no arguments for a cap or for top-level keys.
        capped = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "verdict"
        command = f"env {ALLOCATOR} VERDICT_HTTP={self.http} prlimit --data={MEMORY_CAP} {shlex.quote(binary)}"
        capped.write_text(f'#!/bin/sh\necho $$ > "$0.pid"\nexec {command} "$@"\n')
        capped.chmod(0o700)
        config = "".join(f'{kind} = "{kind}"\n' for kind in ("stream", "signal", "web", "xa"))
        config += f'[web.web]\naction = "http://{service}/"\nundo = "none"\nreferences = "payload"\n'
        self.node = stack.enter_context(Node({"shop": f"http+json://{service}"}, binary=capped, config=config))
        self.pid = int(capped.with_suffix(".pid").read_text())
        self.channel = stack.enter_context(
            grpc.insecure_channel(self.node.address, [("grpc.max_receive_message_length", -1)])
        )

    def call(self, name: str, request: bytes) -> str:
        path, _, reply = _api.method(*name.split("/"))
        send: grpc.StreamStreamMultiCallable[bytes, bytes] = self.channel.stream_stream(path)
        try:
            frames = list(send(iter([request]), timeout=TIMEOUT))
        except grpc.RpcError as error:
            return f"{error.code().name} {error.details()}"
        inner = (each for frame in frames for each in getattr(reply.FromString(frame), "replies", ()))
        return next((f"code {each.code} {each.message}" for each in inner if each.code), "OK")

    def fetch(self, request: bytes) -> str:
        with socket.create_connection(("127.0.0.1", int(self.http.split(":")[1])), TIMEOUT) as connection:
            # The node may refuse before it has read everything.
            with contextlib.suppress(ConnectionError):
                connection.sendall(request)
            with http.client.HTTPResponse(connection) as reply:
                try:
                    reply.begin()
                    body = b"" if "event-stream" in reply.getheader("content-type", "") else reply.read()
                except ConnectionError:
                    return "connection closed"
        if reply.status < 300:
            return "OK"
        return f"{reply.status} {json.loads(body)['detail'] if body.startswith(b'{') else body.decode()}"

    def processor_ms(self) -> float:
        # The id that clock_getcpuclockid(3) returns. /proc/PID/stat has the same time, but in steps of 10 ms.
        return time.clock_gettime(~self.pid << 3 | 2) * 1000

    def peak_mb(self) -> float:
        peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.pid}/status").read_text())
        if not peak:
            raise ProcessLookupError("the node has died")
        return int(peak[1]) / 1024

    def idle_ms(self) -> float:
        """The processor time once the work that follows a reply is done."""
        for _ in range(500):
            before = self.processor_ms()
            time.sleep(0.005)
            if self.processor_ms() - before < 0.5:
                break
        return self.processor_ms()

    def measure(self, route: Route, grow: Grow, scale: int) -> Cost:
        xid = new_xid()
        request = route.encode(grow(scale), xid)
        for name, fields in route.before:
            path, kind, status = _api.method(*name.split("/"))
            send = self.channel.unary_unary(path, kind.SerializeToString, status.FromString)
            for branch in send(kind(xid=xid.bytes, **fields), timeout=TIMEOUT).credentials:
                request = request.replace(CREDENTIAL, branch.credential)
        Path(f"/proc/{self.pid}/clear_refs").write_text("5")
        ms, mb = self.processor_ms(), self.peak_mb()
        reply = self.call(route.method, request) if route.method else self.fetch(request)
        return Cost(len(request), self.idle_ms() - ms, max(0, self.peak_mb() - mb), reply)


def scales(route: Route, field: str, grow: Grow) -> list[int]:
    """The costliest requests are just below a limit, so the sizes follow the limits."""
    size = len(route.encode(grow(2000), new_xid())) - len(route.encode(grow(1000), new_xid()))
    sizes = [60_000, 240_000, *([3_700_000] if route.method else [1_900_000]), 4_300_000]
    counts = [64, 256, 257, 4096] if field.endswith("[]") else []
    return sorted({1, 10, 100, *counts, *(total * 1000 // size for total in sizes)})


def excesses(costs: dict[int, Cost]) -> Iterator[tuple[int, str]]:
    """Compares what two requests add to the usual one, because its fixed cost would hide their growth."""
    usual, *grown = costs.items()
    for ((few, small), (many, large)), unit in itertools.product(itertools.combinations(grown, 2), NOISE):
        low, high = (getattr(cost, unit) - getattr(usual[1], unit) for cost in (small, large))
        if high > TOLERANCE * max(many / few, large.size / small.size) * max(low, NOISE[unit]):
            yield many, f"{low:.0f} {unit} for {small.size:,} bytes, but {high:.0f} {unit} for {large.size:,}"


def check(target: Target, route: Route) -> Iterator[str]:
    """Prints the rows of a route, and yields its faults."""
    usual = target.measure(route, lambda _: route.usual, 1)
    print(f"{route.name}: {usual.size} bytes, {usual.ms:.1f} ms, {usual.reply}")
    if usual.reply != "OK" and route.name not in NEEDS_STATE:
        yield f"the usual request is refused: {usual.reply}"
    for field, grow in route.fields.items():
        measure = functools.partial(target.measure, route, grow)
        costs = {scale: measure(scale) for scale in scales(route, field, grow)}
        # The node's periodic work may fall into one measurement.
        costs |= {scale: measure(scale) for scale in dict(excesses(costs))}
        yield from (f"{field}: {text}" for _, text in list(excesses(costs))[-1:])
        worst = max(costs.values(), key=lambda cost: cost.ms)
        times = "".join(f"{cost.ms:9.1f}" for cost in (costs[1], costs[10], costs[100], worst))
        refusals = [cost.reply for cost in costs.values() if cost.reply != "OK"]
        first = next((" ".join(text.split()) for text in refusals if text != usual.reply), "")
        first = re.sub(r"(.{1,3}?)\1{8,}", r"\1…", first)[:130]
        peak = max(cost.mb for cost in costs.values())
        print(f"  {field:46}{times}{worst.size:11,}{peak:9.1f}  {first}", flush=True)
        if any(len(text) > 4096 or text.startswith("DEADLINE_EXCEEDED") for text in refusals):
            yield f"{field}: no reply in time, or a refusal of more than 4 KiB"


def main(binary: str, pattern: str = "") -> int:
    server = Server(("127.0.0.1", 0), Service)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    service, faults = f"127.0.0.1:{server.server_port}", []
    print(f"{'':48} usual ms   10x ms  100x ms worst ms   at bytes  peak MB  first refusal")
    for route in (route for route in routes(service) if re.search(pattern, route.name)):
        with contextlib.ExitStack() as stack:
            target = Target(stack, binary, service)
            try:
                for fault in check(target, route):
                    faults.append(f"{route.name}: {fault}")
            except (OSError, grpc.RpcError) as error:
                faults.append(f"{route.name}: {error}\n{target.node.log()[-500:]}")
    print("\n".join(f"FAULT {fault}" for fault in faults) or "All costs grow linearly.")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) in (2, 3) else __doc__)
