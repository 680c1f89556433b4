"""When an external step asks the cluster to park it: to call it no more until an operator retries it."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from .._core._values import describe
from ..contract import DoNotRetry, Refusal

_MARKER = "VERDICT_PARK"
_MAX_COUNTED = 10_000


class _Parked(Exception):
    """Its text starts with a marker."""


def reply_text(error: BaseException) -> str:
    """Other errors may quote a provider or a client, who must not be able to park a step."""
    text = describe(error) or type(error).__name__
    return f"error: {text}" if text.startswith(_MARKER) and not isinstance(error, _Parked) else text


def now_ms() -> int:
    return int(time.time() * 1000)


class Bounds:
    """How long and how often a key is sent."""

    def __init__(self, key_lifetime: float, attempts: int | None, *, undo_earlier: bool):
        if not key_lifetime > 0 or (attempts is not None and attempts < 1):
            raise ValueError("key_lifetime and attempts must be positive")
        self._key_lifetime, self._attempts = key_lifetime, attempts
        self._marker = f"{_MARKER}_AND_UNDO_EARLIER" if undo_earlier else _MARKER
        self._lock = threading.Lock()
        self._failures: dict[str, int] = {}

    @contextlib.contextmanager
    def attempt(self, key: str, since_ms: int, *, ends_at_abort: bool = False) -> Iterator[None]:
        """Surrounds a request to the provider. A `Refusal` is an answer."""
        marker = f"{_MARKER}_UNTIL_ABORT" if ends_at_abort else self._marker
        with self._lock:
            attempt = self._failures.pop(key, 0) + 1
        if now_ms() - since_ms > self._key_lifetime * 1000:
            advice = "resolve the step by hand, or raise the key lifetime and retry"
            raise _Parked(f"{marker}: the key {key} has expired: {advice}")
        try:
            yield
        except Refusal:
            raise
        except DoNotRetry as error:
            raise _Parked(f"{marker}: {reply_text(error)}") from error
        except Exception as error:
            if self._attempts is None:
                raise
            if attempt >= self._attempts:
                raise _Parked(f"{marker}: attempt {attempt} was the last: {reply_text(error)}") from error
            with self._lock:
                self._failures[key] = attempt
                if len(self._failures) > _MAX_COUNTED:
                    del self._failures[next(iter(self._failures))]
            raise
