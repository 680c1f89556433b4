"""Applies the events of a key in an order, and parks those that can't be applied now. See inbox/apply.rs in Rust."""

from __future__ import annotations

import contextlib
import json
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any

from .._adapters._session import HANDLER_ENDED, DatabaseSession
from .._core._values import as_text
from .._db._drivers import Driver, error_code
from .._db._errors import conflict_code
from .._event import Event, to_headers
from .._participant._rules import raise_if_error
from .._rpc._calls import Steps
from ..contract import Refusal
from ._counts import Counters
from ._privileges import MARK_ID, MARK_PARKED, Privileges
from ._version_records import VersionRecords

_log = logging.getLogger("verdict")

Handler = Callable[[Any, Event], object]

# Why an event is parked that was not refused: an earlier one has not arrived, or is parked.
_EARLY, _BEHIND = "early", "behind"
# Why an event is parked whose version is known under another id.
_WENT_BACK = "the producer went back: another event had this version"
_BEFORE_FIRST_PLACE = -(2**63)
_OF_KEY, _OF_ID = "WHERE consumer = ? AND event_key = ?", "WHERE consumer = ? AND id = ?"
_SET_VERSION = f"UPDATE verdict_inbox_key SET version = ? {_OF_KEY}"
# Marks of an event whose handler runs: in `finished`, in the version of its key, or as the reason of its parked row.
# The call overwrites the mark or is rolled back, so it becomes durable only if the handler commits by itself.
_RUNNING = 2
_VERSION_OFFSET, _LOWEST_VERSION = 9 * 10**18, -4 * 10**18
_BLOCKED = "blocked: its handler ended the transaction"
_OWN_REASONS = (_EARLY, _BEHIND, _BLOCKED, _WENT_BACK)


class Order(Enum):
    """In which order a consumer applies the events of a key. The values are those of the column `apply_order`."""

    ANY = 0
    """A refused event holds back no other."""
    ARRIVAL = 1
    """A refused event holds back the later ones of its key."""
    VERSION = 2
    """1, 2, 3 … An event that arrives early is parked until those before it are applied.

    So is a new event with a known version, until an operator decides: its producer went back in time.
    """


class Applied(Enum):
    """What `Inbox.apply` has done with an event. Commit and acknowledge it in each case."""

    NOW = "now"
    BEFORE = "before"
    """It was applied or parked before."""
    PARKED = "parked"
    """It was refused, waits for an earlier event of its key, or has the version of another event."""

    def __bool__(self) -> bool:
        return self is Applied.NOW


@dataclass(frozen=True)
class _Parked:
    event: Event
    place: int
    order: Order
    reason: str
    is_released: bool

    def is_due(self, last_version: int) -> bool:
        match self.order:
            case Order.ANY:
                return self.is_released
            case Order.ARRIVAL:
                return self.is_released or self.reason == _BEHIND
            case Order.VERSION:
                return self.place == last_version + 1 and (self.is_released or self.reason == _EARLY)


def remember(driver: Driver, consumer: str, event: Event, *, finished: int = 1) -> Steps[bool]:
    """Returns False if the event was remembered before."""
    insert = "INSERT INTO verdict_inbox (consumer, id, written_at, finished) VALUES (?, ?, ?, ?)"
    return driver.insert_new(insert, consumer, str(event.id), event.written_at, int(finished))


def newer_event(driver: Driver, consumer: str, event: Event) -> Steps[bool]:
    """Returns False if a later state of the event's key, or this one, was applied."""
    records = VersionRecords(driver, consumer)
    version = event.version or 0
    last = yield from _lock_key(driver, consumer, event.key, initial=version - 1)
    if (yield from records.is_repeat(event, version, last)):
        return False
    if version <= last:
        text = "%r received event %s of key %r with a known version: its producer went back"
        _log.warning(text, consumer, event.id, event.key)
        if not (yield from records.is_written_after(event, last)):
            return False
    yield from driver.execute(_SET_VERSION, version, consumer, event.key)
    yield from records.add(event, version, last)
    return True


