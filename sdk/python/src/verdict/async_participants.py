"""Participants for asyncio.

The threads of `Participants` receive the requests and send the replies. The coroutines of the resource managers run in the
event loop, so the application's own connections and locks work in them. A call that waits has no thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from .async_client import AsyncClient
from .client import Client
from .contract import AsyncResourceManager, ResourceManager
from .participants import InLoop, Participants


class AsyncParticipants:
    """Like `Participants`, with resource managers whose methods are coroutines. They run in the event loop that this is made in.

    A `ResourceManager` can be served too, for example a `BranchTable`. It runs in threads, and does not block the event loop.
    Stop it before the event loop ends, best with `async with`.
    """

    def __init__(
        self,
        client: AsyncClient,
        managers: Mapping[str, AsyncResourceManager | ResourceManager],
        *,
        threads: int | None = None,
    ):
        calls, loop = client._calls, asyncio.get_running_loop()
        channels = calls.channels
        self._client = Client(
            calls.router.nodes,
            tls=channels.tls,
            token=channels.token,
            deadline=calls.deadline,
            use_proxy=channels.use_proxy,
            insecure=channels.insecure,
        )
        # The configured nodes may have been removed since the client was made.
        self._client._calls.router = self._client._calls.probes.router = calls.router
        if channels.tls is None and not channels.token:
            self._client._calls.channels.drop_credentials()
        served: dict[str, Any] = {
            name: InLoop(manager, loop) if isinstance(manager, AsyncResourceManager) else manager
            for name, manager in managers.items()
        }
        self._participants = Participants(self._client, served, threads=threads)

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
