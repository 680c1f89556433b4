"""The current transaction: that of a block, or of the request that is being answered.

Calls, pools and inner blocks find it through `current_scope`, from any thread or task that has a copy of the context.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
import uuid
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from .._adapters._session import DatabaseSession
from .._core._context import Caller, TransactionContext
from .._core._values import describe
from .._db._errors import conflict_code
from .._rpc._calls import Calls, Steps, millis, run, run_async
from ..types import Aborted, Decision
from ._awaiting import current_task

T = TypeVar("T")

# What a service is told if the transaction has no timeout: the default of `timeouts.grace`.
_DEFAULT_SECONDS = 90.0
_TOO_LATE = "its transaction has ended: finish the work before that, or use atomic(independent=True)"

current_scope: ContextVar[Scope | None] = ContextVar("verdict_scope", default=None)


@contextlib.contextmanager
def in_scope(scope: Scope | None) -> Iterator[None]:
    outer = current_scope.get()
    current_scope.set(scope)
    try:
        yield
    except GeneratorExit:
        # The garbage collector closes abandoned steps in the context of other work.
        raise
    except BaseException:
        current_scope.set(outer)
        raise
    current_scope.set(outer)


@dataclass(frozen=True)
class Failure:
    """Why a transaction cannot commit."""

    text: str
    cause: BaseException | None = None
    is_conflict: bool = False
    is_call: bool = False

    def decision(self) -> Decision:
        return Decision("ABORTED", self.text, "ROLLBACK", retryable=self.is_conflict)


@dataclass(eq=False)
class Call:
    """A request to a service."""

    target: str
    """Names it in errors."""
    content: object
    """Equal for the attempts of one call."""


class Lease(DatabaseSession, ABC):
    """The connection that a named database has lent to a transaction."""

    @abstractmethod
    def end_adopted(self, given: Any, *, keep: bool) -> Steps[None]:
        """Ends the library's own transaction, which the application has left to `enlist_database`."""


class Memory(Protocol):
    """What a library holds of the transaction's work, such as the objects of its sessions."""

    def undo(self) -> Steps[None]: ...