def _lock_key(driver: Driver, consumer: str, key: str, *, initial: int = 0) -> Steps[int]:
    """One consumer at a time works on a key. Returns the last applied version, and `initial` for a new key."""
    existing = "ON CONFLICT (consumer, event_key) DO UPDATE SET version = verdict_inbox_key.version"
    if driver.dialect == "mysql":
        existing = "ON DUPLICATE KEY UPDATE version = version"
    insert = f"INSERT INTO verdict_inbox_key (consumer, event_key, version) VALUES (?, ?, ?) {existing}"
    yield from driver.execute(insert, consumer, key, initial)
    lock = "" if driver.dialect == "sqlite" else "FOR UPDATE"
    return int((yield from driver.value(f"SELECT version FROM verdict_inbox_key {_OF_KEY} {lock}", consumer, key)))


def _blocked(event: Event) -> RuntimeError:
    return RuntimeError(f"event {event.id} of key {event.key!r} is blocked, because {HANDLER_ENDED}")


def _is_savepoint_lost(error: BaseException | None) -> bool:
    """False if MariaDB has rolled back after a conflict. Frameworks wrap the driver's errors."""
    is_lost = False
    while error is not None:
        code = error_code(error).partition(" ")[0]
        if code in ("1213", "1020"):
            return False
        # 1305 also stands for a missing procedure.
        is_lost |= code in ("3B001", "25P01") or (code == "1305" and "SAVEPOINT" in str(error))
        is_lost |= "no such savepoint" in str(error)
        error = error.__context__
    return is_lost


