"""What the cancellation of a task does to the end of its transaction.

A half-finished commit would leave branches prepared, and connections in use. So it runs in a task of its own, which
the caller's cancellation reaches only in hooks and flushes. Up to the first PREPARE, it aborts the transaction.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

from ._anyio import shield_from_anyio


class Cancellation:
    """That of one call of `commit` or `rollback`. In the blocking client it never comes."""

    def __init__(self) -> None:
        self.error: asyncio.CancelledError | None = None
        self._is_interruptible = False

    def check(self) -> None:
        if self.error is not None:
            raise asyncio.CancelledError

    @contextlib.contextmanager
    def interruptible(self) -> Iterator[None]:
        """For the application's own work, which may wait for locks."""
        self.check()
        self._is_interruptible = True
        try:
            yield
        finally:
            self._is_interruptible = False

    async def wait_for(self, task: asyncio.Future[Any]) -> None:
        """Returns when the task has ended, also if the caller is cancelled."""
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            self.error = error
            if self._is_interruptible:
                task.cancel()
            with shield_from_anyio():
                while not task.done():
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.wait([task])
