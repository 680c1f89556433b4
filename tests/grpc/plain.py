"""A participant and calls with nothing but grpcio. The SDK only starts the nodes."""

import contextlib
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc

sys.path.append(str(Path(__file__).resolve().parents[2] / "examples/python"))
from verdict_api import new_xid, pb, services

__all__ = ["new_xid", "pb", "services"]

PATIENCE = 60


class Participant(services.ParticipantServicer):
    """The payload "wait" holds its thread until `released` is set."""

    def __init__(self) -> None:
        self.waiting: list[bytes] = []
        self.released = threading.Event()

    def Prepare(self, request: Any, context: grpc.ServicerContext) -> Any:
        if request.payload == b"be denied":
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "")
        if request.payload == b"wait":
            self.waiting.append(request.branch.xid)
            self.released.wait()
        if request.payload.startswith(b"use gzip"):
            context.set_compression(grpc.Compression.Gzip)
            # grpcio compresses only what becomes shorter.
            return pb.PrepareResponse(vote=pb.PREPARED, result=bytes(5 << 20 if b"large" in request.payload else 200))
        return pb.PrepareResponse(vote=pb.PREPARED)

    def Commit(self, request: Any, context: grpc.ServicerContext) -> Any:
        return pb.SettleResponse(settlement=pb.DONE)

    Rollback = Commit

    def CommitOnePhase(self, request: Any, context: grpc.ServicerContext) -> Any:
        if not request.fence:
            self.Prepare(request, context)
        return pb.OnePhaseResponse(conclusion="FENCED" if request.fence else "COMMITTED")

    def Recover(self, request: Any, context: grpc.ServicerContext) -> Any:
        return pb.RecoverResponse()


@contextlib.contextmanager
def serve(port: int, *interceptors: Any) -> Iterator[Participant]:
    participant, server = Participant(), grpc.server(ThreadPoolExecutor(10), interceptors=interceptors)
    services.add_ParticipantServicer_to_server(participant, server)
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    try:
        yield participant
    finally:
        participant.released.set()
        server.stop(None).wait()


def commit(payload: bytes, *resources: str, seconds: int = 30) -> Any:
    branches = [pb.Branch(number=number, resource=name, payload=payload) for number, name in enumerate(resources, 1)]
    return pb.CommitRequest(xid=new_xid(), branches=branches, vote_timeout_ms=seconds * 1000)


def saga(payload: bytes, *resources: str) -> Any:
    steps = [pb.SagaStep(number=number, resource=name, payload=payload) for number, name in enumerate(resources, 1)]
    return pb.RunSagaRequest(xid=new_xid(), steps=steps, reply_when=pb.END)
