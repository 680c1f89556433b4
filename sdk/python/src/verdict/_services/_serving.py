"""What the middlewares and the server interceptors share."""

from __future__ import annotations

import asyncio

from .._rpc._calls import Calls, Steps, T, run_async
from .._transaction._cancellation import Cancellation
from ..async_client import AsyncClient
from ..client import Client


def calls_of(client: Client | AsyncClient | None, *, is_async: bool) -> Calls | None:
    if isinstance(client, AsyncClient) and not is_async:
        raise TypeError("a blocking server needs a verdict.Client, not an AsyncClient")
    return None if client is None else client._calls


async def run_to_the_end(steps: Steps[T]) -> T:
    """A half-finished request would keep its connections, so a cancellation waits for the end."""
    cancellation, task = Cancellation(), asyncio.ensure_future(run_async(steps))
    await cancellation.wait_for(task)
    if cancellation.error is not None:
        raise cancellation.error
    return task.result()
