"""Transaction context: two headers on a gRPC or HTTP call, with which the called service enlists itself as a branch.

The caller gives each call a context of its own:

    httpx.post(url, json=order, headers=booking.call().headers())
    stub.Charge(order, metadata=booking.call().metadata())

`add_headers` (for httpx) and `GrpcInterceptor` add one to each call in the block of a transaction.

The called service reads it, usually with a middleware from this module, and adds its own branch:

    client.enlist("payments", "alice, 30.00")

A caller that gets no answer repeats the call with the same context, or rolls back, because the branch may be enlisted. So a
call is repeated with the same request object: an equal request in a new object is another call.
"""

from __future__ import annotations

import copy
import itertools
import re
import uuid
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio

XID, BRANCH = "verdict-xid", "verdict-branch"

_UUID = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
# The forms in which all clients read an xid. They write the first one.
_UUID_FORMS = re.compile(rf"{_UUID}|[0-9a-f]{{32}}|{{{_UUID}}}|urn:uuid:{_UUID}", re.ASCII | re.IGNORECASE)

_current: ContextVar[TransactionContext | None] = ContextVar("verdict_transaction", default=None)
_outgoing: ContextVar[OutgoingCalls | None] = ContextVar("verdict_outgoing_calls", default=None)
# For each `AsyncClient.enlist` in the request that is being answered: whether it has started.
_enlisting: ContextVar[list[Callable[[], bool]] | None] = ContextVar("verdict_enlisting", default=None)


class NoTransaction(Exception):
    """The code needs a transaction, and was called without one."""


