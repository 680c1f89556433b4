"""What the application passes as its connection: that of a driver, or an object of SQLAlchemy or Django around one.

Statements go to the driver. A framework has state of its own, such as unflushed objects and commit hooks, which has to
follow the transaction.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from typing import Any

from ._calls import Steps, with_block
from ._drivers import Asyncpg, Driver, driver_for, libraries, type_name
from .contract import Refusal


class DatabaseSession:
    """A connection without a framework."""

    def __init__(self, driver: Driver):
        self.driver = driver

    def flush(self) -> Steps[None]:
        """Sends the changes that the framework holds back. Raises if the framework will not commit."""
        yield from ()

    def in_savepoint(self, work: Callable[[Any], Steps[None]]) -> Steps[None]:
        """Undoes the work if it raises `Refusal`."""
        yield from self.driver.execute("SAVEPOINT verdict_inbox")
        try:
            yield from work(None)
        except Refusal:
            yield from self.driver.execute("ROLLBACK TO SAVEPOINT verdict_inbox")
            raise
        yield from self.driver.execute("RELEASE SAVEPOINT verdict_inbox")

    def join(self) -> None:
        """A branch begins."""

    def cancel_join(self) -> None:
        """Undoes `join`. A transaction of the application stays as it is."""

    def intercept_end(self, roll_back: Callable[[], None]) -> None:
        """Calls `roll_back` before the framework ends the transaction. An XA branch accepts no plain ROLLBACK."""

    def has_connection(self) -> bool:
        """False if the framework has closed the connection or returned it to a pool."""
        return True

    def discard(self) -> Steps[None]:
        """Closes a connection that must not be used again."""
        yield from self.driver.close()

    def leave(self, committed: bool) -> Steps[None]:
        """The connection is no longer in the branch."""
        yield from ()

    def run_commit_hooks(self) -> None:
        """The transaction has committed, and all its sessions have left it."""


class _SqlAlchemy(DatabaseSession):
    """`owner` is what the application works with: a session of the ORM, or the connection itself."""

    def __init__(self, driver: Driver, owner: Any, connection: Any):
        super().__init__(driver)
        self._owner, self._connection = owner, connection
        self._listeners: list[tuple[Any, str, Callable[..., None]]] = []

    @classmethod
    def open(cls, owner: Any, is_async: bool) -> Steps[DatabaseSession]:
        connection = (yield owner.connection()) if hasattr(owner, "get_bind") else owner
        # Without its own record of a transaction, SQLAlchemy's `commit` does nothing.
        if not connection.in_transaction():
            yield connection.begin()
        pooled = (yield connection.get_raw_connection()) if is_async else connection.connection
        driver = driver_for(pooled.driver_connection)
        # With asyncpg, SQLAlchemy sends BEGIN before the first statement of its own.
        if isinstance(driver, Asyncpg) and driver.commits_at_once():
            yield connection.exec_driver_sql("SELECT 1")
        return cls(driver, owner, connection)

    def flush(self) -> Steps[None]:
        # An event may be written by a listener of the flush.
        if self._owner is not self._connection and not getattr(self._owner, "_flushing", False):
            yield self._owner.flush()

    def in_savepoint(self, work: Callable[[Any], Steps[None]]) -> Steps[None]:
        return with_block(self._owner.begin_nested(), work)

    def join(self) -> None:
        session = getattr(self._owner, "sync_session", self._owner)
        # The attribute is private before SQLAlchemy 2.1.
        binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
        for bind in [*binds.values(), *getattr(session.get_transaction(), "_connections", ())]:
            self._check_engine(bind)
        if self._owner.in_nested_transaction():
            raise ValueError("enlist the session outside of `begin_nested()`: a branch is a whole transaction")
        # A session may choose an engine for each statement, as that of Flask-SQLAlchemy does.
        if self._owner is not self._connection:
            self._listen(session, "after_begin", lambda _session, _transaction, bind: self._check_engine(bind))

    def _check_engine(self, bind: Any) -> None:
        if bind.engine is not getattr(self._connection, "sync_connection", self._connection).engine:
            text = "the session has several engines, and only its default one is enlisted: use one session for each"
            warnings.warn(text, RuntimeWarning, stacklevel=7)

    def _listen(self, target: Any, name: str, listener: Callable[..., None]) -> None:
        import_module("sqlalchemy.event").listen(target, name, listener)
        self._listeners.append((target, name, listener))

    def cancel_join(self) -> None:
        while self._listeners:
            import_module("sqlalchemy.event").remove(*self._listeners.pop())

    def intercept_end(self, roll_back: Callable[[], None]) -> None:
        def refuse_commit(_: object) -> None:
            roll_back()
            raise RuntimeError("an enlisted session can't commit by itself: its work is rolled back")

        self._listen(self._connection, "rollback", lambda _: roll_back())
        self._listen(self._connection, "commit", refuse_commit)

    def has_connection(self) -> bool:
        return not self._connection.closed and not self._connection.invalidated

    def discard(self) -> Steps[None]:
        yield self._connection.invalidate()

    def leave(self, committed: bool) -> Steps[None]:
        self.cancel_join()
        yield self._owner.commit() if committed and self.has_connection() else self._owner.rollback()


class _Django(DatabaseSession):
    """A branch is an `atomic` block, so that the application's own blocks become savepoints and its hooks wait."""

    def __init__(self, connection: Any):
        # Django connects, and checks the connection's health, when it makes a cursor.
        connection.cursor().close()
        super().__init__(driver_for(connection.connection))
        self._connection = connection
        self._block: Any = None
        self._hooks: list[Any] = []

    def _atomic(self) -> Any:
        return import_module("django.db.transaction").atomic(self._connection.alias)

    def flush(self) -> Steps[None]:
        self._connection.validate_no_broken_transaction()
        yield from ()

    def in_savepoint(self, work: Callable[[Any], Steps[None]]) -> Steps[None]:
        return with_block(self._atomic(), work)

    def join(self) -> None:
        if any(self._connection.savepoint_ids):
            raise ValueError(
                "enlist the connection outside of nested `atomic()` blocks: a branch is a whole transaction. "
                "In tests, use TransactionTestCase"
            )
        if self._connection.get_autocommit():
            self._block = self._atomic()
            self._block.__enter__()

    def has_connection(self) -> bool:
        return self._connection.connection is self.driver.raw and not self._connection.closed_in_transaction

    def _take_hooks(self) -> None:
        self._hooks += self._connection.run_on_commit
        self._connection.run_on_commit = []

    def discard(self) -> Steps[None]:
        self._take_hooks()
        yield from super().discard()
        self._connection.close()

    def leave(self, committed: bool) -> Steps[None]:
        # They are kept: after an unknown outcome, a repeated commit may still report COMMITTED.
        self._take_hooks()
        self.cancel_join()
        yield from ()

    def cancel_join(self) -> None:
        if self._block is not None:
            self._connection.set_rollback(True)
            self._block.__exit__(None, None, None)

    def run_commit_hooks(self) -> None:
        while self._hooks:
            self._connection.on_commit(*self._hooks.pop(0)[1:])


