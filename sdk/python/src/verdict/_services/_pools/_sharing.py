"""One connection for all that a transaction does in a named database.

first use ── it begins a branch ── borrowed and returned, any number of times ── vote ── given back
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, TypeVar

from ..._db._drivers import Driver
from ..._db._errors import is_lost_connection
from ..._rpc._calls import Calls, Steps
from ..._transaction._scope import Failure, Lease, Scope, is_for_async

WAIT_SECONDS = 3.0
"""Transactions that hold connections may wait for each other's rows, so a wait for a connection has to end."""
TAKEN_OUTSIDE = (
    "{}: the connection was taken outside of the current transaction, and would commit alone. "
    "Take it within the block, end its own transaction before the block, or pass it to `enlist_database`"
)
UNFINISHED = "{}: a connection has uncommitted work at the end of the transaction: commit or roll back before that"

Kind = TypeVar("Kind", bound="SharedConnection")


class SharedConnection(ABC):
    """A subclass has the ways of its library."""

    def __init__(self, scope: Scope, calls: Calls, resource: str, pool: Any):
        self.scope, self.resource, self.pool, self._calls = scope, resource, pool, calls
        self.is_async = is_for_async(calls)
        self.lock: Any = asyncio.Lock() if self.is_async else threading.Lock()
        """A thread or task holds it while it uses the connection."""
        self._savepoints = itertools.count(1)
        self._has_tried = self.has_joined = False

    @classmethod
    def of(cls: type[Kind], scope: Scope, calls: Calls, resource: str, pool: Any) -> Steps[Kind]:
        """The first use takes the connection, and begins the branch."""
        scope.require_open(f"work in {resource}")
        owner = yield from scope.owner(calls)
        with scope.lock:
            scope.require_open(f"work in {resource}")
            if resource not in scope.databases:
                scope.databases[resource] = made = cls(scope, calls, resource, pool)
                scope.closers.append(made._close)
            shared: Kind = scope.databases[resource]
        if shared.pool is not pool:
            raise scope.refuse(
                f"{resource}: a transaction has one connection to a database: use one pool or engine in it"
            )
        if not shared.has_joined:
            yield from shared.locked(lambda: shared._join(owner))
        return shared

    def locked(self, work: Callable[[], Steps[Any]]) -> Steps[Any]:
        yield self.lock.acquire()
        try:
            self.scope.require_open(f"work in {self.resource}")
            return (yield from work())
        finally:
            self.lock.release()

    def _join(self, owner: Any) -> Steps[None]:
        if self._has_tried:
            if not self.has_joined:
                self.scope.require_no_failure()
            return
        self._has_tried = True
        try:
            driver = yield from self._take()
            try:
                yield from owner._add_branch(self.resource, _Lease(driver, self))
            except BaseException:
                yield from self.give_back()
                raise
        except BaseException as error:
            if self._is_wait_over(error):
                text = f"{self.resource}: no connection of the pool became free in time"
                self.scope.fail(Failure(text, error, is_conflict=True))
            self.scope.fail_with(error, is_conflict=is_lost_connection(error))
            raise
        self.has_joined = True
        self._begin_work()

    def _close(self) -> Steps[None]:
        def end_work() -> Steps[None]:
            if self.has_joined:
                yield from self._end_work()

        yield from self.scope.across(
            self._when_free(end_work), of_async=self.is_async, in_async=self.scope.loop is not None
        )

    def _when_free(self, work: Callable[[], Steps[None]]) -> Steps[None]:
        """A statement of another thread or task ends first."""
        yield self.lock.acquire()
        try:
            yield from work()
        finally:
            self.lock.release()

    def next_savepoint(self) -> str:
        return f"verdict_local_{next(self._savepoints)}"

    @abstractmethod
    def _take(self) -> Steps[Driver]:
        """Takes a connection from the pool."""

    def _is_wait_over(self, error: BaseException) -> bool:
        """Whether `_take` has raised it because the pool had no free connection."""
        return False

    def _begin_work(self) -> None:  # noqa: B027
        """The branch has begun."""

    @abstractmethod
    def _end_work(self) -> Steps[None]:
        """Fails the scope if the library has not committed all the work."""

    def end_adopted(self, given: Any, *, keep: bool) -> Steps[None]:
        yield from ()

    def is_valid(self) -> bool:
        return True

    def discard(self, driver: Driver) -> Steps[None]:
        yield from driver.close()

    @abstractmethod
    def give_back(self) -> Steps[None]: ...

    def run_commit_hooks(self) -> Steps[None]:
        yield from ()


class _Lease(Lease):
    """What the branch sees of a shared connection."""

    def __init__(self, driver: Driver, shared: SharedConnection):
        super().__init__(driver)
        self._shared = shared

    def has_transaction(self) -> bool:
        return False

    def has_connection(self) -> bool:
        return self._shared.is_valid() and super().has_connection()

    def end_adopted(self, given: Any, *, keep: bool) -> Steps[None]:
        return self._shared.end_adopted(given, keep=keep)

    def discard(self) -> Steps[None]:
        return self._shared.discard(self.driver)

    def leave(self, committed: bool | None) -> Steps[None]:
        self.cancel_join()
        yield from self._shared.give_back()

    def run_commit_hooks(self) -> Steps[None]:
        return self._shared.run_commit_hooks()
