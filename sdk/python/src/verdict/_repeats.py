"""Keeps the repeats of a slow request from taking all threads and connections of a participant."""

from __future__ import annotations

import threading
import time
from collections.abc import Hashable, Iterator
from contextlib import contextmanager

# In seconds. A repeat waits for an attempt that is younger, so concurrent copies of a usual request are all answered.
_SLOW_AFTER = 2.0


class StillRunning(Exception):
    """The request is not answered now. The cluster repeats it."""


class RunningRequests:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._started: dict[Hashable, float] = {}

    @contextmanager
    def claim(self, key: Hashable) -> Iterator[None]:
        """Runs one request with this key at a time."""
        with self._changed:
            while key in self._started:
                left = self._started[key] + _SLOW_AFTER - time.monotonic()
                if left <= 0:
                    raise StillRunning("an earlier attempt of this request is still running")
                self._changed.wait(left)
            self._started[key] = time.monotonic()
        try:
            yield
        finally:
            with self._changed:
                del self._started[key]
                self._changed.notify_all()