def open_session(given: Any, *, is_async: bool, user: str) -> Steps[DatabaseSession]:
    """Raises `TypeError` if the connection can't be used. `user` is the name of the calling class, without `Async`."""

    def require(is_given_async: bool) -> None:
        if is_given_async and not is_async:
            raise TypeError(f"{type_name(given)} is for asyncio: use verdict.Async{user}, and await its methods")
        if is_async and not is_given_async:
            raise TypeError(f"{type_name(given)} is not for asyncio: use verdict.{user}")

    found = libraries(given)
    if "sqlalchemy" in found:
        # A scoped session.
        if hasattr(given, "session_factory"):
            given = given()
        if hasattr(given, "begin_nested"):
            require(hasattr(given, "__aenter__"))
            session = yield from _SqlAlchemy.open(given, is_async)
            require(session.driver.is_async)
            return session
        pooled, given = given, getattr(given, "driver_connection", given)
        # Inside `run_sync`, a pooled connection makes psycopg's coroutines blocking. Elsewhere SQLAlchemy raises.
        if not is_async and hasattr(given, "pgconn") and driver_for(given).is_async:
            return DatabaseSession(Driver(pooled))
    if "django" in found and hasattr(given, "in_atomic_block"):
        require(False)
        return _Django(given)
    driver = driver_for(given)
    require(driver.is_async)
    owner = None if is_async else _find_django_owner(given)
    return DatabaseSession(driver) if owner is None else _Django(owner)


def _find_django_owner(raw: object) -> Any:
    """For `connection.connection`, whose commit hooks must follow the outcome too."""
    if "django.db" not in sys.modules or not import_module("django.conf").settings.configured:
        return None
    if import_module("django").VERSION < (4, 1):
        return None
    connections = import_module("django.db").connections.all(initialized_only=True)
    return next((each for each in connections if each.connection is raw), None)
