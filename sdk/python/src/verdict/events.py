"""Outbox and inbox, in the transactions of psycopg, asyncpg, PyMySQL, asyncmy, sqlite3, SQLAlchemy and Django.

`verdict outbox init` creates the tables, and `verdict relay` publishes the events.
"""

from __future__ import annotations

import uuid
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

from ._transaction._awaiting import must_be_awaited, returns_coroutine, track
from ._rpc._calls import run, run_async
from ._events._counts import InboxCounts
from ._event import Event
from ._events._inbox import BaseInbox, Effect, Window
from ._events._ordering import Applied, Order
from ._events._outbox import BaseOutbox
from ._adapters._sessions import resolve_scope

__all__ = ["Applied", "AsyncInbox", "AsyncOutbox", "Effect", "Event", "Inbox", "InboxCounts", "Order", "Outbox", "Window"]


class Outbox(BaseOutbox):
    """Writes events in the transactions of its caller.

    The number of lanes is read from the database for each event. If `lanes` is given, it must be the same.
    """

    def add(
        self,
        connection: Any,
        topic: str,
        *,
        key: str,
        payload: object,
        version: int | None = None,
        headers: Mapping[str, str] | None = None,
        xid: uuid.UUID | None = None,
    ) -> uuid.UUID:
        """Writes an event. It is published if the connection's transaction commits. Returns the event's id.

        Change the object that the event is about first. A payload that is not bytes is written as JSON.
        """
        return run(self._add(connection, topic, key, payload, version, headers, xid))


class AsyncOutbox(BaseOutbox):
    """An `Outbox` for the connections and sessions of asyncio."""

    _is_async = True

    @returns_coroutine
    def add(
        self,
        connection: Any,
        topic: str,
        *,
        key: str,
        payload: object,
        version: int | None = None,
        headers: Mapping[str, str] | None = None,
        xid: uuid.UUID | None = None,
    ) -> Coroutine[Any, Any, uuid.UUID]:
        """Like `Outbox.add`. An `AsyncTransaction` is aborted if the call is made in it, and not awaited."""
        connection = resolve_scope(connection)
        call = track("AsyncOutbox.add", id(connection))
        return call.coroutine(self._add(connection, topic, key, payload, version, headers, xid))


class Inbox(BaseInbox):
    """What a consumer has applied, in the database that it changes. `clean` needs the `window`."""

    def once(self, connection: Any, event: Event) -> bool:
        """Records that the connection's transaction applies an event. False if one has done so before: then skip it.

        Acknowledge the message after the commit in either case.
        """
        return run(self._once(connection, event))

    def newer(self, connection: Any, key: str, version: int) -> bool:
        """False if this version or a later one was applied. Only `newer_event` notices a producer that went back."""
        return run(self._newer(connection, key, version))

    def newer_event(self, connection: Any, event: Event) -> bool:
        """For events that hold the whole state. False if a later state or this one was applied: then skip it.

        The higher version is the later state, and an event without one has version 0. If a producer went back and uses
        versions again, it is the event that was written later.
        """
        return run(self._newer_event(connection, event))

    def apply(self, connection: Any, event: Event, order: Order, handler: Callable[[Any, Event], object]) -> Applied:
        """Calls `handler(connection, event)` once and in this order, also for parked events whose turn has come.

        If the handler raises `Refusal`, its changes are undone and the event is parked. After other errors, roll back.
        """
        return run(self._apply(connection, event, order, handler))

    def apply_released(self, connection: Any, handler: Callable[[Any, Event], object]) -> int:
        """Applies what `verdict inbox redrive` or `skip` has released. Returns the number of applied events."""
        return run(self._apply_released(connection, handler))

    def begin_effect(self, connection: Any, event: Event) -> Effect:
        """Records that an effect outside the database begins: a payment, an SMS. Commit before you cause it."""
        return run(self._begin_effect(connection, event))

    def finish_effect(self, connection: Any, event: Event) -> None:
        """Records that an effect outside the database is known to have happened."""
        run(self._finish_effect(connection, event))

    def position(self, connection: Any, log: str) -> int:
        """The offset up to which the consumer has applied a log that it reads by itself. 0 at first."""
        return run(self._position(connection, log))

    def advance(self, connection: Any, log: str, start: int, end: int) -> bool:
        """Moves the position. False if another consumer has moved it: then roll back, and read on from the new one."""
        return run(self._advance(connection, log, start, end))

    def clean(self, connection: Any) -> int:
        """Forgets events that were written longer than the window before the newest applied one. Returns how many."""
        return run(self._clean(connection))


class AsyncInbox(BaseInbox):
    """An `Inbox` for the connections and sessions of asyncio. Its handlers are coroutines.

    A call that is tested without `await`, as in `if inbox.once(…)`, raises `TypeError`.
    """

    _is_async = True

    @must_be_awaited
    async def once(self, connection: Any, event: Event) -> bool:
        """Like `Inbox.once`."""
        return await run_async(self._once(connection, event))

    @must_be_awaited
    async def newer(self, connection: Any, key: str, version: int) -> bool:
        """Like `Inbox.newer`."""
        return await run_async(self._newer(connection, key, version))

    @must_be_awaited
    async def newer_event(self, connection: Any, event: Event) -> bool:
        """Like `Inbox.newer_event`."""
        return await run_async(self._newer_event(connection, event))

    @must_be_awaited
    async def apply(self, connection: Any, event: Event, order: Order, handler: Callable[[Any, Event], Awaitable[object]]) -> Applied:
        """Like `Inbox.apply`."""
        return await run_async(self._apply(connection, event, order, handler))

    @must_be_awaited
    async def apply_released(self, connection: Any, handler: Callable[[Any, Event], Awaitable[object]]) -> int:
        """Like `Inbox.apply_released`."""
        return await run_async(self._apply_released(connection, handler))

    @must_be_awaited
    async def begin_effect(self, connection: Any, event: Event) -> Effect:
        """Like `Inbox.begin_effect`."""
        return await run_async(self._begin_effect(connection, event))

    async def finish_effect(self, connection: Any, event: Event) -> None:
        """Like `Inbox.finish_effect`."""
        await run_async(self._finish_effect(connection, event))

    @must_be_awaited
    async def position(self, connection: Any, log: str) -> int:
        """Like `Inbox.position`."""
        return await run_async(self._position(connection, log))

    @must_be_awaited
    async def advance(self, connection: Any, log: str, start: int, end: int) -> bool:
        """Like `Inbox.advance`."""
        return await run_async(self._advance(connection, log, start, end))

    @must_be_awaited
    async def clean(self, connection: Any) -> int:
        """Like `Inbox.clean`."""
        return await run_async(self._clean(connection))
