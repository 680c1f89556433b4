"""What an abort does to the objects of SQLAlchemy's sessions on a named engine.

A session takes its own commit for final, and keeps what it has not flushed. After an abort it would skip the writes of
a repeated attempt, and commit the rest alone. So each transaction records the objects that it changes, and undoes that.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any, Protocol

from ..._adapters._snapshots import Snapshot, expire, expire_flushed, is_unflushed, restore_all
from ..._core._logs import log
from ..._rpc._calls import Steps
from ..._transaction._scope import Scope

resources: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
"""By the dialect of a named engine."""


class Borrower(Protocol):
    """What a session has in place of a connection."""

    @property
    def is_unfinished(self) -> bool: ...


@dataclass
class _Use:
    """That of a named engine by one session."""

    dialect: Any
    borrowers: list[Borrower] = field(default_factory=list)
    is_rolled_back: bool = False


class Objects:
    """Those of one transaction. Each `state` is SQLAlchemy's record of an object."""

    def __init__(self, scope: Scope):
        self._scope = scope
        self._uses: weakref.WeakKeyDictionary[Any, _Use] = weakref.WeakKeyDictionary()
        self._changed: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()
        """For each state, whether it had an unflushed change from before the transaction."""
        self._written: weakref.WeakKeyDictionary[Any, Snapshot] = weakref.WeakKeyDictionary()
        self._earlier_work = ""

    @classmethod
    def of(cls, scope: Scope) -> Objects:
        if scope.memory is None:
            with scope.lock:
                scope.memory = scope.memory or cls(scope)
        assert isinstance(scope.memory, cls)
        return scope.memory

    def record_connection(self, session: Any, dialect: Any, borrower: Borrower) -> None:
        self._uses.setdefault(session, _Use(dialect)).borrowers.append(borrower)

    def record_change(self, state: Any) -> None:
        """Call it before the change."""
        if state not in self._changed:
            self._changed[state] = is_unflushed(state)

    def record_unflushed(self, session: Any) -> None:
        """A flush or a rollback is about to take all the changes that the session holds."""
        for state in map(import_module("sqlalchemy").inspect, (*session.new, *session.deleted, *session.dirty)):
            self.record_change(state)
            self._take_over(session, state)

    def record_flush(self, session: Any, states: list[Any]) -> None:
        """The rows are written, and the states are still as before."""
        for state in states:
            is_first_write = state.key is None or state not in self._written
            if is_first_write and self._take_over(session, state):
                self._written[state] = Snapshot.take(session, state, state.key)

    def _take_over(self, session: Any, state: Any) -> bool:
        """Returns False for an object of an engine that is not named, which does not follow the outcome."""
        dialect = self._dialect_for(session, state)
        if dialect is None or dialect not in resources:
            return False
        self._uses.setdefault(session, _Use(dialect))
        if self._changed.get(state):
            self._earlier_work = resources[dialect]
        return True

    def _dialect_for(self, session: Any, state: Any) -> Any:
        try:
            return session.get_bind(state.mapper).dialect
        except Exception:
            # The session has no engine, or needs more than the class to choose one.
            return self._uses[session].dialect if session in self._uses else None

    def has_rolled_back(self, session: Any) -> bool:
        return session in self._uses and self._uses[session].is_rolled_back

    def undo(self) -> Steps[None]:
        for session, use in list(self._uses.items()):
            if not session.is_active or any(each.is_unfinished for each in use.borrowers):
                yield from self._roll_back(session, use)
        self._drop_unflushed()
        restore_all(dict(self._written))
        for session, use in list(self._uses.items()):
            if use.borrowers:
                expire_flushed(session)
        self._scope.earlier_work = self._scope.earlier_work or self._earlier_work
        self._changed.clear()
        self._written.clear()

    def _roll_back(self, session: Any, use: _Use) -> Steps[None]:
        def roll_back() -> Steps[None]:
            spawn = import_module("sqlalchemy.util").greenlet_spawn
            yield spawn(session.rollback) if use.dialect.is_async else session.rollback()

        self.record_unflushed(session)
        use.borrowers, use.is_rolled_back = [], True
        try:
            yield from self._scope.across(
                roll_back(), of_async=use.dialect.is_async, in_async=self._scope.loop is not None
            )
        except Exception as error:
            log.warning("could not roll back a session of an aborted transaction: %s", error)

    def _drop_unflushed(self) -> None:
        for state in list(self._changed):
            session = state.session
            if session is None or not is_unflushed(state) or not self._take_over(session, state):
                continue
            if state.pending:
                session._expunge_states([state], to_transient=True)
            else:
                session._deleted.pop(state, None)
                expire(state)
