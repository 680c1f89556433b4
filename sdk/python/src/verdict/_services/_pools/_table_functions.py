"""A function of a branch table has one session. Another one would commit alone, even if the function then refuses."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from ..._adapters._other_engines import is_write

_OWN_SESSION = (
    "{}: in a function of a branch table, this write would commit without the branch's record: use the session that "
    "the function gets. For work that commits by itself, use atomic(independent=True)"
)


@dataclass
class _Function:
    connection: Any
    """None after its end, for the tasks that it has started."""


_running: ContextVar[_Function | None] = ContextVar("verdict_table_function", default=None)
OF_TABLE = "_verdict_is_of_table"
"""An attribute of the connections that branch tables take."""


@contextlib.contextmanager
def in_table_function(connection: Any) -> Iterator[None]:
    token = _running.set(function := _Function(connection))
    try:
        yield
    finally:
        function.connection = None
        # The garbage collector closes abandoned steps in the context of other work.
        with contextlib.suppress(ValueError):
            _running.reset(token)


def refuse_write_beside_table(resource: str, sql: str, context: Any) -> None:
    """For a statement on a named engine, outside of a transaction."""
    function, connection = _running.get(), context.root_connection
    if function is None or function.connection is None or getattr(connection, OF_TABLE, False):
        return
    # The table may have an engine of its own.
    if _database_of(connection) == _database_of(function.connection) and is_write(sql, context):
        raise RuntimeError(_OWN_SESSION.format(resource))


def _database_of(connection: Any) -> tuple[object, ...]:
    url = connection.engine.url
    return url.host, url.port, url.database
