"""A result of MariaDB or MySQL that is read row by row, on a connection that several sessions share.

The driver drops the unread rows before the next statement, and the reader would take that for the end. So they are
first read into memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any, Protocol

# Of PyMySQL and mysqlclient.
_UNBUFFERED_CLASSES = {"SSCursor", "CursorUseResultMixIn"}


def is_unbuffered(cursor: Any) -> bool:
    """SQLAlchemy's adapters for asyncio have the attribute."""
    if getattr(cursor, "server_side", False):
        return True
    return any(kind.__name__ in _UNBUFFERED_CLASSES for kind in cursor.__class__.__mro__)


class _Connection(Protocol):
    stream: Stream | None

    def using(self) -> AbstractContextManager[None]: ...


class Stream:
    """Has the cursor's methods that read. A thread or task may send a statement between any two calls."""

    METHODS = ("fetchone", "fetchmany", "fetchall", "close")

    def __init__(self, cursor: Any, connection: _Connection):
        self._cursor, self._connection = cursor, connection
        self._rest: deque[Any] | None = None
        """None while the rows come from the connection, and after an error in reading them."""
        self._is_broken = False

    def free_connection(self) -> None:
        """The caller is using the connection."""
        self._connection.stream = None
        try:
            self._rest = deque(self._cursor.fetchall())
        except BaseException:
            self._is_broken = True
            raise

    def _fetch(self, count: int | None) -> list[Any]:
        with self._connection.using():
            if self._is_broken:
                raise RuntimeError("the stream has lost rows, because reading them has failed: run its query again")
            if self._rest is None:
                return list(self._cursor.fetchall() if count is None else self._cursor.fetchmany(count))
            rest = self._rest
            return [rest.popleft() for _ in range(len(rest) if count is None else min(count, len(rest)))]

    def fetchone(self) -> Any:
        return next(iter(self._fetch(1)), None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return self._fetch(size or self._cursor.arraysize)

    def fetchall(self) -> list[Any]:
        return self._fetch(None)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.fetchone, None)

    def close(self) -> None:
        with self._connection.using():
            if self._connection.stream is self:
                self._connection.stream = None
            self._rest = deque()
            self._cursor.close()
