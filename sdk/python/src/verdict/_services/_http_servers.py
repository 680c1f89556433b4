"""The middlewares for ASGI and WSGI. Both hold the response of a joined request until its work is prepared."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

from .._core._context import BRANCH, CALLER, VOTES, XID
from .._core._logs import log
from .._rpc._calls import Steps, run, run_async
from .._transaction._request import Request, serving
from .._transaction._votes import Prepared
from ..async_client import AsyncClient
from ..client import Client
from ._serving import calls_of, run_to_the_end
from ._statuses import counts_in_http

_WSGI_KEYS = {"HTTP_" + name.upper().replace("-", "_"): name for name in (XID, BRANCH, CALLER)}
# These extensions of ASGI send something else than a status, headers and a body.
_UNHELD_EXTENSIONS = "http.response."


@dataclass
class _Response:
    status: int = 0
    """0 until the application has begun the response."""
    phrase: str = ""
    headers: list[tuple[str, str]] = field(default_factory=list)
    body: list[bytes] = field(default_factory=list)

    @staticmethod
    def of_text(status: HTTPStatus, text: str) -> _Response:
        body = text.encode()
        headers = [("content-type", "text/plain; charset=utf-8"), ("content-length", str(len(body)))]
        return _Response(status.value, status.phrase, headers, [body])

    async def send_with_asgi(self, send: Any) -> None:
        headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in self.headers]
        await send({"type": "http.response.start", "status": self.status, "headers": headers})
        await send({"type": "http.response.body", "body": b"".join(self.body)})

    def send_with_wsgi(self, start_response: Callable[..., Any]) -> Iterable[bytes]:
        start_response(f"{self.status} {self.phrase}", self.headers)
        return self.body


def _finish(request: Request, response: _Response, error: BaseException | None) -> Steps[_Response]:
    """Returns the response to send."""
    status = response.status
    failed_status = "" if counts_in_http(status) else f"status {status}"
    votes = yield from request.finish(error, failed_status, is_redirect=300 <= status < 400)
    if not isinstance(votes, Prepared) and status < 400:
        # A caller may show the body to its users, so that must not have the text of an unhandled error.
        failed = _Response.of_text(HTTPStatus.INTERNAL_SERVER_ERROR, "Internal Server Error")
        response = _Response.of_text(HTTPStatus.CONFLICT, votes.text) if error is None else failed
    # A handler may have copied the headers of a reply that it got.
    response.headers = [each for each in response.headers if each[0].lower() != VOTES]
    response.headers.append((VOTES, votes.format(request.context)))
    return response


class AsgiMiddleware:
    """Joins the caller's transaction, in FastAPI and others: `app.add_middleware(AsgiMiddleware, client=client)`.

    The response is held until the application has returned, which includes the exit code of dependencies and
    background tasks. Requests without a transaction pass unchanged. With `client`, a caller of another cluster is
    refused before the handler runs.
    """

    def __init__(self, app: Callable[..., Awaitable[None]], client: Client | AsyncClient | None = None):
        self._app, self._calls = app, calls_of(client, is_async=True)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            return await self._app(scope, receive, send)
        try:
            request = Request.read(scope["headers"], self._calls, is_async=True)
        except ValueError as error:
            return await _Response.of_text(HTTPStatus.BAD_REQUEST, str(error)).send_with_asgi(send)
        if request is None:
            with serving(None):
                return await self._app(scope, receive, send)
        request.loop, response = asyncio.get_running_loop(), _Response()
        try:
            if await run_async(request.admit()):
                await self._run(request, response, scope, receive)
        except BaseException as error:
            response = await run_to_the_end(_finish(request, response, error))
            if isinstance(error, Exception):
                # After the error, servers close the connection. The caller must not send its next call on it.
                if scope.get("http_version") == "1.1":
                    response.headers.append(("connection", "close"))
                await response.send_with_asgi(send)
            raise
        response = await run_to_the_end(_finish(request, response, None))
        await response.send_with_asgi(send)

    async def _run(self, request: Request, response: _Response, scope: Any, receive: Any) -> None:
        is_complete, earlier_error = False, sys.exc_info()[1]

        async def hold(message: Any) -> None:
            nonlocal is_complete
            if message["type"] == "http.response.start":
                response.status = message["status"]
                # Starlette sends the response of an exception handler while it handles the error.
                error = sys.exc_info()[1]
                if error is not None and error is not earlier_error and response.status < HTTPStatus.MULTIPLE_CHOICES:
                    request.fail_with(error)
                response.headers = [
                    (name.decode("latin-1"), value.decode("latin-1")) for name, value in message.get("headers", ())
                ]
            else:
                response.body.append(message.get("body", b""))
                is_complete = not message.get("more_body", False)

        offered = scope.get("extensions") or {}
        scope["extensions"] = {
            name: value for name, value in offered.items() if not name.startswith(_UNHELD_EXTENSIONS)
        }
        with serving(request):
            await self._app(scope, receive, hold)
        if not is_complete:
            request.refuse("its response is incomplete")


class WsgiMiddleware:
    """Joins the caller's transaction, in Django and Flask: `application = WsgiMiddleware(application, client)`.

    The response is held until it is read to its end, and closed. Otherwise it works like `AsgiMiddleware`.
    """

    def __init__(self, app: Callable[..., Iterable[bytes]], client: Client | None = None):
        self._app, self._calls = app, calls_of(client, is_async=False)

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        try:
            headers = [(name, environ[key]) for key, name in _WSGI_KEYS.items() if key in environ]
            request = Request.read(headers, self._calls, is_async=False)
        except ValueError as error:
            return _Response.of_text(HTTPStatus.BAD_REQUEST, str(error)).send_with_wsgi(start_response)
        if request is None:
            with serving(None):
                return self._app(environ, start_response)
        response = _Response()
        try:
            if run(request.admit()):
                self._run(request, response, environ)
        except BaseException as error:
            response = run(_finish(request, response, error))
            if not isinstance(error, Exception):
                raise
            # The server's own response to the error would lack the votes.
            log.exception("the request of transaction %s has failed", request.context.xid)
            return response.send_with_wsgi(start_response)
        return run(_finish(request, response, None)).send_with_wsgi(start_response)

    def _run(self, request: Request, response: _Response, environ: dict[str, Any]) -> None:
        def hold(status: str, headers: list[tuple[str, str]], _error: object = None) -> Callable[[bytes], None]:
            code, _, response.phrase = status.partition(" ")
            response.status, response.headers = int(code), list(headers)
            response.body.clear()
            return response.body.append

        with serving(request):
            chunks = self._app(environ, hold)
            try:
                for chunk in chunks:
                    response.body.append(chunk)
            finally:
                if hasattr(chunks, "close"):
                    chunks.close()
        if not response.status:
            request.refuse("its response is incomplete")
