"""The gRPC server of a participant. A request that waits for its reply has no thread, except under a tracer."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import grpc

from .._core._loopback import is_local_address
from .._core._values import describe
from .._rpc import _api
from ._running import MAX_CALLS

_METHODS = {
    "Prepare": "prepare",
    "Commit": "commit",
    "Rollback": "rollback",
    "CommitOnePhase": "commit_one_phase",
    "Recover": "recover",
}
_OPTIONS = [
    # By default, gRPC cancels random requests of a burst of more than 1,000.
    ("grpc.server.max_pending_requests", 2 * MAX_CALLS),
    ("grpc.server.max_pending_requests_hard_limit", 3 * MAX_CALLS),
]
# They only receive and send messages.
_THREADS = 8


class Endpoint:
    def __init__(self, address: str, channels: Any, submit: Callable[[str, Any], tuple[Future[Any], bool]]):
        if channels.tls is None and not channels.insecure and not is_local_address(address):
            raise ValueError(
                f"without TLS, any program that reaches {address} could commit or cancel branches: "
                "give the client TLS, use `attach`, or pass insecure=True to the client"
            )
        self._tls, self._submit = channels.tls, submit
        is_traced = hasattr(grpc.server, "__wrapped__") or grpc.server.__module__ != "grpc"
        self._threads = ThreadPoolExecutor(2 * MAX_CALLS if is_traced else _THREADS, "verdict-endpoint")
        handlers = {name: self._handler(name, kind) for name, kind in _METHODS.items()}
        service = grpc.method_handlers_generic_handler("verdict.v1.Participant", handlers)
        self._server = grpc.server(self._threads, [service], options=_OPTIONS)
        credentials = channels.server_credentials()
        if credentials is None:
            self._server.add_insecure_port(address)
        else:
            self._server.add_secure_port(address, credentials)
        self._server.start()

    def stop(self) -> None:
        self._server.stop(grace=5).wait()
        self._threads.shutdown()

    def _handler(self, name: str, kind: str) -> Any:
        _, request, response = _api.method("Participant", name)

        def handle(message: Any, context: grpc.ServicerContext, send: Callable[[Any], None] | None = None) -> Any:
            names = context.auth_context().get("x509_subject_alternative_name", ())
            if self._tls is not None and self._tls.server_name.encode() not in names:
                context.abort(grpc.StatusCode.PERMISSION_DENIED, "only nodes of the cluster may call a participant")
            # A tracer's interceptor hides the handler's mark, so gRPC expects an iterator.
            if send is None:
                return _wait_for(self._submit(kind, message)[0], context)

            def send_later(reply: Future[Any]) -> None:
                # Sending blocks, and this may be the event loop. After `stop` the caller is gone.
                with contextlib.suppress(RuntimeError):
                    self._threads.submit(_send, reply, context, send)

            self._submit(kind, message)[0].add_done_callback(send_later)
            return None

        # gRPC lets only a streaming handler reply after it has returned. On the wire, a stream of one message is a
        # unary reply. A server of grpc.aio would add a second event loop, which grpc.aio does not support.
        handler: Any = handle
        handler.experimental_non_blocking = True
        return grpc.unary_stream_rpc_method_handler(handler, request.FromString, response.SerializeToString)


def _wait_for(reply: Future[Any], context: grpc.ServicerContext) -> Iterator[Any]:
    """The thread is free again as soon as the node gives the request up."""
    ended = threading.Event()
    reply.add_done_callback(lambda _: ended.set())
    context.add_callback(ended.set)
    if context.is_active():
        ended.wait()
    if reply.done():
        if error := reply.exception():
            context.abort(grpc.StatusCode.UNAVAILABLE, describe(error))
        yield reply.result()


def _send(reply: Future[Any], context: grpc.ServicerContext, send: Callable[[Any], None]) -> None:
    if error := reply.exception():
        context.set_code(grpc.StatusCode.UNAVAILABLE)
        context.set_details(describe(error))
    else:
        send(reply.result())
    send(None)
