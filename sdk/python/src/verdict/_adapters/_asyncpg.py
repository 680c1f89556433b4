"""The connections of asyncpg."""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

from .._core._proxies import unwrap
from .._db._drivers import (
    Driver,
    Result,
    number_placeholders,
)
from .._db._patches import MUST_NOT_END, EndHandler, Patches
from .._guards._stray_calls import refuse_use
from .._rpc._calls import Steps
from ._internals import Internals, missing


def _probe(_: object) -> Iterator[str]:
    yield from missing(import_module("asyncpg").Connection, "_top_xact", "_check_open", "_get_statement")
    yield from missing(import_module("asyncpg.transaction").Transaction, "_nested", "_id")
    yield from missing(import_module("asyncpg.pool").PoolConnectionProxy, "_con")


_INTERNALS = Internals("asyncpg", "0.32", _probe)
_watchers: weakref.WeakKeyDictionary[object, Callable[[str], None]] = weakref.WeakKeyDictionary()


class Asyncpg(Driver):
    is_async = can_prepare = True
    _transaction: Any = None

    def identity(self) -> object:
        return unwrap(getattr(self.raw, "_con", self.raw))

    def enter_branch(self, patches: Patches) -> None:
        _INTERNALS.require(self.raw)

    def intercept_end(self, branch: EndHandler, patches: Patches) -> bool:
        _disarm_transaction(self.raw._top_xact, patches)
        return True

    def watch_texts(self, see: Callable[[str], None], patches: Patches) -> bool:
        connection: Any = self.identity()
        if connection not in _watchers:
            patches.callback(setattr, connection, "__class__", kind := connection.__class__)
            connection.__class__ = _watched_class(kind)
        _watchers[connection] = see
        patches.callback(_watchers.pop, connection, None)
        return True

    def block_writes(self, patches: Patches) -> None:
        if self.commits_at_once():
            # It has slots, so only another class can replace a method.
            connection: Any = self.identity()
            patches.callback(setattr, connection, "__class__", kind := connection.__class__)
            connection.__class__ = _blocked_class(kind)
        else:
            _disarm_transaction(self.raw._top_xact, patches)

    def execute(self, sql: str, *values: object) -> Steps[Result]:
        if values:
            sql = number_placeholders(sql)
        if sql.startswith("SELECT"):
            rows = yield self.raw.fetch(sql, *values)
            return Result([tuple(row) for row in rows], 0)
        status = yield self.raw.execute(sql, *values)
        count = status.rpartition(" ")[2]
        return Result([], int(count) if count.isdigit() else 0, status)

    def execute_all(self, *statements: str) -> Steps[Result]:
        # It returns the rows only of a statement that is sent alone.
        if len(statements) > 1 and statements[-1].startswith("SELECT"):
            yield from super().execute_all(*statements[:-1])
            statements = statements[-1:]
        return (yield from super().execute_all(*statements))

    def application_name(self) -> str:
        return getattr(self.raw.get_settings(), "application_name", "")

    def commits_at_once(self) -> bool:
        return not self.raw.is_in_transaction()

    has_no_transaction = commits_at_once

    def undo_begin(self) -> Steps[None]:
        # A transaction object whose start was cancelled refuses to roll back, and stays the connection's.
        connection: Any = self.identity()
        connection._top_xact = self._transaction = None
        yield from super().undo_begin()

    def is_released(self) -> bool:
        return self.identity() is None

    def begin(self) -> Steps[None]:
        # After a plain BEGIN, asyncpg would refuse the application's nested `transaction()`.
        if self.commits_at_once():
            self._transaction = self.raw.transaction()
            yield self._transaction.start()

    def reset(self) -> Steps[None]:
        # A transaction object that is still open needs a transaction to end.
        if self.raw._top_xact is not None and self.commits_at_once():
            yield from self.execute("BEGIN")
        if self._transaction is not None:
            transaction, self._transaction = self._transaction, None
            yield transaction.rollback()


def _disarm_transaction(transaction: Any, patches: Patches) -> None:
    """The application's own transaction object then ends a savepoint that does not exist, and the branch fails."""
    if transaction is not None:
        patches.replace(transaction, "_nested", True)
        patches.replace(transaction, "_id", f'"{MUST_NOT_END}"')


@functools.cache
def _watched_class(kind: Any) -> type:
    """Each text passes one of these two methods."""

    async def execute(self: Any, query: str, *arguments: Any, **options: Any) -> Any:
        # A pool has to roll back the connection that it takes back.
        is_by_library = sys._getframe(1).f_globals.get("__name__", "").startswith("asyncpg.")
        if not is_by_library and (see := _watchers.get(self)):
            see(query)
        return await kind.execute(self, query, *arguments, **options)

    async def get_statement(self: Any, query: str, *arguments: Any, **options: Any) -> Any:
        if see := _watchers.get(self):
            see(query)
        return await kind._get_statement(self, query, *arguments, **options)

    members = {"__slots__": (), "execute": execute, "_get_statement": get_statement}
    watched: type = type(kind)(kind.__name__, (kind,), members)
    return watched


@functools.cache
def _blocked_class(kind: type) -> type:
    return type(kind)(kind.__name__, (kind,), {"__slots__": (), "_check_open": refuse_use})
