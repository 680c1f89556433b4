"""One interface to database drivers, for branches, the outbox and the inbox.

`Driver` works with a DB-API connection. An adapter overrides what its library does differently. Methods yield what they
wait for: see _calls.py. No library is imported before the application has passed one of its objects.
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from types import FrameType
from typing import Any, Literal, NamedTuple

from .._core._proxies import unwrap
from .._rpc._calls import Steps
from ._patches import EndHandler, Patches

LIBPQ_IDLE = 0
_NO_SUCH_SAVEPOINT, _NO_TRANSACTION = 1305, "25P01"
_CURSOR_PACKAGES = ("psycopg", "pymysql.", "django.")


class Result(NamedTuple):
    """The reply to a statement."""

    rows: list[tuple[Any, ...]]
    changed: int
    status: str = ""
    """PostgreSQL's command tag."""


class Driver:
    """A connection. One of an unknown library is taken for PostgreSQL, and serves only the outbox and the inbox."""

    dialect: Literal["postgres", "mysql", "sqlite"] = "postgres"
    placeholder = "%s"
    is_async = False
    can_prepare = False
    is_returned = False
    """Whether its pool is known to have taken it back."""

    def __init__(self, raw: Any):
        self.raw = raw

    def identity(self) -> object:
        """The same object each time that a pool hands out this connection."""
        return unwrap(self.raw)

    def enter_branch(self, patches: Patches) -> None:
        """The first step of enlisting, also beneath a framework. Raises if the library's version is not supported."""

    def intercept_end(self, branch: EndHandler, patches: Patches) -> bool:
        """Call it before the branch begins. Returns whether the library's `commit` is stopped."""
        return False

    def watch_texts(self, see: Callable[[str], None], patches: Patches) -> bool:
        """Shows each text for PostgreSQL to `see` before it is sent. Returns False if the library offers no way."""
        return False

    def is_pool(self, caller: FrameType) -> bool:
        """Whether a call of `rollback` comes from a pool that takes the connection back."""
        return False

    def block_writes(self, patches: Patches) -> None:
        """Makes a connection for asyncio refuse a commit, and statements with autocommit."""

    def wait_until_free(self) -> Steps[None]:
        """Raises `Refusal` if the branch's next statement would wait forever for a half-read stream."""
        yield from ()

    def execute(self, sql: str, *values: object) -> Steps[Result]:
        """Runs a statement that has `?` for each value."""
        with closing(self._cursor()) as cursor:
            yield cursor.execute(*self._arguments(cursor, sql, values))
            return read_result(cursor, cursor.fetchall() if cursor.description else [])

    def execute_all(self, *statements: str) -> Steps[Result]:
        """Runs statements of PostgreSQL that have no values, in one round trip where the library can.

        Only the last one may be a query.
        """
        return self.execute("; ".join(statements))

    def control(self, *statements: str) -> Steps[Result]:
        """Like `execute_all`, for what every branch sends. Numbers in rows may be text.

        It begins no transaction after PREPARE TRANSACTION.
        """
        return self.execute_all(*statements)

    def skips_cursor(self) -> bool:
        """Whether `control` does without a cursor, and lets other branches go on while it waits.

        A cursor class that the application has made or patched sees all statements.
        """
        return False

    def has_written(self) -> bool:
        """Whether the open transaction was seen to change rows. If so, `control` takes a query in any place."""
        return False

    def application_name(self) -> str:
        """The value that PostgreSQL has last reported. It takes no round trip."""
        return ""

    def begin_with(self, *statements: str) -> Steps[Result]:
        yield from self.begin()
        return (yield from self.execute_all(*statements))

    def _cursor(self) -> Any:
        return self.raw.cursor()

    def _arguments(self, cursor: Any, sql: str, values: Sequence[object]) -> tuple[object, ...]:
        if not values:
            return (sql,)
        # SQLAlchemy's adapter for asyncio wraps psycopg's cursor.
        is_raw = any(kind.__name__ == "RawCursorMixin" for kind in getattr(cursor, "_cursor", cursor).__class__.__mro__)
        return number_placeholders(sql) if is_raw else sql.replace("?", self.placeholder), values

    def value(self, sql: str, *values: object) -> Steps[Any]:
        """The first column of the first row, or None."""
        rows = (yield from self.execute(sql, *values)).rows
        return rows[0][0] if rows else None

    def insert_new(self, sql: str, *values: object) -> Steps[bool]:
        """Runs an INSERT. Returns False if the row exists; the transaction can go on."""
        changed = (yield from self.execute(f"{sql} ON CONFLICT DO NOTHING", *values)).changed
        if changed not in (0, 1):
            raise TypeError(f"{type_name(self.raw)} does not report changed rows: use psycopg")
        return changed == 1

    def commits_at_once(self) -> bool:
        """Whether the next statement would run outside of a transaction."""
        return False

    def may_hide_autocommit(self) -> bool:
        """Whether `commits_at_once` can be wrong, because the library does not show an open transaction."""
        return type(self) is Driver and getattr(self.raw, "autocommit", True) is not False

    def lacks_transaction(self) -> Steps[bool]:
        """Like `commits_at_once`, but asks the server if the library does not tell."""
        if not self.may_hide_autocommit():
            return self.commits_at_once()
        try:
            yield from self.execute("SAVEPOINT verdict_check")
            yield from self.execute("RELEASE SAVEPOINT verdict_check")
        except Exception as error:
            # pg8000 has the server's fields in a dictionary.
            fields = error.args[0] if error.args and isinstance(error.args[0], dict) else {}
            if error_number(error) == _NO_SUCH_SAVEPOINT or _NO_TRANSACTION in (error_code(error), fields.get("C")):
                return True
            raise
        return False

    def begin(self) -> Steps[None]:
        """Makes sure that the next statement runs in a transaction."""
        if self.commits_at_once():
            yield from self.execute(self._begin_statement())

    def _begin_statement(self) -> str:
        return "BEGIN"

    def has_no_transaction(self) -> bool:
        """False also if the library does not tell."""
        return False

    def is_idle(self) -> bool:
        """Whether a COMMIT would surely have nothing of the application's to commit."""
        return self.has_no_transaction()

    def undo_begin(self) -> Steps[None]:
        """After `begin_with` was interrupted."""
        yield from self.execute("ROLLBACK")

    def is_released(self) -> bool:
        """Whether the application has closed the connection, or given it back to its pool."""
        return False

    def execute_alone(self, sql: str, *values: object) -> Steps[Result]:
        """Runs a statement after PREPARE TRANSACTION, without a BEGIN before it."""
        return self.execute(sql, *values)

    def reset(self) -> Steps[None]:
        """Corrects the library's own state after a statement has ended the transaction."""
        yield from ()

    def close(self) -> Steps[None]:
        yield self.raw.close()


