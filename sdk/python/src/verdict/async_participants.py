"""Participants for asyncio.

The threads of `Participants` receive the requests and send the replies. The coroutines of the resource managers run in the
event loop, so the application's own connections and locks work in them:

    thread: request ─▶ waits ─────────────────▶ reply
                         │                        ▲
    event loop:          └─▶ await prepare(…) ────┘
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from .async_client import AsyncClient
from .client import Client
from .contract import AsyncResourceManager, ResourceManager
from .participants import Participants


class AsyncParticipants:
    """Like `Participants`, with resource managers whose methods are coroutines. They run in the event loop that this is made in.

    A `ResourceManager` can be served too, for example a `BranchTable`. It runs in threads, and does not block the event loop.
    Stop it before the event loop ends, best with `async with`.
    """

    def __init__(
        self, client: AsyncClient, managers: Mapping[str, AsyncResourceManager | ResourceManager], *, threads: int = 16
    ):
        calls, loop = client._calls, asyncio.get_running_loop()
        channels = calls.channels
        self._client = Client(
            calls.router.nodes, tls=channels.tls, token=channels.token, deadline=calls.deadline, use_proxy=channels.use_proxy
        )
        if channels.tls is None and not channels.token:
            self._client._calls.channels.drop_credentials()
        blocking: dict[str, Any] = {
            name: _Blocking(manager, loop) if isinstance(manager, AsyncResourceManager) else manager
            for name, manager in managers.items()
        }
        self._participants = Participants(self._client, blocking, threads=threads)

    def attach(self) -> None:
        """Like `Participants.attach`."""
        self._participants.attach()

    def listen(self, address: str) -> None:
        """Like `Participants.listen`."""
        self._participants.listen(address)

    async def stop(self) -> None:
        """Finishes the requests that have come, sends their replies, and stops."""
        await asyncio.to_thread(self._participants.stop)
        self._client.close()

    async def __aenter__(self) -> AsyncParticipants:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()


class _Blocking:
    """The methods of an `AsyncResourceManager` for other threads: each call waits until the event loop has run the coroutine."""

    def __init__(self, manager: AsyncResourceManager, loop: asyncio.AbstractEventLoop):
        self._manager, self._loop = manager, loop

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._manager, name)
        return lambda *arguments: asyncio.run_coroutine_threadsafe(method(*arguments), self._loop).result()
