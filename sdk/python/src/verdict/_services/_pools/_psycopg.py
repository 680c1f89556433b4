"""The pools of psycopg 3. Where psycopg would send BEGIN, a joined connection sets a savepoint."""

from __future__ import annotations

from collections.abc import Generator
from importlib import import_module
from typing import Any

from ..._adapters._internals import Internals, missing
from ..._adapters._psycopg import Psycopg
from ..._core._proxies import unwrap
from ..._db._drivers import Driver
from ..._db._patches import Patches
from ..._rpc._calls import Calls, Steps, run, run_async
from ..._transaction._databases import branch_on
from ..._transaction._scope import current_scope, in_scope, is_for_async
from ._exclusive import ExclusiveConnection, borrowed
from ._sharing import TAKEN_OUTSIDE, WAIT_SECONDS

_INTERNALS = Internals("psycopg", "3.3", lambda raw: missing(raw, _start_query=0, _exec_command=1))


def name_psycopg_pool(calls: Calls, resource: str, pool: Any) -> None:
    if "getconn" in vars(pool):
        raise ValueError(f"{resource}: the pool is named already")
    play: Any = run_async if is_for_async(calls) else run
    guards: dict[int, Patches] = {}

    def take(timeout: float | None) -> Steps[Any]:
        if (scope := current_scope.get()) is not None:
            shared = yield from _Shared.of(scope, calls, resource, pool)
            return (yield from shared.borrow())
        connection = yield type(pool).getconn(pool, timeout)
        guards[id(connection)] = _guard(resource, unwrap(connection))
        return connection

    def give(connection: Any) -> Steps[None]:
        if shared := borrowed.get(id(connection)):
            yield from shared.take_back()
            return
        guards.pop(id(connection), Patches()).close()
        yield type(pool).putconn(pool, connection)

    pool.getconn = lambda timeout=None: play(take(timeout))
    pool.putconn = lambda conn: play(give(conn))


def _guard(resource: str, connection: Any) -> Patches:
    """For a connection that was taken outside of a transaction."""
    _INTERNALS.require(connection)
    start_query, patches = connection._start_query, Patches()

    def refuse_in_transaction() -> Any:
        scope = current_scope.get()
        if scope is not None and branch_on(connection) is None:
            raise scope.refuse(TAKEN_OUTSIDE.format(resource))
        return start_query()

    patches.replace(connection, "_start_query", refuse_in_transaction)
    return patches


class _Shared(ExclusiveConnection):
    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._patches = Patches()
        self._savepoint = ""

    def _take(self) -> Steps[Driver]:
        self.connection = yield type(self.pool).getconn(self.pool, min(self.pool.timeout, WAIT_SECONDS))
        self._driver = Psycopg(self.connection)
        return self._driver

    def _is_wait_over(self, error: BaseException) -> bool:
        return isinstance(error, import_module("psycopg_pool").PoolTimeout)

    def _begin_work(self) -> None:
        raw: Any = unwrap(self.connection)
        _INTERNALS.require(raw)
        play: Any = run_async if self.is_async else run
        wait = raw.wait

        def wait_and_record(*arguments: Any, **options: Any) -> Steps[Any]:
            try:
                return (yield wait(*arguments, **options))
            except Exception as error:
                self.scope.database_error = error
                raise

        self._patches.replace(raw, "wait", lambda *arguments, **options: play(wait_and_record(*arguments, **options)))
        self._patches.replace(raw, "_start_query", self._start_query)
        self._patches.replace(raw, "commit", lambda: play(self._end_own("commit")))
        self._patches.replace(raw, "rollback", lambda: play(self._end_own("rollback")))

    def _start_query(self) -> Generator[Any, Any]:
        """One of psycopg's own generators. A block of `transaction()` has a savepoint already."""
        raw = self.connection
        if current_scope.get() not in (None, self.scope):
            raise self.scope.refuse(TAKEN_OUTSIDE.format(self.resource))
        if not (self._savepoint or raw.autocommit or raw._num_transactions):
            yield from raw._exec_command(f"SAVEPOINT {(name := self.next_savepoint())}".encode())
            self._savepoint = name

    def _end_own(self, verb: str) -> Steps[None]:
        if self.connection._num_transactions:
            raise import_module("psycopg").ProgrammingError(f"{verb}() is not allowed within `transaction()`")
        if verb == "rollback":
            yield from self.roll_back()
        self._savepoint = ""

    def _undo_uncommitted(self) -> Steps[None]:
        if self.connection._num_transactions:
            raise RuntimeError(f"{self.resource}: a connection was returned within `transaction()`: end that first")
        if self._savepoint:
            yield from self._driver.execute(f"ROLLBACK TO SAVEPOINT {self._savepoint}")
            self._savepoint = ""

    def end_adopted(self, given: Any, *, keep: bool) -> Steps[None]:
        yield from super().end_adopted(given, keep=keep)
        self._savepoint = ""

    def _end_work(self) -> Steps[None]:
        self._patches.close()
        yield from super()._end_work()

    def _disconnect(self) -> Steps[None]:
        # With `close_returns`, `close` would put it into the pool.
        self._driver.is_returned = True
        yield self.connection.lock.acquire()
        try:
            self.connection.pgconn.finish()
        finally:
            self.connection.lock.release()

    def discard(self, driver: Driver) -> Steps[None]:
        return self._disconnect()

    def _return_to_pool(self) -> Steps[None]:
        with in_scope(None):
            yield type(self.pool).putconn(self.pool, self.connection)
