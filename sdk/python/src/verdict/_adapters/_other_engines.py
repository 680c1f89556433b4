"""A session of SQLAlchemy commits its other engines outside of the transaction, so they may only read."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

ENLISTED = "_verdict_is_enlisted"
"""An attribute of a connection while it is in a branch."""

_WRITE = re.compile(r"(\s|/\*.*?\*/|--[^\n]*\n)*(INSERT|UPDATE|DELETE|REPLACE|MERGE|TRUNCATE)\b", re.I | re.S)
# A read with FOR UPDATE has a transaction number too, but no such lock.
_FIND_WRITE = """SELECT 1 WHERE pg_current_xact_id_if_assigned() IS NOT NULL AND EXISTS (SELECT FROM pg_locks
    WHERE pid = pg_backend_pid() AND locktype = 'relation' AND mode NOT IN ('AccessShareLock', 'RowShareLock'))"""


def describe_engines(engines: Iterable[Any]) -> str:
    """A whole URL may contain a password."""
    names = sorted({f"{engine.name} {engine.url.database or ''}".strip() for engine in engines})
    return f"an engine of the session that is not enlisted ({', '.join(names)})"


def _refusal(connection: Any) -> ValueError:
    return ValueError(
        f"a write to {describe_engines([connection.engine])} would commit outside of the transaction: "
        'enlist one session for each engine, or pass other_engines="local" to `enlist_database`'
    )


def is_write(sql: str, context: Any) -> bool:
    return bool(getattr(context, "is_crud", False) or _WRITE.match(sql))


def refuse_write(connection: Any, _cursor: object, sql: str, _values: object, context: Any, _is_many: bool) -> None:
    """A listener of `before_cursor_execute`."""
    if is_write(sql, context) and not getattr(connection, ENLISTED, False):
        raise _refusal(connection)


def refuse_unseen_writes(connection: Any, *, was_in_use: bool) -> None:
    """For those from before the session was enlisted, and in PostgreSQL for those of functions."""
    if getattr(connection, ENLISTED, False):
        return
    if connection.dialect.name == "postgresql":
        if connection.exec_driver_sql(_FIND_WRITE).first() is not None:
            raise _refusal(connection)
    # sqlite3 begins a transaction with the first write. MariaDB and MySQL do not show whether theirs has written.
    elif was_in_use and getattr(connection.connection.driver_connection, "in_transaction", True):
        raise ValueError(
            f"{describe_engines([connection.engine])} had an open transaction, which may have written: "
            'commit before `enlist_database`, or pass it other_engines="local"'
        )
