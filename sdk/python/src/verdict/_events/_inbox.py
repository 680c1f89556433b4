"""What `Inbox` and `AsyncInbox` do, with the tables and rules of the Rust crate. It yields what it waits for."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum
from typing import Any

from .._adapters._session import DatabaseSession
from .._adapters._sessions import open_session
from .._event import Event
from .._rpc._calls import Steps
from ._counts import Counters, InboxCounts, to_prometheus
from ._ordering import Applied, Applier, Handler, Order, newer_event, remember
from ._outbox import check_names, require_transaction
from ._privileges import Privileges


@dataclass(frozen=True)
class Window:
    """For how long an event can come again. An inbox remembers events for the sum."""

    retries: timedelta
    """The longest time between the first and the last attempt to deliver an event."""
    outage: timedelta
    """The longest time in which the consumer or the broker is down."""
    redrive: timedelta
    """The age at which dead letters are published again, at most."""
    replay: timedelta
    """The age from which events are read again on purpose, at most."""

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if not isinstance(value, timedelta) or value < timedelta():
                raise ValueError(f"{name} is {value!r}, must be a timedelta that is not negative")

    def total(self) -> timedelta:
        return self.retries + self.outage + self.redrive + self.replay


class Effect(Enum):
    """How far an effect outside the database has got."""

    NEW = "new"
    """It has not begun. Commit, cause it, then call `finish_effect`."""
    INTERRUPTED = "interrupted"
    """It has begun, and its end is unknown: a consumer died, or another one is at work."""
    FINISHED = "finished"

    def __bool__(self) -> bool:
        raise TypeError("an effect has three states: compare it with Effect.NEW, INTERRUPTED or FINISHED")


class BaseInbox:
    _is_async = False

    def __init__(self, consumer: str, window: Window | None = None):
        if window is not None and not isinstance(window, Window):
            raise TypeError(f"the window must be a verdict.Window, got {type(window).__name__}")
        self._consumer, self._window = consumer, window
        self._counters, self._privileges = Counters(), Privileges()

    def counts(self) -> InboxCounts:
        """What this object has counted, also in transactions that were rolled back."""
        return InboxCounts(self._counters.applied, self._counters.repeated)

    @staticmethod
    def metrics(inboxes: Iterable[BaseInbox]) -> str:
        """The counts in Prometheus's text format. Those of one consumer are added up."""
        return to_prometheus([(inbox._consumer, inbox.counts()) for inbox in inboxes])

    def _open(self, connection: Any, *, in_transaction: bool = False, **names: str) -> Steps[DatabaseSession]:
        session = yield from open_session(connection, is_async=self._is_async, user="Inbox")
        check_names(session.driver, consumer=self._consumer, **names)
        if in_transaction:
            yield from require_transaction(session.driver, "a failure would lose the event")
        return session

    def _once(self, connection: Any, event: Event) -> Steps[bool]:
        driver = (yield from self._open(connection, in_transaction=True)).driver
        return self._counters.record((yield from remember(driver, self._consumer, event)))

    def _newer(self, connection: Any, key: str, version: int) -> Steps[bool]:
        driver = (yield from self._open(connection, in_transaction=True, key=key)).driver
        insert = "INSERT INTO verdict_inbox_key (consumer, event_key, version) VALUES (?, ?, ?)"
        if (yield from driver.insert_new(insert, self._consumer, key, version)):
            return self._counters.record(True)
        update = "UPDATE verdict_inbox_key SET version = ? WHERE consumer = ? AND event_key = ? AND version < ?"
        result = yield from driver.execute(update, version, self._consumer, key, version)
        return self._counters.record(result.changed == 1)

    def _newer_event(self, connection: Any, event: Event) -> Steps[bool]:
        driver = (yield from self._open(connection, in_transaction=True, key=event.key)).driver
        return self._counters.record((yield from newer_event(driver, self._consumer, event)))

    def _apply(self, connection: Any, event: Event, order: Order, handler: Handler) -> Steps[Applied]:
        if not isinstance(order, Order):
            raise TypeError(f"the order must be verdict.Order.ANY, ARRIVAL or VERSION, got {order!r}")
        session = yield from self._open(connection, in_transaction=True, key=event.key)
        applier = Applier(session, self._consumer, connection, handler, self._counters, self._privileges)
        applied = yield from applier.apply(event, order)
        yield from session.run_deferred_commit()
        if applied is Applied.BEFORE:
            self._counters.record(False)
        return applied

    def _apply_released(self, connection: Any, handler: Handler) -> Steps[int]:
        session = yield from self._open(connection, in_transaction=True)
        applier = Applier(session, self._consumer, connection, handler, self._counters, self._privileges)
        applied = yield from applier.apply_released()
        yield from session.run_deferred_commit()
        return applied

    def _begin_effect(self, connection: Any, event: Event) -> Steps[Effect]:
        driver = (yield from self._open(connection)).driver
        if self._counters.record((yield from remember(driver, self._consumer, event, finished=False))):
            return Effect.NEW
        query = "SELECT finished FROM verdict_inbox WHERE consumer = ? AND id = ?"
        finished = yield from driver.value(query, self._consumer, str(event.id))
        return Effect.FINISHED if finished == 1 else Effect.INTERRUPTED

    def _finish_effect(self, connection: Any, event: Event) -> Steps[None]:
        driver = (yield from self._open(connection)).driver
        update = "UPDATE verdict_inbox SET finished = 1 WHERE consumer = ? AND id = ?"
        yield from driver.execute(update, self._consumer, str(event.id))

    def _position(self, connection: Any, log: str) -> Steps[int]:
        driver = (yield from self._open(connection, log=log)).driver
        query = "SELECT position FROM verdict_inbox_log WHERE consumer = ? AND log = ?"
        return (yield from driver.value(query, self._consumer, log)) or 0

    def _advance(self, connection: Any, log: str, start: int, end: int) -> Steps[bool]:
        driver = (yield from self._open(connection, in_transaction=True, log=log)).driver
        insert = "INSERT INTO verdict_inbox_log (consumer, log, position) VALUES (?, ?, ?)"
        if start == 0 and (yield from driver.insert_new(insert, self._consumer, log, end)):
            return True
        # MariaDB and MySQL do not count a row that stays the same.
        if start == end:
            return (yield from self._position(connection, log)) == start
        update = "UPDATE verdict_inbox_log SET position = ? WHERE consumer = ? AND log = ? AND position = ?"
        return (yield from driver.execute(update, end, self._consumer, log, start)).changed == 1

    def _clean(self, connection: Any) -> Steps[int]:
        if self._window is None:
            raise ValueError("an inbox without a window can't forget events: pass verdict.Window to its constructor")
        driver, consumer = (yield from self._open(connection)).driver, self._consumer
        newest = yield from driver.value("SELECT MAX(written_at) FROM verdict_inbox WHERE consumer = ?", consumer)
        before = max((newest or 0) - self._window.total() // timedelta(microseconds=1), -(2**63))
        delete = """DELETE FROM verdict_inbox WHERE consumer = ? AND written_at < ? AND finished = 1
            AND id NOT IN (SELECT id FROM verdict_inbox_parked WHERE consumer = ?)"""
        return (yield from driver.execute(delete, consumer, before, consumer)).changed
