"""What `Outbox` and `AsyncOutbox` do. It yields what it waits for: see _calls.py."""

from __future__ import annotations

import json
import time
import uuid
import zlib
from collections.abc import Mapping
from typing import Any

from .._adapters._sessions import open_session
from .._core._values import encode
from .._db._drivers import Driver, error_number
from .._db._mysql import ACCESS_DENIED, NO_SUCH_TABLE
from .._rpc._calls import Steps

_MAX_MYSQL_NAME = 255
# The size of a TEXT column.
_MAX_MYSQL_HEADERS = 65_535


class BaseOutbox:
    _is_async = False

    def __init__(self, lanes: int | None = None):
        if lanes is not None and lanes < 1:
            raise ValueError(f"lanes is {lanes}, must be at least 1: leave it out to use the database's number")
        self._expected = lanes

    def _add(
        self,
        connection: Any,
        topic: str,
        key: str,
        payload: object,
        version: int | None,
        headers: Mapping[str, str] | None,
        xid: uuid.UUID | None,
    ) -> Steps[uuid.UUID]:
        session = yield from open_session(connection, is_async=self._is_async, user="Outbox")
        driver, event = session.driver, uuid.uuid4()
        check_names(driver, topic=topic, key=key)
        yield from require_transaction(driver, "the event would be published even if its change fails")
        # The lock on the changed row keeps the events of its key in order, so the change has to come first.
        yield from session.flush()
        row = {
            "lane": zlib.crc32(key.encode()) % (yield from self._count_lanes(driver)),
            "id": str(event),
            "topic": topic,
            "`key`" if driver.dialect == "mysql" else "key": key,
            "version": version,
            "payload": encode(payload),
            "headers": _write_headers(driver, headers),
            "xid": xid.bytes if xid else None,
        }
        if driver.dialect == "sqlite":
            row["at"] = time.time_ns() // 1000
        insert = f"INSERT INTO verdict_outbox ({', '.join(row)}) VALUES ({', '.join('?' * len(row))})"
        yield from driver.execute(insert, *row.values())
        return event

    def _count_lanes(self, driver: Driver) -> Steps[int]:
        lanes = yield from _read_lanes(driver)
        if lanes is None:
            # A guess could put the events of a key into two lanes, where they overtake each other.
            if self._expected is None:
                raise PermissionError("cannot read the number of lanes: grant this user SELECT on verdict_relay")
            return self._expected
        if lanes == 0:
            raise RuntimeError("this database has no outbox: run `verdict outbox init`")
        if self._expected not in (None, lanes):
            raise ValueError(f"lanes is {self._expected}, but the database's outbox has {lanes}: leave `lanes` out")
        return lanes


def _write_headers(driver: Driver, headers: Mapping[str, str] | None) -> str:
    """Raises `ValueError` if the relay could not read them: it would publish the event without any."""
    values = dict(headers or {})
    json.dumps(values, ensure_ascii=False, allow_nan=False).encode()
    text = json.dumps(values)
    if driver.dialect == "mysql" and len(text) > _MAX_MYSQL_HEADERS:
        raise ValueError(f"the headers have {len(text)} bytes, this database keeps at most {_MAX_MYSQL_HEADERS}")
    return text


def _read_lanes(driver: Driver) -> Steps[int | None]:
    """0 if there is no outbox. None if the user may write events, but not read the lanes."""
    if driver.dialect == "postgres":
        # An error would abort the application's transaction.
        may_read = yield from driver.value(
            "SELECT has_column_privilege(to_regclass('verdict_relay'), 'lane', 'SELECT')"
        )
        if not may_read:
            return 0 if may_read is None else None
    try:
        if driver.dialect == "sqlite":
            # Takes the write lock. A transaction that has read first does not wait for it, but fails.
            yield from driver.execute("DELETE FROM verdict_outbox WHERE 0")
        return int((yield from driver.value("SELECT COUNT(DISTINCT lane) FROM verdict_relay")))
    except Exception as error:
        if error_number(error) in ACCESS_DENIED:
            return None
        if error_number(error) == NO_SUCH_TABLE or "no such table" in str(error):
            return 0
        raise


def require_transaction(driver: Driver, danger: str) -> Steps[None]:
    if (yield from driver.lacks_transaction()):
        raise ValueError(
            f"the connection has no open transaction, so {danger}: "
            "begin one first, as with `connection.transaction()` or Django's `atomic()`"
        )


def check_names(driver: Driver, **names: object) -> None:
    """Outside of strict mode, MariaDB and MySQL cut a long text without an error."""
    for what, name in names.items():
        if not isinstance(name, str):
            raise TypeError(f"the {what} must be a str, got {type(name).__name__}")
        if driver.dialect == "mysql" and len(name) > _MAX_MYSQL_NAME:
            raise ValueError(f"the {what} has {len(name)} characters, this database keeps at most {_MAX_MYSQL_NAME}")
