"""The interceptor for the channels of grpc and grpc.aio."""

from __future__ import annotations

import copy
from typing import Any

import grpc
import grpc.aio

from .._core._context import BRANCH, CALLER, VOTES, XID, TransactionContext
from .._core._values import as_text
from .._rpc._calls import Steps, run, run_async
from .._rpc._dating import is_unsent
from .._transaction._callees import OutgoingCall
from .._transaction._scope import Call, current_scope
from ._statuses import counts_in_grpc


class GrpcInterceptor(
    grpc.UnaryUnaryClientInterceptor,
    grpc.UnaryStreamClientInterceptor,
    grpc.StreamUnaryClientInterceptor,
    grpc.StreamStreamClientInterceptor,
    grpc.aio.UnaryUnaryClientInterceptor,
):
    """Makes the unary calls of a gRPC channel within the current transaction, as `intercept` does for HTTP.

    `grpc.intercept_channel(channel, GrpcInterceptor())`, or `interceptors=[GrpcInterceptor()]` for `grpc.aio`.

    A call outside of a transaction raises `NoTransaction`, unless `optional` is set. With a `context`, all calls have
    this one, as if it were passed by hand: use such a channel for one call.
    """

    def __init__(self, context: TransactionContext | None = None, *, optional: bool = False):
        self._context, self._optional = context, optional

    def intercept_unary_unary(self, continuation: Any, client_call_details: Any, request: Any) -> Any:
        """Called by gRPC."""
        is_async = isinstance(client_call_details, grpc.aio.ClientCallDetails)
        return (run_async if is_async else run)(self._send(continuation, client_call_details, request, is_async))

    def intercept_unary_stream(self, continuation: Any, client_call_details: Any, request: Any) -> Any:
        """Called by gRPC, for the streams of a blocking channel."""
        scope = current_scope.get()
        if scope is not None and XID not in dict(client_call_details.metadata or ()):
            raise scope.refuse(f"the stream {client_call_details.method} cannot join a transaction: use a unary call")
        return continuation(client_call_details, request)

    def intercept_stream_unary(self, continuation: Any, client_call_details: Any, request_iterator: Any) -> Any:
        """Called by gRPC."""
        return self.intercept_unary_stream(continuation, client_call_details, request_iterator)

    intercept_stream_stream = intercept_stream_unary

    def _send(self, continuation: Any, details: Any, request: Any, is_async: bool) -> Steps[Any]:
        def send(pairs: list[tuple[str, Any]]) -> Any:
            return continuation(details._replace(metadata=grpc.aio.Metadata(*pairs) if is_async else pairs), request)

        metadata = [(name, value) for name, value in details.metadata or ()]
        # Metadata with `verdict-caller` is copied from an incoming call. Nobody would read the votes for it.
        if XID in dict(metadata) and CALLER not in dict(metadata):
            return (yield send(metadata))
        if self._context:
            return (yield send([*metadata, *self._context.metadata()]))
        method = as_text(details.method)
        described = Call(method, (method, request))
        call = yield from OutgoingCall.begin(described, is_async=is_async, optional=self._optional)
        if call is None:
            return (yield send(metadata))
        sent = None
        try:
            others = [(name, value) for name, value in metadata if name not in (XID, BRANCH, CALLER)]
            sent = yield send([*others, *call.headers.items()])
            status = yield sent.code()
            trailers = yield sent.trailing_metadata()
            error = grpc.aio.AioRpcError(status, grpc.aio.Metadata(), grpc.aio.Metadata(), (yield sent.details()))
        except BaseException as raised:
            call.fail(raised, is_unsent=False)
            if sent is not None:
                sent.cancel()
            raise
        votes = [value for name, value in trailers or () if name == VOTES]
        if not votes and is_unsent(error):
            # The application may change the message, and send it as another call.
            described.content = (method, copy.deepcopy(request))
            call.fail(error, is_unsent=True)
            return sent
        is_success = status == grpc.StatusCode.OK
        yield from call.end(
            ", ".join(votes) or None, status.name, is_success=is_success, may_count=counts_in_grpc(status)
        )
        return sent
