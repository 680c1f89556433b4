"""The sessions and connections of SQLAlchemy.

Its commit runs hooks, flushes, sends COMMIT and runs more hooks. It has no public way to stop between these, so a
branch does the first part itself, and later lets SQLAlchemy do the rest.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from importlib import import_module
from typing import Any

from .._core._logs import log
from .._core._proxies import unwrap
from .._db._deferred import CHECK_LOCAL_WORK
from .._db._drivers import Driver
from .._db._patches import MUST_NOT_END, NOT_ENLISTED, EndHandler, Patches
from .._rpc._calls import Steps, run, run_async, with_block
from ..contract import Refusal
from ._asyncpg import Asyncpg
from ._internals import Internals, missing
from ._libraries import driver_for
from ._other_engines import ENLISTED, describe_engines, refuse_unseen_writes, refuse_write
from ._psycopg2 import Psycopg2
from ._routing import find_writer, route_to_branch
from ._session import HANDLER_ENDED, DatabaseSession
from ._snapshots import plan_undo

_ROLLED_BACK = f"the session's branch was rolled back, so leave the transaction's block first: {MUST_NOT_END}"


def _probe_connection(connection: Any) -> Iterator[str]:
    return missing(connection, "_rollback_twophase_impl", _commit_impl=0, _rollback_impl=0, _prepare_twophase_impl=1)


def _probe_session(session: Any) -> Iterator[str]:
    yield from missing(session, _is_clean=0)
    yield from missing(
        root := session.get_transaction(), "_state", "_new", "_dirty", "_deleted", "_key_switches", _restore_snapshot=0
    )
    yield from missing(import_module("sqlalchemy.orm.session").SessionTransactionState, "PREPARED")
    if not all(isinstance(entry, tuple) and len(entry) == 4 for entry in root._connections.values()):
        yield "_connections"


_VERSIONS = "2.1"
# The outbox and the inbox need only the first.
_FLUSH = Internals("sqlalchemy", _VERSIONS, lambda session: missing(session, "_flushing"))
_CONNECTION = Internals("sqlalchemy", _VERSIONS, _probe_connection)
_SESSION = Internals("sqlalchemy", _VERSIONS, _probe_session)


def wait_in_greenlet[T](awaitable: Awaitable[T]) -> T:
    """For blocking code that SQLAlchemy runs in the event loop."""
    util = import_module("sqlalchemy.util")
    result: T = (getattr(util, "await_", None) or util.await_only)(awaitable)
    return result


def _listen(patches: Patches, target: Any, name: str, listener: Callable[..., None]) -> None:
    event = import_module("sqlalchemy.event")
    event.listen(target, name, listener)
    patches.callback(event.remove, target, name, listener)


def _blocking(given: Any) -> Any:
    """The object that one for asyncio wraps."""
    return getattr(given, "sync_session", None) or getattr(given, "sync_connection", None) or given


def _state(name: str) -> Any:
    return import_module("sqlalchemy.orm.session").SessionTransactionState[name]


def _owned_connections(session: Any) -> set[Any]:
    """The connections on which the session's commit sends COMMIT. On others it at most releases a savepoint."""
    entries = getattr(session.get_transaction(), "_connections", {}).values()
    return {each for each, transaction, commits, _ in entries if commits and transaction is each.get_transaction()}


def _holds_connection(session: Any) -> bool:
    """False if the session has yet to take one from its engine."""
    return hasattr(session.bind, "in_transaction") or bool(getattr(session.get_transaction(), "_connections", None))


def _take_connection(owner: Any) -> Any:
    """Yield this. It is the session's connection for writes."""
    writer = find_writer(_blocking(owner))
    return owner.connection() if writer is None else owner.connection(bind_arguments={"bind": writer})


def _commit_unless_enlisted(branch: EndHandler, commit: Callable[[], object]) -> object:
    """For the connections beneath SQLAlchemy, which code for COPY often commits."""
    if branch.is_enlisted():
        raise branch.refuse_commit()
    return commit()


