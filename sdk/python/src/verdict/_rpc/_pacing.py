"""Paces new transactions after refusals, so that an overloaded cluster spends its time on work.

A refusal as overloaded opens a window for the calls that need the same participants. A call takes a slot of it until it
returns, but at most for `_SLOT_SECONDS`. The window shrinks with each refusal, grows while calls wait for it and
succeed, and ends after `_CALM_SECONDS` without a refusal.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Generator, Iterable
from dataclasses import dataclass
from typing import Any

from ..types import Refused

_SLOT_SECONDS = 0.25
_CALM_SECONDS = 10
_FIRST_SLOTS = 128
_MIN_SLOTS = 32
# The successes that earn one more slot.
_GROWTH = 16

_Event = threading.Event | asyncio.Event
# The process is part of it: after a fork, the threads that waited for a window do not exist.
_Key = tuple[int, frozenset[str]]


@dataclass
class Work:
    """A transaction or a saga."""

    has_begun: bool = False
    """Whether the cluster or a participant may know it. Then it is not paced: a refusal would hide its outcome."""


@dataclass(eq=False)
class Turn:
    """The permission to send a call."""

    key: _Key
    window: _Window | None
    asked_at: float
    has_waited: bool = False


class Pacer:
    def __init__(self, *, is_async: bool):
        self._is_async = is_async
        self._windows: dict[_Key, _Window] = {}

    def enter(self, resources: Iterable[str], patience: float) -> Generator[Any, Any, Turn]:
        """Yields what it waits for. Raises `Refused` after `patience` seconds."""
        key = (os.getpid(), frozenset(resources))
        turn = Turn(key, self._window(key), time.monotonic())
        if turn.window is None:
            return turn
        woken = asyncio.Event() if self._is_async else threading.Event()
        try:
            while (wait := turn.window.take(turn, woken)) > 0:
                if (left := turn.asked_at + patience - time.monotonic()) <= 0:
                    text = "the call was not sent: this client starts more work than the cluster takes now"
                    raise Refused("OVERLOADED", text)
                turn.has_waited, wait = True, min(wait, left)
                yield _wait_async(woken, wait) if isinstance(woken, asyncio.Event) else woken.wait(wait)
        finally:
            turn.window.stop_waiting(turn)
        return turn

    def record_overload(self, turn: Turn) -> None:
        if (window := self._window(turn.key)) is None:
            window = _Window()
            current = {key: other for key, other in self._windows.copy().items() if not other.has_ended()}
            self._windows = current | {turn.key: window}
        window.shrink()

    def leave(self, turn: Turn, *, has_succeeded: bool) -> None:
        if turn.window is not None:
            turn.window.release(turn, grow=has_succeeded and turn.has_waited)

    def _window(self, key: _Key) -> _Window | None:
        window = self._windows.get(key)
        return None if window is None or window.has_ended() else window


class _Window:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._size = _FIRST_SLOTS * _GROWTH
        self._refused_at = time.monotonic()
        self._taken: OrderedDict[Turn, float] = OrderedDict()
        """When each slot is free at the latest."""
        self._waiting: OrderedDict[Turn, _Event] = OrderedDict()

    def has_ended(self) -> bool:
        return time.monotonic() - self._refused_at > _CALM_SECONDS

    def take(self, turn: Turn, woken: _Event) -> float:
        """Takes a slot and returns 0, or returns for how many seconds to wait for `woken`."""
        with self._lock:
            woken.clear()
            self._waiting[turn] = woken
            if next(iter(self._waiting)) is not turn:
                return float("inf")
            now = time.monotonic()
            while len(self._taken) >= self._size // _GROWTH:
                if (free_at := next(iter(self._taken.values()))) > now:
                    return free_at - now
                self._taken.popitem(last=False)
            self._taken[turn] = now + _SLOT_SECONDS
            return 0

    def stop_waiting(self, turn: Turn) -> None:
        with self._lock:
            self._waiting.pop(turn, None)
            self._wake_first()

    def release(self, turn: Turn, *, grow: bool) -> None:
        with self._lock:
            self._size += grow
            self._taken.pop(turn, None)
            self._wake_first()

    def shrink(self) -> None:
        with self._lock:
            self._size = max(self._size - _GROWTH, _MIN_SLOTS * _GROWTH)
            self._refused_at = time.monotonic()

    def _wake_first(self) -> None:
        if self._waiting:
            next(iter(self._waiting.values())).set()


async def _wait_async(woken: asyncio.Event, seconds: float) -> None:
    timer = asyncio.get_running_loop().call_later(seconds, woken.set)
    try:
        await woken.wait()
    finally:
        timer.cancel()
