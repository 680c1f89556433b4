"""The connections of psycopg 3."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Iterator
from importlib import import_module
from types import FrameType
from typing import Any

from .._core._proxies import is_for_asyncio, unwrap
from .._db._drivers import (
    LIBPQ_IDLE,
    Driver,
    Result,
    begin_statement,
    is_unchanged,
    read_result,
)
from .._db._parallel import SENT
from .._db._patches import EndHandler, Patches
from .._guards._stray_calls import guard_close, guard_commit_and_rollback, refuse_use
from .._rpc._calls import Steps, with_block
from ..contract import Refusal
from ._internals import Internals, missing

# asyncio needs some turns of its loop to close a generator that was dropped.
_STREAM_CHECKS, _STREAM_CHECK_SECONDS = 50, 0.01
_LIBPQ_IN_TRANSACTION = 2
_WRITES = ("INSERT", "UPDATE", "DELETE", "MERGE")
# The methods of a cursor that send a text of the application.
_SENDERS = ("_execute", "_stream_send", "_start_copy")
_OPEN_STREAM = "an open `stream()` or `copy()` blocked the connection, which is closed now: finish it before the commit"


def _probe_exchange(_: object) -> Iterator[str]:
    yield from missing(import_module("psycopg.generators"), execute=1)
    yield from missing(import_module("psycopg.errors"), error_from_result=2)


_GUARDS = Internals("psycopg", "3.3", lambda raw: missing(raw, "_num_transactions", "lock", wait=1))
_EXCHANGE = Internals("psycopg", "3.3", _probe_exchange)


class Psycopg(Driver):
    can_prepare = True

    def __init__(self, raw: Any):
        super().__init__(raw)
        self.is_async = is_for_asyncio(raw)
        self._activity: _Activity | None = None

    def enter_branch(self, patches: Patches) -> None:
        _GUARDS.require(self.raw)
        # A wrapper that hides the connection would not see the waits of its cursors.
        if (owner := getattr(self.raw.wait, "__self__", None)) is not None:
            self._activity = _Activity(owner, self.is_async, patches)

    def intercept_end(self, branch: EndHandler, patches: Patches) -> bool:
        is_guarded = guard_commit_and_rollback(self, branch, patches)
        # A pool may take its connection back on `close`, and then has to find the transaction.
        if is_guarded and not getattr(getattr(self.raw, "_pool", None), "close_returns", False):
            guard_close(self, branch, patches)
        return is_guarded

    def watch_texts(self, see: Callable[[str], None], patches: Patches) -> bool:
        if self._activity is None or not hasattr(sys.modules["psycopg"].Cursor, "_execute_gen"):
            return False
        self._activity.see = see
        return True

    def is_pool(self, caller: FrameType) -> bool:
        tracer = unwrap(self.raw) is not self.raw and type(self.raw).__module__.partition(".")[0]
        while (package := caller.f_globals.get("__name__", "").partition(".")[0]) == tracer and caller.f_back:
            caller = caller.f_back
        return bool(package == "psycopg_pool")

    def block_writes(self, patches: Patches) -> None:
        patches.replace(raw := unwrap(self.raw), "commit", refuse_use)
        if self.commits_at_once():
            patches.replace(raw, "wait", refuse_use)

    def wait_until_free(self) -> Steps[None]:
        if self._activity:
            yield from self._activity.wait_until_free()

    def execute(self, sql: str, *values: object) -> Steps[Result]:
        cursor = self.raw.cursor(row_factory=lambda _: tuple)

        def send(_: object = None) -> Steps[None]:
            # Behind a pooler, the next transaction may get a session with other prepared statements.
            yield cursor.execute(*self._arguments(cursor, sql, values), prepare=False)

        # In a pipeline the reply is read only at the end of a block.
        yield from with_block(self.raw.pipeline(), send) if self.raw.pgconn.pipeline_status else send()
        while cursor.nextset():
            pass
        return read_result(cursor, (yield cursor.fetchall()) if cursor.pgresult.nfields else [])

    def execute_all(self, *statements: str) -> Steps[Result]:
        # A pipeline takes one at a time.
        for sql in statements if self.raw.pgconn.pipeline_status else ["; ".join(statements)]:
            result = yield from self.execute(sql)
        return result

    def skips_cursor(self) -> bool:
        is_plain = is_unchanged(self.raw.cursor_factory) and not self.raw.pgconn.pipeline_status
        return is_plain and _EXCHANGE.exist(self.raw)

    def control(self, *statements: str) -> Steps[Result]:
        if not self.skips_cursor():
            is_alone = len(statements) == 1 and self.has_no_transaction()
            return (yield from (self.execute_alone if is_alone else self.execute_all)(*statements))
        rows, status = yield from _exchange(self.raw, "; ".join(statements), is_async=self.is_async)
        return Result(rows, 0, status)

    def has_written(self) -> bool:
        is_open = self.raw.pgconn.transaction_status == _LIBPQ_IN_TRANSACTION
        return bool(self._activity and self._activity.has_written and is_open and self.skips_cursor())

    def application_name(self) -> str:
        name: bytes = self.raw.pgconn.parameter_status(b"application_name") or b""
        return name.decode("ascii", "backslashreplace")

    def begin_with(self, *statements: str) -> Steps[Result]:
        if self.has_no_transaction() and self.skips_cursor():
            return self.control(self._begin_statement(), *statements)
        return super().begin_with(*statements)

    def commits_at_once(self) -> bool:
        return bool(self.raw.autocommit and self.raw.pgconn.transaction_status == LIBPQ_IDLE)

    def has_no_transaction(self) -> bool:
        return bool(self.raw.pgconn.transaction_status == LIBPQ_IDLE)

    def is_idle(self) -> bool:
        return self.has_no_transaction() and not self.raw.pgconn.pipeline_status

    def _begin_statement(self) -> str:
        level = self.raw.isolation_level
        return begin_statement(level and level.name.replace("_", " "), self.raw.read_only, self.raw.deferrable)

    def is_released(self) -> bool:
        return self.is_returned or (self.raw.closed and not self.raw.broken)

    def begin(self) -> Steps[None]:
        if getattr(self.raw, "_num_transactions", 0):
            raise ValueError("end `with connection.transaction()` first: it would commit the branch")
        yield from super().begin()

    def execute_alone(self, sql: str, *values: object) -> Steps[Result]:
        autocommit = self.raw.autocommit
        yield self.raw.set_autocommit(True)
        try:
            return (yield from self.execute(sql, *values))
        finally:
            yield self.raw.set_autocommit(autocommit)


class AdaptedPsycopg(Driver):
    """SQLAlchemy's blocking adapter for psycopg's `AsyncConnection`. Its cursors have no option `prepare`."""

    def execute(self, sql: str, *values: object) -> Steps[Result]:
        connection = self.raw.driver_connection
        threshold, connection.prepare_threshold = connection.prepare_threshold, None
        try:
            return (yield from super().execute(sql, *values))
        finally:
            connection.prepare_threshold = threshold


class _Activity:
    """Notices writes, and tells a running statement from a half-read stream.

    Both hold psycopg's lock, the stream perhaps forever.
    """

    def __init__(self, connection: Any, is_async: bool, patches: Patches):
        self._connection, self._is_async = connection, is_async
        self._waits = self._idle_checks = 0
        self.has_written = False
        self.see: Callable[[str], None] | None = None
        self._cursor: Any = None
        wait = connection.wait

        def counted(gen: Any, *arguments: Any, **options: Any) -> Any:
            self._begin_wait(gen)
            try:
                return wait(gen, *arguments, **options)
            finally:
                self._end_wait()

        async def counted_async(gen: Any, *arguments: Any, **options: Any) -> Any:
            self._begin_wait(gen)
            try:
                return await wait(gen, *arguments, **options)
            finally:
                self._end_wait()

        patches.replace(connection, "wait", counted_async if is_async else counted)

    def _begin_wait(self, generator: Any) -> None:
        if self.see and getattr(generator, "__name__", "").startswith(_SENDERS):
            arguments = generator.gi_frame.f_locals
            self.see(_as_text(arguments.get("query", arguments.get("statement", "")), self._connection))
        self._waits += 1
        # A cursor waits with its own methods. If they had other names, the branch would only take one more message.
        if not self.has_written and getattr(generator, "__name__", "").startswith("_execute"):
            self._cursor = generator.gi_frame.f_locals.get("self")

    def _end_wait(self) -> None:
        self._waits, self._idle_checks = self._waits - 1, 0
        # In a pipeline, the result comes with a later wait.
        if status := getattr(self._cursor, "statusmessage", None):
            self.has_written |= status.startswith(_WRITES) and self._cursor.rowcount > 0
            self._cursor = None

    def wait_until_free(self) -> Steps[None]:
        connection = self._connection
        while connection.lock.locked():
            self._idle_checks += not self._waits
            if self._idle_checks > _STREAM_CHECKS:
                connection.pgconn.finish()
                # Otherwise the application's own `rollback` would wait for the stream.
                connection.lock = asyncio.Lock() if self._is_async else threading.Lock()
                raise Refusal(_OPEN_STREAM)
            yield (asyncio.sleep if self._is_async else time.sleep)(_STREAM_CHECK_SECONDS)


def _as_text(query: Any, connection: Any) -> str:
    if isinstance(query, bytes):
        return query.decode(connection.info.encoding, "replace")
    if hasattr(query, "as_string"):
        return str(query.as_string(connection))
    # A template string has its values between these parts.
    return " ? ".join(query.strings) if hasattr(query, "strings") else str(query)


def _exchange(connection: Any, sql: str, *, is_async: bool) -> Steps[tuple[list[tuple[Any, ...]], str]]:
    """Returns the rows of the last query as text, and the command tag of the last statement. `sql` is ASCII.

    It uses no cursor. That costs less, and adds no BEGIN.
    """
    psycopg, pgconn = sys.modules["psycopg"], connection.pgconn
    yield connection.lock.acquire()
    try:
        pgconn.send_query(sql.encode())
        if not is_async:
            yield SENT
        results = yield connection.wait(psycopg.generators.execute(pgconn))
    except BaseException:
        # After a signal's exception, the unread reply would make each later statement fail.
        if pgconn.transaction_status == psycopg.pq.TransactionStatus.ACTIVE:
            pgconn.finish()
        raise
    finally:
        connection.lock.release()
    for result in results:
        if result.status == psycopg.pq.ExecStatus.FATAL_ERROR:
            raise psycopg.errors.error_from_result(result, encoding=connection.info.encoding)
    last = next((result for result in reversed(results) if result.nfields), results[-1])

    def read(row: int, column: int) -> str | bytes | None:
        value: bytes | None = last.get_value(row, column)
        if value is None or value.isascii():
            return value if value is None else value.decode()
        # SQL_ASCII leaves the bytes as they are.
        return value if connection.info.encoding == "ascii" else value.decode(connection.info.encoding)

    rows = [tuple([read(row, column) for column in range(last.nfields)]) for row in range(last.ntuples)]
    return rows, results[-1].command_status.decode()
