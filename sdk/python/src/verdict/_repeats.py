"""Keeps the repeats of a slow request from taking all threads and connections of a participant."""

from __future__ import annotations

import threading
import time
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

# In seconds. A repeat waits for an attempt that is younger, so concurrent copies of a usual request are all answered.
_SLOW_AFTER = 2.0
# An attempt may hang on a dead connection, so a repeat runs after this time. The time doubles with each such repeat.
_FIRST_PATIENCE = 30.0


class StillRunning(Exception):
    """The request is not answered now. The cluster repeats it."""


class _Attempt(NamedTuple):
    started: float
    patience: float


class RunningRequests:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._latest: dict[Hashable, _Attempt] = {}

    @contextmanager
    def claim(self, key: Hashable) -> Iterator[None]:
        """Runs one request with this key at a time, unless the earlier one seems to hang."""
        with self._changed:
            while (earlier := self._latest.get(key)) and (age := time.monotonic() - earlier.started) < earlier.patience:
                if age >= _SLOW_AFTER:
                    raise StillRunning("an earlier attempt of this request is still running")
                self._changed.wait(_SLOW_AFTER - age)
            own = self._latest[key] = _Attempt(time.monotonic(), 2 * earlier.patience if earlier else _FIRST_PATIENCE)
        try:
            yield
        finally:
            with self._changed:
                if self._latest.get(key) is own:
                    del self._latest[key]
                    self._changed.notify_all()