class Applier:
    """One call in a consumer's transaction. The handler gets `connection`, as the application has passed it."""

    def __init__(
        self,
        session: DatabaseSession,
        consumer: str,
        connection: Any,
        handler: Handler,
        counters: Counters,
        privileges: Privileges,
    ):
        self._session, self._db, self._consumer = session, session.driver, consumer
        self._connection, self._handler, self._counters, self._privileges = connection, handler, counters, privileges
        self._records = VersionRecords(self._db, consumer)
        self._for_update = "" if self._db.dialect == "sqlite" else "FOR UPDATE"

    def apply(self, event: Event, order: Order) -> Steps[Applied]:
        if order is Order.VERSION and event.version is not None and event.version >= 1:
            return (yield from self._apply_version(event, event.version))
        if order is Order.ARRIVAL:
            yield from self._lock_key(event.key)
        yield from self._privileges.require(self._db, MARK_ID)
        if not (yield from self._mark_id(event)):
            if (yield from self._is_blocked(event)):
                raise _blocked(event)
            return Applied.BEFORE
        applied = Applied.NOW
        if order is Order.VERSION:
            applied = yield from self._park(event, Order.ANY, "the message has no version of 1 or more")
        elif order is Order.ARRIVAL and (yield from self._next_place(event.key, _BEFORE_FIRST_PLACE)) is not None:
            applied = yield from self._park(event, order, _BEHIND)
        elif (reason := (yield from self._run_handler(event, self._mark_id, is_marked=True))) is not None:
            applied = yield from self._park(event, order, reason)
        yield from self._db.execute(f"UPDATE verdict_inbox SET finished = 1 {_OF_ID}", self._consumer, str(event.id))
        return applied

    def _apply_version(self, event: Event, version: int) -> Steps[Applied]:
        last = yield from self._lock_key(event.key)
        if last < _LOWEST_VERSION:
            raise _blocked(event)
        if (yield from self._records.is_repeat(event, version, last)):
            return Applied.BEFORE
        same_version = [
            each for each in (yield from self._parked_at(event.key, version)) if each.order is Order.VERSION
        ]
        if own := next((each for each in same_version if each.event.id == event.id), None):
            if own.reason == _BLOCKED:
                raise _blocked(event)
            return Applied.BEFORE
        if version <= last:
            # Later versions would be applied over the gap. So the key goes back with its producer, and they are early.
            yield from self._set_version(event.key, version - 1)
            return (yield from self._park(event, Order.VERSION, _WENT_BACK))
        if same_version:
            return (yield from self._park(event, Order.VERSION, _WENT_BACK))
        if version > last + 1:
            return (yield from self._park(event, Order.VERSION, _EARLY))
        if (reason := (yield from self._run_handler(event, self._mark_key))) is not None:
            return (yield from self._park(event, Order.VERSION, reason))
        yield from self._set_version(event.key, version)
        yield from self._records.add(event, version, last)
        yield from self._apply_parked(event.key, version)
        return Applied.NOW

    def _mark_id(self, event: Event) -> Steps[bool]:
        return remember(self._db, self._consumer, event, finished=_RUNNING)

    def _mark_key(self, event: Event) -> Steps[Any]:
        update = f"UPDATE verdict_inbox_key SET version = version - ? {_OF_KEY} AND version >= ?"
        return self._db.execute(update, _VERSION_OFFSET, self._consumer, event.key, _LOWEST_VERSION)

    def _park_again(self, event: Event, reason: str = _BLOCKED) -> Steps[Any]:
        update = f"UPDATE verdict_inbox_parked SET reason = ?, released = 0 {_OF_ID}"
        return self._db.execute(update, reason, self._consumer, str(event.id))

    def _is_blocked(self, event: Event) -> Steps[bool]:
        """For an event that is remembered."""
        query = f"SELECT finished, (SELECT reason FROM verdict_inbox_parked {_OF_ID}) FROM verdict_inbox {_OF_ID}"
        key = (self._consumer, str(event.id))
        # The lock is only for a row that is newer than the snapshot: with it, two repeats in MySQL can deadlock.
        for lock in ("", self._for_update):
            if rows := (yield from self._db.execute(f"{query} {lock}", *key, *key)).rows:
                finished, reason = rows[0]
                return bool(finished == _RUNNING or as_text(reason or "") == _BLOCKED)
        return False

    def apply_released(self) -> Steps[int]:
        keys = """SELECT DISTINCT event_key FROM verdict_inbox_parked WHERE consumer = ? AND released = 1
            ORDER BY event_key LIMIT 100"""
        applied = 0
        for (key,) in (yield from self._db.execute(keys, self._consumer)).rows:
            last = yield from self._lock_key(as_text(key))
            applied += yield from self._apply_parked(as_text(key), last)
        return applied

    def _apply_parked(self, key: str, last: int) -> Steps[int]:
        """The key is locked, and `last` is its version."""
        applied = 0
        place = _BEFORE_FIRST_PLACE
        while (next_place := (yield from self._next_place(key, place))) is not None:
            place = next_place
            for found in (yield from self._parked_at(key, place)):
                parked = found
                if parked.order is Order.VERSION and place <= last:
                    last = place - 1
                    parked = yield from self._go_back_to(parked)
                if parked.is_due(last) and (yield from self._retry(parked)):
                    yield from self._delete(parked)
                    applied += 1
                    if parked.order is Order.VERSION:
                        yield from self._set_version(key, place)
                        yield from self._records.add(parked.event, place, last)
                        last = place
                elif parked.order is not Order.ANY:
                    # The others follow this one. Until then the key must not keep other keys from their turn.
                    update = f"UPDATE verdict_inbox_parked SET released = 0 {_OF_KEY} AND released = 1"
                    yield from self._db.execute(update, self._consumer, key)
                    return applied
        return applied

    def _go_back_to(self, parked: _Parked) -> Steps[_Parked]:
        """Another event has taken the version of a parked one. Makes it the next again, for an operator to decide."""
        yield from self._set_version(parked.event.key, parked.place - 1)
        if parked.reason != _EARLY or parked.is_released:
            return parked
        yield from self._park_again(parked.event, _WENT_BACK)
        self._log_parked(parked.event, _WENT_BACK)
        return replace(parked, reason=_WENT_BACK)

    def _retry(self, parked: _Parked) -> Steps[bool]:
        yield from self._privileges.require(self._db, MARK_PARKED)
        # A redrive of all keys must not repeat the work of a blocked event.
        is_blocked = parked.reason == _BLOCKED
        reason = _BLOCKED if is_blocked else (yield from self._run_handler(parked.event, self._park_again))
        if reason is not None:
            yield from self._park_again(parked.event, reason)
            self._log_parked(parked.event, reason)
        return reason is None

    def _run_handler(
        self, event: Event, mark: Callable[[Event], Steps[Any]], *, is_marked: bool = False
    ) -> Steps[str | None]:
        """If the handler refuses the event, undoes what it has changed and returns the reason."""

        def work(_: object) -> Steps[None]:
            if not is_marked:
                yield from mark(event)
            raise_if_error((yield self._handler(self._connection, event)))

        try:
            yield from self._session.in_savepoint(work)
        except Refusal as refusal:
            return f"refused: {refusal.text}" if refusal.text in _OWN_REASONS else refusal.text
        except Exception as error:
            if not _is_savepoint_lost(error):
                # After a conflict, MariaDB has rolled back everything. In any case the handler's error matters more.
                if not conflict_code(error):
                    with contextlib.suppress(Exception):
                        yield from self._forget(event, has_own_row=is_marked)
                raise
            # A ROLLBACK has removed the mark. If the later statements have committed by themselves, so do these.
            with contextlib.suppress(Exception):
                if self._session.has_connection():
                    yield from self._lock_key(event.key)
                    yield from mark(event)
            raise RuntimeError(f"event {event.id} of key {event.key!r} has failed, because {HANDLER_ENDED}") from error
        self._counters.record(True)
        return None

    def _forget(self, event: Event, *, has_own_row: bool) -> Steps[None]:
        """Undoes a handler that has failed, and its mark. The application may go on, and commit."""
        yield from self._session.undo_failed_work()
        if has_own_row:
            delete = f"DELETE FROM verdict_inbox {_OF_ID} AND finished = {_RUNNING}"
            yield from self._db.execute(delete, self._consumer, str(event.id))

    def _log_parked(self, event: Event, reason: str) -> None:
        _log.warning("%r parked event %s of key %r: %r", self._consumer, event.id, event.key, reason)

    def _lock_key(self, key: str) -> Steps[int]:
        return _lock_key(self._db, self._consumer, key)

    def _set_version(self, key: str, version: int) -> Steps[None]:
        yield from self._db.execute(_SET_VERSION, version, self._consumer, key)

    def _delete(self, parked: _Parked) -> Steps[None]:
        yield from self._db.execute(f"DELETE FROM verdict_inbox_parked {_OF_ID}", self._consumer, str(parked.event.id))

    def _park(self, event: Event, order: Order, reason: str) -> Steps[Applied]:
        place = event.version
        if order is not Order.VERSION:
            yield from self._lock_key(event.key)
            last = f"SELECT place FROM verdict_inbox_parked {_OF_KEY} ORDER BY place DESC LIMIT 1 {self._for_update}"
            place = ((yield from self._db.value(last, self._consumer, event.key)) or 0) + 1
        if reason not in (_EARLY, _BEHIND):
            self._log_parked(event, reason)
        insert = """INSERT INTO verdict_inbox_parked
            (consumer, id, event_key, place, apply_order, topic, payload, headers, reason, released, parked_at)
            VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, 0, ?)"""
        position = (self._consumer, str(event.id), event.key, place, order.value)
        content = (event.topic, event.payload, json.dumps(to_headers(event)))
        yield from self._db.insert_new(insert, *position, *content, reason, time.time_ns() // 1000)
        return Applied.PARKED

    def _next_place(self, key: str, after: int) -> Steps[int | None]:
        query = f"SELECT place FROM verdict_inbox_parked {_OF_KEY} AND place > ? ORDER BY place LIMIT 1"
        return self._db.value(f"{query} {self._for_update}", self._consumer, key, after)

    def _parked_at(self, key: str, place: int) -> Steps[list[_Parked]]:
        """In the order in which they were written. There are several if a producer has used a version again."""
        query = f"""SELECT id, apply_order, reason, released, payload, headers FROM verdict_inbox_parked
            {_OF_KEY} AND place = ? ORDER BY parked_at, id {self._for_update}"""
        result = yield from self._db.execute(query, self._consumer, key, place)
        parked = []
        for event_id, order, reason, released, payload, headers in result.rows:
            try:
                event = Event.read(json.loads(headers), bytes(payload))
                parked.append(_Parked(event, place, Order(order), as_text(reason), released == 1))
            except ValueError as error:
                text = f"the parked event {event_id} of key {key!r} is damaged: repair or delete its row"
                raise RuntimeError(text) from error
        return sorted(parked, key=lambda each: each.event.written_at)
