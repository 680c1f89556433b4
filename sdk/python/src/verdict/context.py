"""One transaction across services.

The caller intercepts its usual client:

    http = intercept(httpx.Client())
    channel = grpc.intercept_channel(channel, GrpcInterceptor())

The called service names its databases, and adds a middleware:

    client.name_database("stock", engine)
    app.add_middleware(AsgiMiddleware, client=client)

Its work then commits with the caller's transaction, or not at all. A service can also add a branch with a payload:

    client.enlist("payments", "alice, 30.00")
"""

from typing import TYPE_CHECKING

from ._core._context import BRANCH, XID, NoTransaction, TransactionContext
from ._services._grpc_clients import GrpcInterceptor
from ._services._grpc_servers import AsyncGrpcServerInterceptor, GrpcServerInterceptor
from ._services._http_clients import intercept
from ._services._http_servers import AsgiMiddleware, WsgiMiddleware
from ._transaction._request import current

__all__ = [
    "BRANCH",
    "XID",
    "AsgiMiddleware",
    "AsyncGrpcServerInterceptor",
    "GrpcInterceptor",
    "GrpcServerInterceptor",
    "NoTransaction",
    "TransactionContext",
    "WsgiMiddleware",
    "current",
    "intercept",
]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name == "add_headers":
            raise ImportError("add_headers cannot see a failed call: use verdict.context.intercept(httpx.Client())")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
