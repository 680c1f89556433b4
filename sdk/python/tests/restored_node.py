"""A scripted node of a cluster that was just restored."""

import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from error_details import trailers
from verdict._rpc import _api

FROZEN = trailers(code="INTERRUPTED", frozen=True)
INTERRUPTED = trailers(code="INTERRUPTED")


def time_of(xid):
    return int.from_bytes(xid[:6], "big")


class RestoredNode(grpc.GenericRpcHandler):
    """It commits whatever is not frozen. `errors` are the trailers of the next failures, which all have one text."""

    def __init__(self, test):
        self.frozen_before = int(time.time() * 1000) + 290_000
        self.header = f"{self.frozen_before},{self.frozen_before}"
        self.requests, self.errors, self.sends_headers_first = [], [], False
        self.dates_status, self.status_calls = False, 0
        server = grpc.server(ThreadPoolExecutor(2), [self])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        test.addCleanup(server.stop, None)

    def service(self, details):
        service, name = details.method.removeprefix("/verdict.v1.").split("/")
        others = {"ClusterStatus": self.status, "CheckDatabase": lambda *_: reply()}
        answer = self.answer if service == "Transactions" else others.get(name)
        if answer is None:
            return None
        _, request, reply = _api.method(service, name)
        return grpc.unary_unary_rpc_method_handler(answer, request.FromString, reply.SerializeToString)

    def status(self, _, context):
        self.status_calls += 1
        if self.dates_status:
            context.send_initial_metadata([("verdict-xid-date", self.header)])
        return _api.message("ClusterStatusResponse")(cluster=b"c" * 16)

    def answer(self, request, context):
        self.requests.append(request)
        metadata = [("verdict-xid-date", self.header)]
        is_frozen = time_of(request.xid) - getattr(request, "time_limit_ms", 0) < self.frozen_before
        fails = self.errors or (is_frozen and request.DESCRIPTOR.name != "GetRequest")
        if not fails or self.sends_headers_first:
            context.send_initial_metadata(metadata)
            metadata = []
        if fails:
            context.set_trailing_metadata(metadata + (self.errors.pop(0) if self.errors else FROZEN))
            context.abort(grpc.StatusCode.UNAVAILABLE, "FROZEN: restored")
        return _api.message("TransactionStatus")(xid=request.xid, state="ENDED", outcome="COMMITTED")