@dataclass(frozen=True)
class TransactionContext:
    """The transaction that a call belongs to, and the branch number reserved for the called service."""

    xid: uuid.UUID
    branch: int

    def __post_init__(self) -> None:
        # A number is a path of one byte for each nested call, the first one in the lowest byte. None of them is 0.
        path = self.branch.to_bytes(4, "little").rstrip(b"\0") if 0 < self.branch < 1 << 32 else b""
        if not path or 0 in path:
            raise ValueError(f"{BRANCH} is not a branch number that was reserved for a call")

    def call(self, number: int) -> TransactionContext:
        """The context for a call that the called service makes in turn.

        `number` counts the calls of this service, from 1 to 255. If the service runs again for a repeated call, it must give
        each of its calls the same number as before.
        """
        depth = (self.branch.bit_length() + 7) // 8
        if not 1 <= number <= 255:
            raise ValueError(f"the number of a call must be between 1 and 255, got {number}")
        if depth == 4:
            raise ValueError("calls are nested 5 deep, the limit is 4")
        return TransactionContext(self.xid, self.branch | number << 8 * depth)

    def headers(self) -> dict[str, str]:
        """The headers of an HTTP call."""
        return {XID: str(self.xid), BRANCH: str(self.branch)}

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The metadata of a gRPC call."""
        return tuple(self.headers().items())

    def __call__(self, request: Any) -> Any:
        """Adds the headers to a request: pass the context as `auth` to a call of httpx or requests."""
        request.headers.update(self.headers())
        return request

    @staticmethod
    def read(headers: Mapping[str, str] | Iterable[tuple[str | bytes, str | bytes]]) -> TransactionContext | None:
        """Reads the headers or the metadata of a call. None if it does not belong to a transaction.

        Raises ValueError if they are malformed, incomplete or repeated. Refuse such a call.
        """
        pairs = headers.items() if isinstance(headers, Mapping) else headers
        found: dict[str, list[str]] = {XID: [], BRANCH: []}
        for name, value in pairs:
            if (key := _text(name).lower()) in found:
                found[key].append(_text(value))
        if not any(found.values()):
            return None
        for key, values in found.items():
            if len(values) != 1:
                raise ValueError(f"{key} {'appears more than once' if values else 'is missing'}")
        (xid,), (number,) = found.values()
        parsed = uuid.UUID(xid.lower()) if _UUID_FORMS.fullmatch(xid) else None
        if parsed is None or parsed.version != 7:
            raise ValueError(f"{XID} is not a transaction id: expected a UUID of version 7")
        if not (number.isascii() and number.isdigit()):
            raise ValueError(f"{BRANCH} is not a branch number that was reserved for a call")
        return TransactionContext(parsed, int(number))


def current() -> TransactionContext:
    """The context of the request that is being answered. Raises `NoTransaction` if it belongs to none."""
    context = _current.get()
    if context is None:
        raise NoTransaction(
            f"this call belongs to no transaction: send it with the headers {XID} and {BRANCH}, "
            "and install a middleware of verdict.context in this service"
        )
    return context


class OutgoingCalls:
    """The contexts of the calls that `add_headers` and `GrpcInterceptor` see in the block of a transaction, or in a request."""

    def __init__(self, make_context: Callable[[], TransactionContext]):
        self.make_context = make_context
        self._outer: OutgoingCalls | None = None
        self._messages: dict[tuple[str, int], tuple[Any, Any, TransactionContext]] = {}

    def begin(self) -> None:
        """Makes them the current ones."""
        self._outer = _outgoing.get()
        _outgoing.set(self)

    def end(self) -> None:
        """Makes those current that were so before. This may run in another context of `contextvars` than `begin`."""
        _outgoing.set(self._outer)
        self._messages.clear()

    def context_of(self, method: str, message: Any) -> TransactionContext:
        """The context of a gRPC call. A call with the same message object has the same one, unless the message was changed."""
        key = (method, id(message))
        if key in self._messages and self._messages[key][1] == message:
            return self._messages[key][2]
        context = self.make_context()
        # The message itself is kept too, so that no other object gets its id.
        self._messages[key] = (message, copy.deepcopy(message), context)
        return context


@contextmanager
def _serving(context: TransactionContext | None) -> Iterator[None]:
    """Makes this the context of the request that is being answered."""
    numbers = itertools.count(1)
    calls = OutgoingCalls(lambda: context.call(next(numbers))) if context else None
    tokens = _current.set(context), _outgoing.set(calls)
    try:
        yield
    finally:
        _current.reset(tokens[0])
        _outgoing.reset(tokens[1])


class AsgiMiddleware:
    """Reads the context of each request, for Starlette, FastAPI and others: `app.add_middleware(AsgiMiddleware)`."""

    def __init__(self, app: Callable[..., Awaitable[None]]):
        self._app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            return await self._app(scope, receive, send)
        try:
            context = TransactionContext.read(scope["headers"])
        except ValueError as error:
            body = str(error).encode()
            headers = [(b"content-type", b"text/plain"), (b"content-length", str(len(body)).encode())]
            await send({"type": "http.response.start", "status": 400, "headers": headers})
            return await send({"type": "http.response.body", "body": body})
        enlisting: list[Callable[[], bool]] = []

        async def send_if_enlisted(message: Any) -> None:
            # The caller would take the response for success, and commit without this service's branch.
            if message["type"] == "http.response.start" and not all(has_started() for has_started in enlisting):
                enlisting.clear()
                raise RuntimeError("AsyncClient.enlist was not awaited: put `await` before the call")
            await send(message)

        token = _enlisting.set(enlisting)
        try:
            with _serving(context):
                await self._app(scope, receive, send_if_enlisted)
        finally:
            _enlisting.reset(token)


class WsgiMiddleware:
    """Reads the context of each request, for Django, Flask and others: `application = WsgiMiddleware(application)`."""

    def __init__(self, app: Callable[..., Iterable[bytes]]):
        self._app = app

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        names = {"HTTP_" + name.upper().replace("-", "_"): name for name in (XID, BRANCH)}
        try:
            context = TransactionContext.read([(names[key], environ[key]) for key in names if key in environ])
        except ValueError as error:
            start_response("400 Bad Request", [("content-type", "text/plain")])
            return [str(error).encode()]
        with _serving(context):
            return self._app(environ, start_response)


class _Nothing:
    """A result that may be awaited."""

    def __await__(self) -> Generator[None, None, None]:
        yield from ()


def add_headers(request: Any) -> _Nothing:
    """Adds a context to each request of an httpx client in the block of a transaction, or in a request that has a context.

    `httpx.Client(event_hooks={"request": [add_headers]})`, and likewise `httpx.AsyncClient`. Use such a client only for your
    own services. A request that has a context keeps it: repeat a call with the same request object, `http.send(request)`.
    """
    calls = _outgoing.get()
    if calls and XID not in request.headers:
        request.headers.update(calls.make_context().headers())
    return _Nothing()


class GrpcInterceptor(grpc.UnaryUnaryClientInterceptor, grpc.aio.UnaryUnaryClientInterceptor):
    """Adds a context to the unary calls of a gRPC channel, as `add_headers` does. Metadata with a context is kept.

    `grpc.intercept_channel(channel, GrpcInterceptor())`, and likewise `interceptors=[GrpcInterceptor()]` for `grpc.aio`.

    A call with the same message object is a repeated call. To call a method twice, make two messages. With a `context`, all
    calls have this one: use such a channel for one call.
    """

    def __init__(self, context: TransactionContext | None = None):
        self._context = context

    def intercept_unary_unary(self, continuation: Any, client_call_details: Any, request: Any) -> Any:
        """Called by gRPC."""
        metadata = list(client_call_details.metadata or ())
        calls = _outgoing.get()
        if not any(name == XID for name, _ in metadata):
            context = self._context or (calls and calls.context_of(str(client_call_details.method), request))
            metadata += context.metadata() if context else ()
        return continuation(client_call_details._replace(metadata=metadata), request)


def _text(value: str | bytes) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else value
