"""A shared connection that the application gets as it is, and therefore one borrower at a time."""

from __future__ import annotations

import asyncio
import threading
from abc import abstractmethod
from typing import Any

from ..._rpc._calls import Steps
from ..._transaction._awaiting import current_task
from ..._transaction._scope import Failure
from ._sharing import WAIT_SECONDS, SharedConnection

_SECOND = "{}: a transaction has one connection to a database: return it to the pool before you take it again"
_KEPT = "{}: its connection was still in use at the end of the transaction: return it to the pool before that"

# By the id of the connection that the application has.
borrowed: dict[int, ExclusiveConnection] = {}


class ExclusiveConnection(SharedConnection):
    connection: Any = None

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._turn: Any = asyncio.Lock() if self.is_async else threading.Lock()
        self._borrower: object = None
        self._is_adopted = self._is_abandoned = False

    def borrow(self) -> Steps[Any]:
        borrower = current_task() if self.is_async else threading.current_thread()
        if self._borrower is borrower:
            raise self.scope.refuse(_SECOND.format(self.resource))
        if not (yield from self._wait_for_turn()):
            self.scope.fail(Failure(_SECOND.format(self.resource), is_conflict=True))
            self.scope.require_no_failure()
        try:
            with self.scope.lock:
                self.scope.require_open(f"work in {self.resource}")
                self._borrower, self._is_adopted = borrower, False
                borrowed[id(self.connection)] = self
        except BaseException:
            self._turn.release()
            raise
        return self.connection

    def _wait_for_turn(self) -> Steps[bool]:
        if not self.is_async:
            return bool(self._turn.acquire(timeout=WAIT_SECONDS))
        try:
            yield asyncio.wait_for(self._turn.acquire(), WAIT_SECONDS)
        except TimeoutError:
            return False
        return True

    def take_back(self) -> Steps[None]:
        """The application returns the connection. As in the pool, its uncommitted work is rolled back."""
        del borrowed[id(self.connection)]
        try:
            if not self.scope.is_closed:
                yield from self.roll_back()
        finally:
            with self.scope.lock:
                self._borrower, is_last = None, self._is_abandoned
            self._turn.release()
        if is_last:
            yield from self._return_to_pool()

    def roll_back(self) -> Steps[None]:
        """It raises no error of the database: the application may be handling one that matters more."""
        try:
            yield from self._undo_uncommitted()
        except BaseException as error:
            self.scope.fail_with(self.scope.database_error or error)
            if not isinstance(error, Exception):
                raise

    def end_adopted(self, given: Any, *, keep: bool) -> Steps[None]:
        self._is_adopted = True
        yield from ()

    def _end_work(self) -> Steps[None]:
        if self._borrower is not None and not self._is_adopted:
            self.scope.fail(Failure(_KEPT.format(self.resource)))
            # Its later statements would commit alone.
            yield from self._disconnect()

    def give_back(self) -> Steps[None]:
        with self.scope.lock:
            self._is_abandoned = self._borrower is not None
        if not self._is_abandoned:
            yield from self._return_to_pool()

    @abstractmethod
    def _undo_uncommitted(self) -> Steps[None]: ...

    @abstractmethod
    def _disconnect(self) -> Steps[None]: ...

    @abstractmethod
    def _return_to_pool(self) -> Steps[None]: ...