class SqlAlchemySession(DatabaseSession):
    """`owner` is what the application works with: a session of the ORM, or the connection itself."""

    stops_commit = True

    def __init__(self, driver: Driver, owner: Any, connection: Any):
        super().__init__(driver)
        self._owner, self._connection = owner, _blocking(connection)
        self._session = None if owner is connection else _blocking(owner)
        if self._session is not None:
            _FLUSH.require(self._session)
        self._after_commit: Callable[[], object] | None = None
        self._other_engines: set[Any] = set()
        self._watched: set[Any] = set()
        self._used_before: list[Any] = []
        self._has_deferred_commit = self._had_transaction = self._is_rolled_back = False

    @classmethod
    def open(cls, owner: Any, is_async: bool) -> Steps[DatabaseSession]:
        is_session = hasattr(owner, "get_bind")
        # What listeners send when a transaction begins is no earlier work: they send it in each attempt.
        had_connection = not is_session or _holds_connection(_blocking(owner))
        connection = (yield _take_connection(owner)) if is_session else owner
        # The outbox and the inbox send their statements past SQLAlchemy's events.
        getattr(_blocking(connection), "_verdict_check", lambda: None)()
        pooled = (yield connection.get_raw_connection()) if is_async else connection.connection
        # On a named engine, a rollback of the session has to undo these statements too.
        if hasattr(type(pooled), "begin_direct_use"):
            yield from pooled.begin_direct_use()
        driver = driver_for(pooled.driver_connection)
        had_transaction = had_connection and DatabaseSession(driver).has_transaction()
        # Without its own record of a transaction, SQLAlchemy's `commit` does nothing.
        if not connection.in_transaction():
            yield connection.begin()
        # With asyncpg, SQLAlchemy sends BEGIN before the first statement of its own. SHOW takes no snapshot.
        if isinstance(driver, Asyncpg) and driver.commits_at_once():
            yield connection.exec_driver_sql("SHOW transaction_isolation")
        opened = cls(driver, owner, connection)
        opened._had_transaction = had_transaction
        return opened

    def _call(self, function: Callable[[], object]) -> Any:
        """Yield this. The function may use SQLAlchemy's blocking methods."""
        return import_module("sqlalchemy.util").greenlet_spawn(function) if self.driver.is_async else function()

    def _wait(self, steps: Steps[None]) -> None:
        """Runs steps inside one of SQLAlchemy's blocking methods."""
        if self.driver.is_async:
            wait_in_greenlet(run_async(steps))
        else:
            run(steps)

    def in_savepoint(self, work: Callable[[Any], Steps[None]]) -> Steps[None]:
        transaction, patches = self._connection.get_transaction(), Patches()

        def begin_and_work(nested: Any) -> Steps[None]:
            # A session sends SAVEPOINT only when it needs its connection, and the inbox's statements go past it.
            if self._session is not None:
                yield _take_connection(self._owner)
            yield from work(nested)

        def require_transaction() -> None:
            if not transaction.is_active:
                raise RuntimeError(HANDLER_ENDED)

        patches.replace(_blocking(self._owner), "commit", self._defer_commit)
        try:
            yield from with_block(self._owner.begin_nested(), begin_and_work)
        except Refusal:
            require_transaction()
            raise
        finally:
            patches.close()
        require_transaction()

    def _defer_commit(self) -> None:
        """A handler may end with `commit()`. It has to include what the inbox writes afterwards."""
        if self._session is not None:
            self._session.flush()
        self._has_deferred_commit = True

    def run_deferred_commit(self) -> Steps[None]:
        if self._has_deferred_commit:
            yield self._owner.commit()

    def held_work(self) -> str:
        if self._session is None:
            return ""
        _SESSION.require(self._session)
        if self.needs_flush():
            return "had unflushed objects"
        if others := self._other_connections():
            return f"had used {describe_engines(each.engine for each in others)}"
        return "" if self._session.autobegin else "had a `begin()` that `autobegin=False` does not let the SDK repeat"

    def isolation(self) -> str:
        level = str(self._connection.get_execution_options().get("isolation_level") or "").upper().replace("_", " ")
        return "" if self._session is None or level == "AUTOCOMMIT" else level

    def has_transaction(self) -> bool:
        return self._had_transaction

    def prepare_retry(self, patches: Patches) -> None:
        # After a rollback, a `begin()` block accepts no further statement.
        if getattr(owner := _blocking(self._owner), "_trans_context_manager", None) is not None:
            patches.replace(owner, "_trans_context_manager", None)

    def join(self, branch: EndHandler) -> None:
        session = _blocking(self._owner)
        _CONNECTION.require(self._connection)
        if self._session is not None:
            _SESSION.require(session)
        # The attribute is private before SQLAlchemy 2.1.
        binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
        for bind in [*binds.values(), *getattr(session.get_transaction(), "_connections", ())]:
            self._check_engine(bind)
        self._used_before = self._other_connections()
        if self._owner.in_nested_transaction():
            raise ValueError("enlist the session outside of `begin_nested()`: a branch is a whole transaction")
        # A session may choose an engine for each statement, as that of Flask-SQLAlchemy does.
        if self._session is not None:
            self._require_own_transaction(session)
            route_to_branch(session, self._connection.engine, self._patches)
            _listen(
                self._patches, session, "after_begin", lambda _session, _transaction, bind: self._check_engine(bind)
            )
            if session.twophase:
                self._accept_two_phase(branch)
        self._intercept_end(branch)
        self._patches.replace(self._connection, ENLISTED, True)
        for raw in (self._connection.connection, unwrap(self.driver.raw)):
            if hasattr(raw, "__dict__") and hasattr(raw, "commit"):
                self._patches.replace(raw, "commit", partial(_commit_unless_enlisted, branch, raw.commit))

    def _require_own_transaction(self, session: Any) -> None:
        if not any(connection is self._connection for connection in _owned_connections(session)):
            raise ValueError(
                "the session has joined an outer transaction of its connection, which the branch would commit: "
                "enlist the Connection itself, or use a session that owns its transaction"
            )

    def _accept_two_phase(self, branch: EndHandler) -> None:
        """The branch prepares the transaction. SQLAlchemy later ends its own record of it in one phase."""
        if self.driver.dialect == "mysql":
            raise ValueError(
                "a session with `twophase=True` begins an XA transaction of its own, which can't become a branch: "
                "create the session without that option"
            )
        if isinstance(self.driver, Psycopg2):
            self.driver.is_ended_by_framework = True
        prepare = self._connection._prepare_twophase_impl

        def refuse_prepare(xid: object) -> None:
            # The session rolls back after this error.
            if branch.is_enlisted():
                raise branch.refuse_commit()
            prepare(xid)

        self._patches.replace(self._connection, "_prepare_twophase_impl", refuse_prepare)

    def _check_engine(self, bind: Any) -> None:
        if bind.engine is not self._connection.engine:
            self._other_engines.add(bind.engine)
        # A write is refused before it is sent, because that engine may have autocommit.
        is_other_connection = hasattr(bind, "in_transaction") and bind is not self._connection
        if is_other_connection and not self.may_write_elsewhere and bind not in self._watched:
            self._watched.add(bind)
            _listen(self._patches, bind, "before_cursor_execute", lambda *arguments: self._refuse_write(*arguments))

    def _refuse_write(self, *arguments: Any) -> None:
        # After a rollback the session takes a new connection, which would be mistaken for that of another engine.
        if self._is_rolled_back:
            raise RuntimeError(_ROLLED_BACK)
        refuse_write(*arguments)

    def _other_connections(self) -> list[Any]:
        """The connections that the session commits locally, after the outcome."""
        owned = () if self._session is None else _owned_connections(self._session)
        return [connection for connection in owned if connection is not self._connection]

    def _intercept_end(self, branch: EndHandler) -> None:
        """Each way to end a transaction leads to one of these methods, before the listeners of its event."""
        connection = self._connection
        commit, rollback = connection._commit_impl, connection._rollback_impl
        rollback_two_phase = connection._rollback_twophase_impl

        def check(_connection: object) -> None:
            if branch.is_enlisted():
                raise RuntimeError(_ROLLED_BACK)

        def roll_back(end: Callable[..., None], *arguments: object) -> None:
            if branch.is_enlisted() and not self._is_rolled_back:
                self._is_rolled_back = True
                self._wait(branch.roll_back_early())
                # A session would go on with another connection, and either might have autocommit.
                _check_each_use(_blocking(self._owner), check, check, self._patches)
            end(*arguments)

        def refuse_commit() -> None:
            if not branch.is_enlisted():
                commit()
                return
            # After a failed commit SQLAlchemy sends no ROLLBACK.
            roll_back(rollback)
            raise branch.refuse_commit()

        self._patches.replace(connection, "_commit_impl", refuse_commit)
        self._patches.replace(connection, "_rollback_impl", partial(roll_back, rollback))
        self._patches.replace(connection, "_rollback_twophase_impl", partial(roll_back, rollback_two_phase))

    def has_connection(self) -> bool:
        return not self._connection.closed and not self._connection.invalidated

    def run_hooks_before_flush(self) -> Steps[None]:
        def run_hooks(session: Any) -> None:
            session.dispatch.before_commit(session)
            while nested := session.get_nested_transaction():
                nested.commit()

        if self._session is not None:
            yield self._call(lambda: run_hooks(self._session))

    def flush(self) -> Steps[None]:
        # An event may be written by a listener of the flush.
        if self._session is not None and not self._session._flushing:
            try:
                yield self._owner.flush()
            except Exception:
                if self._other_engines:
                    self.failed_work = f"the flush failed, here or on {describe_engines(self._other_engines)}"
                raise

    def needs_flush(self) -> bool:
        return self._session is not None and not self._session._is_clean()

    def run_hooks_after_flush(self) -> Steps[None]:
        yield self._call(lambda: self._connection.dispatch.commit(self._connection))

    def has_commit_hooks(self) -> bool:
        return self._session is not None and bool(self._session.dispatch.after_commit)

    def check_local_work(self) -> Steps[None]:
        for connection in self._other_connections():
            if not self.may_write_elsewhere:
                yield self._call(partial(refuse_unseen_writes, connection, was_in_use=connection in self._used_before))
            elif connection.dialect.name == "postgresql":
                try:
                    for statement in CHECK_LOCAL_WORK:
                        yield self._call(partial(connection.exec_driver_sql, statement))
                except Exception:
                    self.failed_work = f"the work failed on {describe_engines([connection.engine])}"
                    raise

    def discard(self) -> Steps[None]:
        yield self._call(self._connection.invalidate)

    def plan_undo(self) -> Callable[[], None] | None:
        return None if self._session is None else plan_undo(self._session)

    def leave(self, committed: bool | None) -> Steps[None]:
        self.cancel_join()
        if committed:
            self._after_commit = self._finish_commit
        elif committed is None:
            yield self._call(self._end_without_outcome)
        else:
            yield self._owner.rollback()

    def run_commit_hooks(self) -> Steps[None]:
        after_commit, self._after_commit = self._after_commit, None
        if after_commit:
            yield self._call(after_commit)

    def _end_without_event(self, patches: Patches, verb: str) -> None:
        """The driver only has to learn that the transaction is over."""
        connection = self._connection

        def end() -> None:
            if self.has_connection():
                try:
                    getattr(connection.dialect, f"do_{verb}")(connection.connection)
                except Exception as error:
                    connection.invalidate(error)

        patches.replace(connection, f"_{verb}_impl", end)

    def _finish_commit(self) -> None:
        """Only an error of the application's hooks, or of the commit on another engine, is raised."""
        root = None if self._session is None else self._session.get_transaction()
        others = [connection.engine for connection in self._other_connections()]
        with Patches() as patches:
            self._end_without_event(patches, "commit")
            if root is not None:
                root._state = _state("PREPARED")
            try:
                _blocking(self._owner).commit()
            except Exception as error:
                if root is not None and root._state is not _state("PREPARED"):
                    raise
                if others:
                    self.failed_work = f"the local commit failed on {describe_engines(others)}"
                    with contextlib.suppress(Exception):
                        _blocking(self._owner).close()
                    raise
                log.warning("could not end a session whose branch has committed: %s", error)
                _blocking(self._owner).close()

    def _end_without_outcome(self) -> None:
        """No hook may report an outcome. The objects are read again, as after a rollback."""
        session = self._session
        with Patches() as patches:
            self._end_without_event(patches, "rollback")
            if session is None:
                self._connection.rollback()
                return
            self._after_commit = lambda: session.dispatch.after_commit(session)
            if root := session.get_transaction():
                root._restore_snapshot()
                root.close()


