"""The interceptors for the servers of grpc and grpc.aio. Both hold a call's status until its work is prepared."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import grpc
import grpc.aio
from grpc import StatusCode

from .._core._context import BRANCH, CALLER, VOTES, XID
from .._rpc._calls import Calls, Steps, run, run_async
from .._transaction._request import Request, serving
from .._transaction._votes import Prepared
from ..async_client import AsyncClient
from ..client import Client
from ._serving import calls_of, run_to_the_end
from ._statuses import counts_in_grpc

_NO_STREAMS = "a stream cannot join a transaction: use a unary call"


class _AbortError(Exception):
    """The handler has called `abort`."""


class _HeldContext:
    """The handler's view of its call. With the real `abort`, the status would leave without the votes."""

    def __init__(self, context: Any):
        self._context = context
        self._code, self._details = StatusCode.OK, ""
        self._trailers: list[tuple[str, Any]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def code(self) -> StatusCode:
        return self._code

    def details(self) -> str:
        return self._details

    def trailing_metadata(self) -> tuple[tuple[str, Any], ...]:
        return tuple(self._trailers)

    def set_code(self, code: StatusCode) -> None:
        self._code = code

    def set_details(self, details: str) -> None:
        self._details = details

    def set_trailing_metadata(self, trailing_metadata: Any) -> None:
        self._trailers = [(name, value) for name, value in trailing_metadata or () if name != VOTES]

    def abort(self, code: StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        self._code, self._details = StatusCode.UNKNOWN if code == StatusCode.OK else code, details
        self.set_trailing_metadata(trailing_metadata or self._trailers)
        raise _AbortError

    def abort_with_status(self, status: Any) -> NoReturn:
        self.abort(status.code, status.details, status.trailing_metadata)


def _serve(behavior: Callable[..., Any], calls: Calls | None, is_async: bool, message: Any, context: Any) -> Steps[Any]:
    try:
        request = Request.read(context.invocation_metadata(), calls, is_async=is_async)
    except ValueError as malformed:
        return (yield context.abort(StatusCode.INVALID_ARGUMENT, str(malformed)))
    assert request is not None
    request.loop = asyncio.get_running_loop() if is_async else None
    held, reply, error = _HeldContext(context), None, None
    try:
        if (yield from request.admit()):
            with serving(request):
                reply = yield behavior(message, held)
    except _AbortError:
        pass
    except BaseException as raised:
        error = raised
    finish = request.finish(error, "" if counts_in_grpc(held.code()) else held.code().name)
    votes = yield run_to_the_end(finish) if is_async else run(finish)
    context.set_trailing_metadata((*held.trailing_metadata(), (VOTES, votes.format(request.context))))
    if error is not None:
        raise error
    if held.code() != StatusCode.OK:
        yield context.abort(held.code(), held.details())
    if not isinstance(votes, Prepared):
        yield context.abort(StatusCode.ABORTED, votes.text)
    return reply


def _refuse_stream(_messages: Any, context: Any) -> Steps[None]:
    context.set_trailing_metadata([(VOTES, f"refused {_NO_STREAMS}")])
    yield context.abort(StatusCode.FAILED_PRECONDITION, _NO_STREAMS)


def _joining(handler: Any, details: Any, calls: Calls | None, *, is_async: bool) -> Any:
    if handler is None or not any(name in (XID, BRANCH, CALLER) for name, _ in details.invocation_metadata):
        return handler
    is_stream = handler.request_streaming or handler.response_streaming
    behavior = handler.unary_unary
    if is_async and not inspect.iscoroutinefunction(behavior):
        behavior = partial(asyncio.to_thread, behavior)
    steps = _refuse_stream if is_stream else partial(_serve, behavior, calls, is_async)

    def serve(message: Any, context: Any) -> Any:
        return run(steps(message, context))

    async def serve_async(message: Any, context: Any) -> Any:
        return await run_async(steps(message, context))

    make: Any = grpc.stream_stream_rpc_method_handler if is_stream else grpc.unary_unary_rpc_method_handler
    return make(serve_async if is_async else serve, handler.request_deserializer, handler.response_serializer)


class GrpcServerInterceptor(grpc.ServerInterceptor):
    """Joins the caller's transaction: `grpc.server(pool, interceptors=[GrpcServerInterceptor(client)])`.

    Calls without a transaction pass unchanged. A stream with one is refused.
    """

    def __init__(self, client: Client):
        self._calls = calls_of(client, is_async=False)

    def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        """Called by gRPC."""
        return _joining(continuation(handler_call_details), handler_call_details, self._calls, is_async=False)


class AsyncGrpcServerInterceptor(grpc.aio.ServerInterceptor):
    """Like `GrpcServerInterceptor`, for `grpc.aio.server`."""

    def __init__(self, client: Client | AsyncClient):
        self._calls = calls_of(client, is_async=True)

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        """Called by gRPC."""
        return _joining(await continuation(handler_call_details), handler_call_details, self._calls, is_async=True)
