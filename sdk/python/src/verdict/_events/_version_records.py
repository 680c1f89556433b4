"""Which event had which version of a key. All SDKs use the ids and rules of inbox/version_records.rs in Rust.

A producer whose database goes back in time uses versions again, so a known version does not prove a repeat. Each
applied version therefore gets a row in `verdict_inbox`. It is cleaned like any id, except a key's latest one.
"""

from __future__ import annotations

import hashlib
import logging
from dataclasses import dataclass

from .._core._values import as_text
from .._db._drivers import Driver
from .._event import Event
from .._rpc._calls import Steps

_log = logging.getLogger("verdict")

# In `finished`, for the latest version of a key. No release cleans such a row.
_KEPT = 3
# An id has digits for the key, the version and the event, in this order. So the records of a key sort by version.
_KEY_DIGITS = 15
_EVENT_DIGITS = 5
# Danish and Norwegian collations sort "aa" after "z".
_WITHOUT_A = str.maketrans("abcdef", "bcdefg")
_MIN_VERSION = -(2**63)
_MAX_VERSION = 2**63 - 1
# In PostgreSQL an event has the time at which its transaction began, so it can seem newer than a higher version.
# A lead of less than this proves nothing.
_OVERLAP_MICROS = 60_000_000
_BETWEEN = "WHERE consumer = ? AND id BETWEEN ? AND ?"


@dataclass(frozen=True)
class _VersionRecord:
    id: str
    written_at: int

    @classmethod
    def of(cls, event: Event, version: int) -> _VersionRecord:
        return cls(_prefix(event.key, version) + _digest(str(event.id), _EVENT_DIGITS), event.written_at)

    def has_same_version(self, other: _VersionRecord) -> bool:
        return self.id[:-_EVENT_DIGITS] == other.id[:-_EVENT_DIGITS]


class VersionRecords:
    """Those of one consumer. The caller has locked the event's key, whose version is `last`."""

    def __init__(self, driver: Driver, consumer: str) -> None:
        self._db = driver
        self._consumer = consumer
        self._for_update = "" if driver.dialect == "sqlite" else "FOR UPDATE"

    def is_repeat(self, event: Event, version: int, last: int) -> Steps[bool]:
        own = _VersionRecord.of(event, version)
        is_known_version = version <= last
        records = yield from self._read_from(event.key, version, lock="")
        # A record may be newer than the snapshot. The lock is only for that: with it, two new keys can deadlock.
        if is_known_version and own not in records:
            records = yield from self._read_from(event.key, version, lock=self._for_update)
        if own in records:
            return True
        if not records:
            return is_known_version
        lead = own.written_at - max(record.written_at for record in records)
        if own.has_same_version(records[0]):
            # An older event has lost its record, or comes from a producer whose clock is behind.
            return lead < 0 and not (yield from self._has_earlier(event, version))
        if lead <= 0:
            return True
        if lead >= _OVERLAP_MICROS:
            return False
        is_unclear = is_known_version or not (yield from self._has_earlier(event, version))
        if is_unclear:
            text = "written shortly after a higher version: check whether its producer went back"
            _log.warning("%r skipped event %s of key %r, %s", self._consumer, event.id, event.key, text)
        return is_unclear

    def is_written_after(self, event: Event, last: int) -> Steps[bool]:
        """Whether an event was written after the one that has given its key the version `last`."""
        records = yield from self._read_from(event.key, last, lock=self._for_update)
        return all(record.written_at < event.written_at for record in records)

    def add(self, event: Event, version: int, last: int) -> Steps[None]:
        """Records that an event has moved its key from the version `last` to `version`."""
        insert = "INSERT INTO verdict_inbox (consumer, id, written_at, finished) VALUES (?, ?, ?, ?)"
        record = _VersionRecord.of(event, version)
        yield from self._db.insert_new(insert, self._consumer, record.id, record.written_at, _KEPT)
        # The record of a higher version stays: it tells the events of undone transactions from new ones.
        if last < version:
            update = f"UPDATE verdict_inbox SET finished = 1 {_BETWEEN}"
            yield from self._db.execute(update, self._consumer, _first_id(event.key, last), _last_id(event.key, last))

    def _read_from(self, key: str, version: int, *, lock: str) -> Steps[list[_VersionRecord]]:
        """The records of the lowest version that has some, from `version` on."""
        query = f"SELECT id, written_at FROM verdict_inbox {_BETWEEN} ORDER BY id LIMIT 16 {lock}"
        end = _last_id(key, _MAX_VERSION)
        result = yield from self._db.execute(query, self._consumer, _first_id(key, version), end)
        records = [_VersionRecord(as_text(record_id), written_at) for record_id, written_at in result.rows]
        return [record for record in records if record.has_same_version(records[0])]

    def _has_earlier(self, event: Event, version: int) -> Steps[bool]:
        """Cleaning goes by age. If it has left an earlier record of the key, it has not deleted one of this event."""
        query = f"SELECT id FROM verdict_inbox {_BETWEEN} AND written_at <= ? AND finished = 1 LIMIT 1"
        first = _first_id(event.key, _MIN_VERSION)
        found = yield from self._db.value(query, self._consumer, first, _first_id(event.key, version), event.written_at)
        return found is not None


def _first_id(key: str, version: int) -> str:
    return _prefix(key, version) + "0" * _EVENT_DIGITS


def _last_id(key: str, version: int) -> str:
    return _prefix(key, version) + "g" * _EVENT_DIGITS


def _prefix(key: str, version: int) -> str:
    return _digest(key, _KEY_DIGITS) + f"{version - _MIN_VERSION:016x}".translate(_WITHOUT_A)


def _digest(text: str, length: int) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:length].translate(_WITHOUT_A)