def block_writes(given: Any, patches: Patches) -> None:
    """Makes a session or connection for asyncio refuse a commit, and statements with autocommit."""

    def refuse(_connection: object) -> None:
        raise RuntimeError(NOT_ENLISTED)

    def refuse_autocommit(connection: Any) -> None:
        # In MariaDB and MySQL, DDL commits the statements before it.
        is_postgres = connection.dialect.name == "postgresql"
        if not is_postgres or connection.connection.dbapi_connection.autocommit:
            refuse(connection)

    if (owner := _blocking(given)) is not given:
        _check_each_use(owner, refuse_autocommit, refuse, patches)


def intercept_commit(connection: Any, check: Callable[[Any], None], patches: Patches) -> None:
    """If the check raises `RuntimeError`, the connection rolls back. After a failed commit SQLAlchemy would not."""
    _CONNECTION.require(connection)
    commit = connection._commit_impl

    def checked_commit() -> None:
        try:
            check(connection)
        except RuntimeError:
            with contextlib.suppress(Exception):
                connection._rollback_impl()
            raise
        commit()

    patches.replace(connection, "_commit_impl", checked_commit)


def _check_each_use(
    owner: Any, check_statement: Callable[[Any], None], check_commit: Callable[[Any], None], patches: Patches
) -> None:
    """Calls the checks on each connection that the owner has or takes."""

    def watch(connection: Any) -> None:
        intercept_commit(connection, check_commit, patches)
        _listen(patches, connection, "before_cursor_execute", lambda *_: check_statement(connection))
        patches.replace(connection, "_verdict_check", lambda: check_statement(connection))

    if hasattr(owner, "get_bind"):
        for connection in {entry[0] for entry in getattr(owner.get_transaction(), "_connections", {}).values()}:
            watch(connection)
        _listen(patches, owner, "after_begin", lambda _session, _transaction, connection: watch(connection))
    else:
        watch(owner)