class Scope(ABC):
    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.deadline: float | None = None
        self.loop: asyncio.AbstractEventLoop | None = None
        """Where its work for asyncio runs."""
        self.is_closed = self.has_calls = False
        self.failure: Failure | None = None
        self.database_error: BaseException | None = None
        """The last error of a named database. A framework may have caught it."""
        self.prepared: list[Any] = []
        """The votes of services and inner blocks."""
        self.receipts: list[uuid.UUID] = []
        self.damage: list[str] = []
        """What may have ended against the outcome."""
        self.running: list[Call] = []
        self.unsent: list[Call] = []
        """Calls that could not connect, and have not been repeated with success."""
        self.databases: dict[object, Any] = {}
        """For each named database that was used: what shares its connection."""
        self.closers: list[Callable[[], Steps[None]]] = []
        """They wait for running statements, and look for unfinished work."""
        self.memory: Memory | None = None
        self.undoers: list[Callable[[], None]] = []
        """They restore the sessions that inner blocks have given back before the outcome."""
        self.earlier_work = ""
        """After an abort: a named database in which it has also undone changes from before the transaction."""
        self._last_number = 0

    @property
    @abstractmethod
    def calls(self) -> Calls | None:
        """Those of its client, if it has one."""

    @abstractmethod
    def share_xid(self) -> uuid.UUID:
        """Afterwards others may prepare branches."""

    @abstractmethod
    def path_of(self, number: int) -> int: ...

    @abstractmethod
    def cluster(self, *, is_async: bool) -> Steps[str | None]:
        """The id for `verdict-caller`. None if nobody would list the branches of a service."""

    @abstractmethod
    def owner(self, calls: Calls) -> Steps[Any]:
        """The transaction for the branches of this client's named databases. Raises if the client cannot join."""

    def next_path(self) -> int:
        with self.lock:
            # Higher numbers belong to the services that are called.
            if self._last_number == 255:
                raise ValueError("a transaction has at most 255 branches and calls of its own")
            self._last_number += 1
            return self.path_of(self._last_number)

    def next_context(self) -> TransactionContext:
        return TransactionContext(self.share_xid(), self.next_path())

    def caller(self, cluster: str) -> Caller:
        left = _DEFAULT_SECONDS if self.deadline is None else self.deadline - time.monotonic()
        return Caller(cluster, max(1, millis(left)))

    def fail(self, failure: Failure) -> None:
        """The first failure is kept: later ones are likely to follow from it."""
        self.failure = self.failure or failure

    def fail_with(self, error: BaseException, *, is_conflict: bool = False) -> None:
        self.fail(Failure(describe(error) or type(error).__name__, error, is_conflict or bool(conflict_code(error))))

    def refuse(self, text: str) -> RuntimeError:
        """The application may catch the error, so the transaction cannot commit afterwards."""
        self.fail(Failure(text))
        return RuntimeError(text)

    def require_open(self, work: str) -> None:
        if self.is_closed:
            raise RuntimeError(f"{work} is refused, because {_TOO_LATE}")

    def require_no_failure(self) -> None:
        if self.failure:
            raise Aborted(self.failure.decision(), self.share_xid()) from self.failure.cause

    def failure_cause(self) -> BaseException | None:
        return self.failure.cause if self.failure else None

    def failure_behind(self, error: BaseException) -> Failure | None:
        """The failure that the end of the block reports in place of the application's error."""
        if not isinstance(error, Exception):
            return None
        self._fail_for_unsent(error)
        failure = self.failure
        if failure is None or failure.is_call:
            return failure
        return failure if failure.is_conflict and not conflict_code(error) else None

    def _fail_for_unsent(self, cause: BaseException | None = None) -> None:
        for call in self.unsent:
            self.fail(Failure(f"the call {call.target} could not connect", cause, is_call=True))

    def close(self) -> Steps[None]:
        """Afterwards no work begins, and `failure` shows whether all of it can commit."""
        with self.lock:
            self.is_closed = True
            for call in self.running:
                self.fail(
                    Failure(f"the call {call.target} was still running at the end: wait for its reply", is_call=True)
                )
            self._fail_for_unsent()
        while self.closers:
            yield from self.closers.pop()()
        self.databases.clear()

    def end(self, *, may_commit: bool) -> Steps[None]:
        """The branches have given their connections back."""
        undoers, self.undoers = self.undoers, []
        if may_commit:
            self.memory = None
            return
        if self.memory is not None:
            yield from self.memory.undo()
        for undo in reversed(undoers):
            undo()

    def across(self, steps: Steps[T], *, of_async: bool, in_async: bool) -> Steps[T]:
        """Runs the steps of a blocking client within those for asyncio, or the other way around."""
        if of_async == in_async:
            return (yield from steps)
        if in_async:
            result: T = yield asyncio.to_thread(run, steps)
            return result
        if self.loop is None or current_task():
            raise self.refuse("blocking code cannot wait for an AsyncClient here: use the library's class for asyncio")
        return asyncio.run_coroutine_threadsafe(run_async(steps), self.loop).result()


class OwnScope(Scope):
    """That of a transaction which this process commits."""

    def __init__(self, transaction: Any):
        super().__init__()
        # A copy of the context must not keep a dropped transaction alive: its holds would go on.
        self._transaction = weakref.ref(transaction)
        self._calls: Calls = transaction._calls

    @property
    def calls(self) -> Calls:
        return self._calls

    def transaction(self) -> Any:
        if (transaction := self._transaction()) is None:
            raise RuntimeError(f"the work is refused, because {_TOO_LATE}")
        return transaction

    def share_xid(self) -> uuid.UUID:
        xid: uuid.UUID = self.transaction()._share_xid()
        return xid

    def path_of(self, number: int) -> int:
        return number

    def cluster(self, *, is_async: bool) -> Steps[str | None]:
        calls = self._calls
        if not calls._cluster:
            yield from self.across(calls.cluster(), of_async=is_for_async(calls), in_async=is_async)
        return calls._cluster.hex()

    def owner(self, calls: Calls) -> Steps[Any]:
        if is_for_async(calls) != is_for_async(self._calls):
            raise self.refuse(
                "a Client and an AsyncClient cannot share a block: use one of them, or atomic(independent=True)"
            )
        if calls is not self._calls and (yield from calls.cluster()) != (yield from self._calls.cluster()):
            raise self.refuse("the current transaction is in another cluster: use atomic(independent=True)")
        return self.transaction()


def is_for_async(calls: Calls) -> bool:
    return bool(calls.channels._is_async)
