"""The connections of asyncmy, for MariaDB and MySQL with asyncio.

Its compiled cursors write to the socket themselves, unless the connection has its own `query` or `_execute_command`.
It closes a connection whose statement is cancelled, and the server then rolls back a branch that is not prepared.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from importlib import import_module
from typing import Any

from .._core._proxies import unwrap
from .._db._drivers import Result, read_result
from .._db._patches import Patches
from .._guards._stray_calls import refuse_use
from .._rpc._calls import Steps, run_async
from ._internals import Internals, missing
from ._mysql_drivers import Mysql

# COM_STMT_EXECUTE, and MariaDB's COM_STMT_BULK_EXECUTE.
_EXECUTE_PREPARED = (0x17, 0xFA)
_BUSY_CHECK_SECONDS = 0.005


def _probe(raw: Any) -> Iterator[str]:
    yield from missing(raw, "_db", "_sock", "_proto", "_encoding", "_stmt_cache_size", _execute_command=2)
    yield from missing(import_module("asyncmy.connection")._ProtocolState, "_read_waiter")


_INTERNALS = Internals("asyncmy", "0.3", _probe)


class Asyncmy(Mysql):
    is_async = True
    _running_statements = 0

    def enter_branch(self, patches: Patches) -> None:
        _INTERNALS.require(raw := unwrap(self.raw))
        self.was_rollback_incomplete, self._sender = False, raw
        # The error of a text's second statement comes from `next_result`.
        for method in ("query", "next_result"):
            patches.replace(raw, method, partial(self._send_and_inspect, getattr(raw, method)))
        # A cached statement would not pass `query`.
        if raw._stmt_cache_size:
            patches.callback(setattr, raw, "_stmt_cache_size", raw._stmt_cache_size)
            raw._stmt_cache_size = 0

    async def _send_and_inspect(self, send: Callable[..., Awaitable[int]], *arguments: Any, **options: Any) -> int:
        self._running_statements += 1
        try:
            return await send(*arguments, **options)
        except Exception as error:
            await run_async(self.inspect_error(error))
            raise
        finally:
            self._running_statements -= 1

    def watch_statements(self, see: Callable[[Any], None], patches: Patches) -> bool:
        send = self._sender._execute_command

        def watched(command: int, payload: object) -> Any:
            # The result of `prepare` does not keep its text, which may call a procedure.
            if command in _EXECUTE_PREPARED:
                see("EXECUTE prepared")
            return send(command, payload)

        patches.replace(self._sender, "_execute_command", watched)
        return super().watch_statements(see, patches)

    def block_writes(self, patches: Patches) -> None:
        # Without autocommit too: DDL would commit the statements before it.
        patches.replace(unwrap(self.raw), "_execute_command", refuse_use)

    def wait_until_free(self) -> Steps[None]:
        """asyncmy has no lock, so the branch could take the reply to another task's statement for its own."""
        while self.raw.connected and self._is_busy():
            yield asyncio.sleep(_BUSY_CHECK_SECONDS)

    def _is_busy(self) -> bool:
        """Streams and prepared statements read without `query`."""
        return self._running_statements > 0 or self.raw._proto._read_waiter is not None

    def execute(self, sql: str, *values: object) -> Steps[Result]:
        # The connection's own class of cursors may stream, and then counts no rows.
        cursor = self.raw.cursor(import_module("asyncmy.cursors").Cursor)
        yield cursor.execute(*self._arguments(cursor, sql, values))
        return read_result(cursor, (yield cursor.fetchall()))

    def skips_cursor(self) -> bool:
        return True

    def control(self, *statements: str) -> Steps[Result]:
        # The connection's own `query` would take the branch's compound statements for the application's.
        raw = unwrap(self.raw)
        return Result([], (yield type(raw).query(raw, *statements)))

    def first_database(self) -> str | bytes | None:
        return getattr(self.raw, "_db", None)

    def socket(self) -> object:
        return self.raw._proto

    def connect_another(self) -> Steps[Mysql | None]:
        raw = unwrap(self.raw)
        # The application has supplied the socket, which serves one connection.
        if raw._sock is not None:
            return None
        other = import_module("asyncmy").Connection()
        # The settings, without the methods that guard the branch. The socket's state is not in `vars`.
        vars(other).update({name: value for name, value in vars(raw).items() if not _is_method(raw, name)})
        other._encoding = raw._encoding
        yield other.connect()
        return Asyncmy(other)

    def is_released(self) -> bool:
        return not self.raw.connected

    def close(self) -> Steps[None]:
        self.raw.close()
        yield from ()


def _is_method(raw: Any, name: str) -> bool:
    return inspect.isroutine(getattr(type(raw), name, None))
