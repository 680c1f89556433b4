"""Makes the clients of httpx and requests send their calls within the current transaction."""

import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from .._adapters._internals import Internals, missing
from .._core._context import CALLER, VOTES, XID
from .._db._drivers import libraries, type_name
from .._rpc._calls import Steps, run, run_async
from .._transaction._callees import OutgoingCall
from .._transaction._executors import follow_into_executors
from .._transaction._scope import Call
from ._statuses import counts_in_http

_HTTPX = Internals("httpx", "0.29", lambda client: missing(client, _send_single_request=1))


def intercept[HttpClient](http: HttpClient, *, optional: bool = False) -> HttpClient:
    """Makes an `httpx.Client`, `httpx.AsyncClient` or `requests.Session` call within the current transaction.

    It returns the same object. Use it only for your own services. A call outside of a transaction raises
    `NoTransaction`, unless `optional` is set.
    """
    follow_into_executors()
    client: Any = http
    kind, found = type(client), libraries(client)
    if "httpx" in found:
        _HTTPX.require(client)
        is_async = hasattr(client, "aclose")
        send = partial(_send_with_httpx, partial(kind._send_single_request, client), is_async, optional)
        client._send_single_request = lambda request: (run_async if is_async else run)(send(request))
    elif "requests" in found and hasattr(client, "get_adapter"):
        client.get_adapter = lambda url: _Adapter(kind.get_adapter(client, url), optional)
    else:
        raise TypeError(f"expected an httpx.Client, httpx.AsyncClient or requests.Session, got {type_name(client)}")
    return http


def _is_by_hand(headers: Mapping[str, str]) -> bool:
    """Headers with `verdict-caller` are copied from an incoming request. Nobody would read the votes for them."""
    return XID in headers and CALLER not in headers


def _describe(method: str, url: str, body: object) -> Call:
    parts = urlsplit(url)
    # A stream cannot be compared, so no later call takes the place of its call.
    content = body if body is None or isinstance(body, bytes | str) else object()
    target = f"{method} {parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
    return Call(target, (method, url, content))


def _end(call: OutgoingCall, response: Any) -> Steps[None]:
    status = response.status_code
    return call.end(
        response.headers.get(VOTES), f"status {status}", is_success=status < 300, may_count=counts_in_http(status)
    )


def _send_with_httpx(send: Callable[[Any], Any], is_async: bool, optional: bool, request: Any) -> Steps[Any]:
    """httpx comes here for each redirect, and for each step of an authentication."""
    httpx, call = sys.modules["httpx"], None
    if not _is_by_hand(request.headers):
        body = b"".join(request.stream) if isinstance(request.stream, httpx.ByteStream) else request.stream
        described = _describe(request.method, str(request.url), body)
        call = yield from OutgoingCall.begin(described, is_async=is_async, optional=optional)
    if call is None:
        return (yield send(request))
    response = None
    try:
        copy = httpx.Request(
            request.method, request.url, headers=request.headers, stream=request.stream, extensions=request.extensions
        )
        copy.headers.update(call.headers)
        response = yield send(copy)
        yield response.aread() if is_async else response.read()
    except BaseException as error:
        call.fail(error, is_unsent=isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout))
        if response is not None:
            yield response.aclose() if is_async else response.close()
        raise
    response.request = request
    yield from _end(call, response)
    return response


class _Adapter:
    """Wraps a transport adapter of requests."""

    def __init__(self, adapter: Any, optional: bool):
        self._adapter, self._optional = adapter, optional

    def __getattr__(self, name: str) -> Any:
        return getattr(self._adapter, name)

    def send(self, request: Any, **options: Any) -> Any:
        call = None
        if not _is_by_hand(request.headers):
            described = _describe(request.method, request.url, request.body)
            call = run(OutgoingCall.begin(described, is_async=False, optional=self._optional))
        if call is None:
            return self._adapter.send(request, **options)
        try:
            copy = request.copy()
            copy.headers.update(call.headers)
            response = self._adapter.send(copy, **options)
            _ = response.content
        except BaseException as error:
            call.fail(error, is_unsent=self._is_unsent(error))
            raise
        # Digest authentication repeats the request through these two.
        response.request, response.connection = request, self
        run(_end(call, response))
        return response

    def _is_unsent(self, error: BaseException) -> bool:
        # If urllib3 repeats requests, an earlier attempt may have arrived.
        if getattr(getattr(self._adapter, "max_retries", None), "total", None) != 0:
            return False
        reason = getattr(error.args[0], "reason", None) if error.args else None
        return isinstance(reason, sys.modules["urllib3"].exceptions.ConnectTimeoutError)
