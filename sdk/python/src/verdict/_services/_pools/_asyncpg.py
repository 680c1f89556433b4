"""The pool of asyncpg. Its statements commit at once, and within a branch its `transaction()` is a savepoint.

Pools and connections have slots, so only another class can replace a method.
"""

from __future__ import annotations

import asyncio
import functools
import weakref
from collections.abc import Callable
from typing import Any

from ..._adapters._asyncpg import Asyncpg
from ..._adapters._internals import Internals, missing
from ..._db._drivers import Driver
from ..._db._patches import Patches
from ..._rpc._calls import Calls, Steps, run_async
from ..._transaction._databases import branch_on
from ..._transaction._scope import current_scope, in_scope
from ._exclusive import ExclusiveConnection, borrowed
from ._sharing import TAKEN_OUTSIDE, WAIT_SECONDS

_INTERNALS = Internals("asyncpg", "0.32", lambda pool: missing(pool, _acquire=1))

_resources: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()
"""The connections that the application has taken from a named pool."""
_transactions: weakref.WeakKeyDictionary[object, list[Any]] = weakref.WeakKeyDictionary()
"""What `transaction()` has returned, for each joined connection."""


def name_asyncpg_pool(calls: Calls, resource: str, pool: Any) -> None:
    _INTERNALS.require(pool)
    kind = type(pool)
    if hasattr(kind, "_acquire_plain"):
        raise ValueError(f"{resource}: the pool is named already")

    async def acquire_plain(self: Any, timeout: float | None) -> Any:
        with in_scope(None):
            proxy = await kind._acquire(self, timeout)
        if (connection := proxy._con) not in _resources:
            connection.__class__ = _guarded_class(connection.__class__)
            _resources[connection] = resource
        return proxy

    async def release_plain(self: Any, connection: Any, timeout: float | None = None) -> None:
        with in_scope(None):
            await kind.release(self, connection, timeout=timeout)

    async def acquire(self: Any, timeout: float | None) -> Any:
        if (scope := current_scope.get()) is None:
            return await acquire_plain(self, timeout)
        shared = await run_async(_Shared.of(scope, calls, resource, self))
        return await run_async(shared.borrow())

    async def release(self: Any, connection: Any, *, timeout: float | None = None) -> None:
        if shared := borrowed.get(id(connection)):
            await run_async(shared.take_back())
        else:
            await release_plain(self, connection, timeout)

    methods = {
        "_acquire": acquire,
        "release": release,
        "_acquire_plain": acquire_plain,
        "_release_plain": release_plain,
    }
    pool.__class__ = type(kind.__name__, (kind,), {"__slots__": (), **methods})


@functools.cache
def _guarded_class(kind: Any) -> type:
    def check_open(self: Any) -> None:
        scope = current_scope.get()
        if scope is not None and branch_on(self) is None:
            raise scope.refuse(TAKEN_OUTSIDE.format(_resources[self]))
        kind._check_open(self)

    def transaction(self: Any, **options: Any) -> Any:
        made = kind.transaction(self, **options)
        _transactions.get(self, []).append(made)
        return made

    members: dict[str, Callable[..., Any] | tuple[()]] = {
        "__slots__": (),
        "_check_open": check_open,
        "transaction": transaction,
    }
    guarded: type = type(kind)(kind.__name__, (kind,), members)
    return guarded


class _Shared(ExclusiveConnection):
    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._patches = Patches()
        self._transactions: list[Any] = []

    def _take(self) -> Steps[Driver]:
        self.connection = yield self.pool._acquire_plain(WAIT_SECONDS)
        self._raw = self.connection._con
        return Asyncpg(self.connection)

    def _is_wait_over(self, error: BaseException) -> bool:
        return isinstance(error, asyncio.TimeoutError)

    def _begin_work(self) -> None:
        _transactions[self._raw] = self._transactions
        self._raw.add_query_logger(self._record_error)
        self._patches.callback(_transactions.pop, self._raw)
        self._patches.callback(self._raw.remove_query_logger, self._record_error)

    def _record_error(self, query: Any) -> None:
        self.scope.database_error = query.exception or self.scope.database_error

    def _undo_uncommitted(self) -> Steps[None]:
        while self._transactions:
            if (transaction := self._transactions.pop())._state.name == "STARTED":
                yield transaction.rollback()

    def _end_work(self) -> Steps[None]:
        self._patches.close()
        yield from super()._end_work()

    def _disconnect(self) -> Steps[None]:
        self._raw.terminate()
        yield from ()

    def _return_to_pool(self) -> Steps[None]:
        yield self.pool._release_plain(self.connection)