class Sqlite(Driver):
    dialect = "sqlite"
    placeholder = "?"

    def _cursor(self) -> Any:
        cursor = self.raw.cursor()
        cursor.row_factory = None
        return cursor

    def commits_at_once(self) -> bool:
        autocommit = self.raw.isolation_level is None or getattr(self.raw, "autocommit", None) is True
        return autocommit and not self.raw.in_transaction


def is_unchanged(cursor_class: Any) -> bool:
    if not cursor_class.__module__.startswith(_CURSOR_PACKAGES):
        return False
    execute = cursor_class.execute
    return str(getattr(execute, "__module__", "")).startswith(_CURSOR_PACKAGES) and not hasattr(execute, "__wrapped__")


def libraries(value: object) -> frozenset[str]:
    """The packages of an object's classes. `__class__` sees through the proxies of tracing libraries."""
    return _packages(value.__class__.__mro__)


@functools.lru_cache
def _packages(kinds: tuple[type, ...]) -> frozenset[str]:
    return frozenset(kind.__module__.partition(".")[0] for kind in kinds)


def type_name(value: object) -> str:
    return f"{value.__class__.__module__}.{value.__class__.__name__}"


def error_number(error: BaseException) -> int:
    """The number of an error that MariaDB or MySQL has sent. 0 for those of the client, which has 2000 to 2999."""
    number = error.args[0] if error.args else 0
    return number if isinstance(number, int) and number >= 1000 and not 2000 <= number < 3000 else 0


def error_code(error: BaseException) -> str:
    """The database's code for an error: `23505`, or `1062 (23000)`. Empty if the database has not sent the error."""
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""
    if number := error_number(error):
        return f"{number} ({state})" if state else str(number)
    return state


def number_placeholders(sql: str) -> str:
    numbers = itertools.count(1)
    return re.sub(r"\?", lambda _: f"${next(numbers)}", sql)


@functools.cache
def begin_statement(level: str | None, read_only: bool | None, deferrable: bool | None) -> str:
    """None leaves the session's default."""
    modes = [
        level and f"ISOLATION LEVEL {level}",
        {True: "READ ONLY", False: "READ WRITE", None: ""}[read_only],
        {True: "DEFERRABLE", False: "NOT DEFERRABLE", None: ""}[deferrable],
    ]
    return " ".join(["BEGIN", *filter(None, modes)])


def read_result(cursor: Any, rows: Sequence[Any]) -> Result:
    plain = [tuple(row.values() if isinstance(row, Mapping) else row) for row in rows]
    return Result(plain, cursor.rowcount, getattr(cursor, "statusmessage", None) or "")
