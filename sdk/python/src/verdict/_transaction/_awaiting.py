"""Notices calls for asyncio that the application has not awaited. Python itself only warns, and later."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import inspect
import weakref
from collections.abc import Callable, Coroutine, Generator, Hashable
from typing import Any, cast

from .._adapters._sessions import open_session
from .._db._patches import Patches
from .._rpc._calls import Steps, T, run_async


def returns_coroutine[Function: Callable[..., Any]](function: Function) -> Function:
    """Marks a plain function as a coroutine function, for frameworks and mocks that ask."""
    return inspect.markcoroutinefunction(function)


class _Answer(Coroutine[Any, Any, Any]):
    """A coroutine that raises if it is taken for its own result."""

    def __init__(self, coroutine: Any):
        self._coroutine = coroutine

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, Any]:
        return cast("Generator[Any, None, Any]", self._coroutine.__await__())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __bool__(self) -> bool:
        raise TypeError(f"{self._coroutine.__qualname__} was not awaited: put `await` before the call")

    def __eq__(self, other: object) -> bool:
        return bool(self) if isinstance(other, int | enum.Enum) else self is other

    __hash__ = object.__hash__


def must_be_awaited[Function: Callable[..., Any]](method: Function) -> Function:
    """For a coroutine function whose result decides what the application does."""

    @functools.wraps(method)
    def call(*arguments: Any, **options: Any) -> _Answer:
        return _Answer(method(*arguments, **options))

    return cast("Function", returns_coroutine(call))


class PendingCall:
    """A call that has to end before its transaction commits."""

    def __init__(self, name: str, *, may_outlast: bool = False):
        self.name, self.may_outlast = name, may_outlast
        """`may_outlast`: the call need only have started, because it may belong to other work."""
        self.has_started = self.is_too_late = False
        self.ended = asyncio.Event()
        self.connection: Any = None
        """The connection that the call enlists."""
        self.blocked = Patches()

    def coroutine(self, steps: Steps[T]) -> Coroutine[Any, Any, T]:
        made: Any = self._run(steps)
        # Python's warning names it.
        made.__qualname__ = self.name
        return cast("Coroutine[Any, Any, T]", made)

    async def _run(self, steps: Steps[T]) -> T:
        if self.is_too_late:
            raise ValueError(f"{self.name} was awaited after the end of its transaction, which is aborted")
        self.has_started = True
        try:
            return await run_async(steps)
        finally:
            self.blocked.close()
            self.ended.set()

    def give_up(self) -> Steps[None]:
        """Afterwards the call does nothing more, and a connection that it has not enlisted is rolled back."""
        if self.has_started:
            yield self.ended.wait()
        self.is_too_late = True
        self.blocked.close()
        if self.connection is not None and not self.has_started:
            with contextlib.suppress(Exception):
                # After a failed flush, a session of SQLAlchemy hands out no connection.
                if not getattr(self.connection, "is_active", True):
                    yield self.connection.rollback()
                    return
                session = yield from open_session(self.connection, is_async=True, user="Client")
                if not session.driver.commits_at_once():
                    yield from session.driver.execute("ROLLBACK")
                yield from session.driver.reset()
                yield from session.leave(False)


class PendingCalls:
    """Those of one transaction. Other objects find them by its xid, its connections, or the task of its block."""

    _open: weakref.WeakValueDictionary[Hashable, PendingCalls] = weakref.WeakValueDictionary()

    def __init__(self) -> None:
        self._calls: list[PendingCall] = []
        self._keys: list[tuple[Hashable, object, PendingCalls | None]] = []

    @classmethod
    def find(cls, key: Hashable) -> PendingCalls | None:
        return cls._open.get(key)

    def register(self, key: Hashable, owner: object = None) -> None:
        """`owner` is kept, so that no other object gets its id."""
        if (outer := self._open.get(key)) is not self:
            self._keys.append((key, owner, outer))
            self._open[key] = self

    def add(self, call: PendingCall) -> None:
        self._calls = [each for each in self._calls if not each.ended.is_set()] + [call]

    def is_enlisting(self, connection: object) -> bool:
        return any(each.connection is connection and not each.ended.is_set() for each in self._calls)

    def close(self) -> Steps[str]:
        """The transaction ends. Returns the name of a call that was not awaited, or nothing."""
        while self._keys:
            key, _, outer = self._keys.pop()
            if self._open.get(key) is self:
                del self._open[key]
                if outer is not None and outer._keys:
                    self._open[key] = outer
        missed = [each for each in self._calls if not (each.has_started if each.may_outlast else each.ended.is_set())]
        self._calls = []
        for call in missed:
            yield from call.give_up()
        return missed[0].name if missed else ""


def current_task() -> object:
    """None outside of an event loop."""
    with contextlib.suppress(RuntimeError):
        return asyncio.current_task()
    return None


def track(name: str, key: Hashable) -> PendingCall:
    """A call that aborts a transaction unless it is awaited: that of the key, or else that of the task's block."""
    own = PendingCalls.find(key)
    call = PendingCall(name, may_outlast=own is None)
    if calls := own or PendingCalls.find(id(current_task())):
        calls.add(call)
    return call
