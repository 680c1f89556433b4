"""The engines of SQLAlchemy. In a transaction, the pool hands out stand-ins for one connection.

The transaction of each stand-in begins with a savepoint. Several may be open at once, such as a request's session and
an `engine.begin()`. A rollback that would also undo the work of another one fails the whole transaction.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from typing import Any

from ..._adapters._asyncpg import Asyncpg
from ..._adapters._internals import Internals, missing
from ..._adapters._libraries import driver_for
from ..._adapters._sqlalchemy import wait_in_greenlet
from ..._db._drivers import Driver
from ..._rpc._calls import Calls, Steps, T, run, run_async
from ..._transaction._databases import NO_COMMIT_HOOKS, branch_on
from ..._transaction._scope import Failure, current_scope, in_scope, is_for_async
from ._objects import Objects, resources
from ._sharing import TAKEN_OUTSIDE, UNFINISHED, WAIT_SECONDS, SharedConnection
from ._streams import Stream, is_unbuffered
from ._table_functions import refuse_write_beside_table
from ._unflushed import watch_sessions

_INTERNALS = Internals("sqlalchemy", "2.1", lambda engine: missing(engine.dialect, _set_connection_characteristics=2))
_QUERY = re.compile(r"[\s(]*(?:select|show)\b[^;]*;?\s*", re.IGNORECASE)
_WORD_BEFORE_BRACKET = re.compile(r'([\w"`]+)\s*\(|\b(into)\b', re.IGNORECASE)
# Any other function may write.
_READING_WORDS = re.compile(
    "select|from|join|on|using|where|and|or|not|in|any|all|exists|as|by|over|filter|having|union|when|then|else|lateral"
    "|cast|coalesce|count|sum|min|max|avg|lower|upper|now|varchar|numeric",
    re.IGNORECASE,
)
# The methods of the drivers' cursors that send something, other than `execute`.
_OTHER_SENDERS = ("executemany", "callproc", "copy", "stream", "copy_expert", "copy_from", "copy_to")
_DIRECT_USE = "{}: work on `driver_connection` cannot be rolled back alone: commit it, or let the transaction abort"
_ENTANGLED = (
    "{}: a rollback would also undo the work of another session, because a transaction has one connection: "
    "end one session's transaction before the next one writes"
)

_is_joining: ContextVar[bool] = ContextVar("verdict_is_joining", default=False)


def _only_reads(sql: object) -> bool:
    if not isinstance(sql, str) or not _QUERY.fullmatch(sql):
        return False
    return all(_READING_WORDS.fullmatch(found[1] or found[2]) for found in _WORD_BEFORE_BRACKET.finditer(sql))


def _wait(steps: Steps[T], is_async: bool) -> T:
    """Runs steps inside one of SQLAlchemy's blocking methods."""
    if not is_async:
        return run(steps)
    return wait_in_greenlet(run_async(steps))


def name_engine(calls: Calls, resource: str, engine: Any) -> None:
    _INTERNALS.require(engine)
    if engine.dialect in resources:
        raise ValueError(f"{resource}: the engine is named already")
    watch_sessions()
    resources[engine.dialect] = resource
    # The engines from `execution_options` take their pool from this one.
    while hasattr(engine, "_proxied"):
        engine = engine._proxied
    event, session = import_module("sqlalchemy.event"), import_module("sqlalchemy.orm").Session
    _intercept_pool(calls, resource, engine)
    event.listen(engine, "engine_disposed", lambda _: _intercept_pool(calls, resource, engine))
    _guard_dialect(resource, engine)
    if not event.contains(session, "after_begin", _record_session):
        event.listen(session, "after_begin", _record_session)


def _intercept_pool(calls: Calls, resource: str, engine: Any) -> None:
    pool = engine.pool

    def connect() -> Any:
        if (scope := current_scope.get()) is None:
            return type(pool).connect(pool)
        return _StandIn(_wait(_Shared.of(scope, calls, resource, pool), is_for_async(calls)))

    def get(block: bool = True, timeout: float | None = None) -> Any:
        if _is_joining.get():
            timeout = WAIT_SECONDS if timeout is None else min(timeout, WAIT_SECONDS)
        return type(queue).get(queue, block, timeout)

    pool.connect = connect
    if isinstance(pool, import_module("sqlalchemy.pool").QueuePool):
        queue = pool._pool
        queue.get = get


def _guard_dialect(resource: str, engine: Any) -> None:
    """Unlike the events of an engine, those of its dialect also reach connections and engines that exist already."""
    set_characteristics = engine.dialect._set_connection_characteristics

    def refuse_characteristics(connection: Any, characteristics: dict[str, Any]) -> None:
        stand_in = _stand_in(connection)
        if stand_in is None:
            set_characteristics(connection, characteristics)
            return
        names = ", ".join(characteristics)
        raise stand_in.shared.scope.refuse(f"{resource}: a branch cannot change {names}: pass that to create_engine")

    def refuse_stray_write(_cursor: Any, sql: str, *more: Any) -> None:
        scope, context = current_scope.get(), more[-1]
        if context is None:
            return
        if scope is None:
            refuse_write_beside_table(resource, sql, context)
            return
        if _only_reads(sql):
            return
        connection = context.root_connection
        if (stand_in := _stand_in(connection)) is not None:
            is_joined = stand_in.shared.scope is scope
        else:
            is_joined = branch_on(driver_for(connection.connection.driver_connection).identity()) is not None
        if not is_joined:
            raise scope.refuse(TAKEN_OUTSIDE.format(resource))

    engine.dialect._set_connection_characteristics = refuse_characteristics
    for name in ("do_execute", "do_executemany", "do_execute_no_params"):
        import_module("sqlalchemy.event").listen(engine, name, refuse_stray_write)


def _stand_in(connection: Any) -> _StandIn | None:
    pooled = connection.connection
    while isinstance(pooled, _StandIn) and pooled.successor is not None:
        pooled = pooled.successor
    return pooled if isinstance(pooled, _StandIn) else None


def _record_session(session: Any, _transaction: Any, connection: Any) -> None:
    if (stand_in := _stand_in(connection)) is not None:
        stand_in.serve(session, connection.dialect)


class _Shared(SharedConnection):
    pooled: Any = None
    has_autocommit = is_mysql = False
    stream: Stream | None = None
    """The one whose unread rows are on the connection."""

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self.open: list[_StandIn] = []
        """Those that have a savepoint, in the order of these."""

    def call(self, function: Callable[[], object]) -> Any:
        """Yield this. The function may use SQLAlchemy's blocking methods."""
        return import_module("sqlalchemy.util").greenlet_spawn(function) if self.is_async else function()

    @contextlib.contextmanager
    def using(self) -> Iterator[None]:
        def acquire() -> Steps[None]:
            yield self.lock.acquire()

        _wait(acquire(), self.is_async)
        try:
            yield
        finally:
            self.lock.release()

    def make_room(self) -> None:
        """Call it before each statement."""
        if self.stream is not None:
            self.stream.free_connection()

    def send(self, sql: str) -> None:
        self.make_room()
        with contextlib.closing(self.pooled.cursor()) as cursor:
            cursor.execute(sql)

    def _connect(self) -> Any:
        token = _is_joining.set(True)
        try:
            # The statements that set a new connection up are no work of the transaction.
            with in_scope(None):
                return type(self.pool).connect(self.pool)
        finally:
            _is_joining.reset(token)

    def _take(self) -> Steps[Driver]:
        self.pooled = yield self.call(self._connect)
        try:
            driver, connection = driver_for(self.pooled.driver_connection), self.pooled.dbapi_connection
            if not driver.can_prepare:
                raise TypeError(f"{self.resource}: the engine's driver cannot prepare a transaction")
            self.is_mysql = driver.dialect == "mysql"
            has_method = hasattr(connection, "get_autocommit")
            self.has_autocommit = connection.get_autocommit() if has_method else connection.autocommit is True
            # With asyncpg, SQLAlchemy sends BEGIN before the first statement of its own. SHOW takes no snapshot.
            if isinstance(driver, Asyncpg) and not self.has_autocommit:
                yield self.call(partial(self.send, "SHOW transaction_isolation"))
        except BaseException:
            yield from self.give_back()
            raise
        return driver

    def _is_wait_over(self, error: BaseException) -> bool:
        return isinstance(error, import_module("sqlalchemy.exc").TimeoutError)

    def _end_work(self) -> Steps[None]:
        if any(each.has_written for each in self.open):
            self.scope.fail(Failure(UNFINISHED.format(self.resource)))
        if self.stream is not None:
            try:
                yield self.call(self.make_room)
            except Exception as error:
                self.scope.fail_with(error)

    def end_adopted(self, given: Any, *, keep: bool) -> Steps[None]:
        try:
            if keep:
                yield given.commit()
        finally:
            yield given.rollback()

    def is_valid(self) -> bool:
        return self.pooled is not None and bool(self.pooled.is_valid)

    def discard(self, driver: Driver) -> Steps[None]:
        if self.is_valid():
            yield self.call(self.pooled.invalidate)

    def give_back(self) -> Steps[None]:
        was_valid = self.is_valid()
        pooled, self.pooled = self.pooled, None
        if was_valid:
            yield self.call(pooled.close)


class _StandIn:
    """Takes the place of a pooled connection."""

    def __init__(self, shared: _Shared):
        self.shared = shared
        self.session: Any = None
        self._dialect: Any = None
        self.successor: Any = None
        """A session may outlive the block in which it has read. It then goes on with another connection."""
        self.has_written = self._has_failed = self._lacks_savepoint = False
        self._savepoint = ""
        self._later_writers: set[_StandIn] = set()
        """The others whose writes came after its savepoint, and are not undone."""

    def serve(self, session: Any, dialect: Any) -> None:
        self.session, self._dialect = session, dialect
        Objects.of(self.shared.scope).record_connection(session, dialect, self)

    @property
    def is_unfinished(self) -> bool:
        return self.has_written or self._has_failed

    def _target(self) -> Any:
        shared = self.shared
        if self.successor is None and shared.scope.is_closed:
            if self.has_written:
                shared.scope.require_open(f"uncommitted work in {shared.resource}")
            self.successor = shared.pool.connect()
            if isinstance(self.successor, _StandIn) and self.session is not None:
                self.successor.serve(self.session, self._dialect)
        if self.successor is None and not shared.is_valid():
            raise shared.scope.refuse(f"{shared.resource}: the connection was lost, and the branch with it")
        return self.successor or shared.pooled

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target(), name)

    @property
    def is_valid(self) -> bool:
        return (
            bool(self.successor.is_valid) if self.successor else self.shared.scope.is_closed or self.shared.is_valid()
        )

    def begin_direct_use(self) -> Steps[None]:
        """Statements on the driver's own connection cannot be seen, so they count as writes."""
        yield self.shared.call(self._begin_direct_use)

    def _begin_direct_use(self) -> None:
        self._target()
        if self.successor is None:
            self.run_statement(None, lambda: None)

    @property
    def driver_connection(self) -> Any:
        if not self.shared.is_async:
            self._begin_direct_use()
        elif self.successor is None and not self.has_written and not self.shared.has_autocommit:
            # An attribute cannot wait for a savepoint.
            self._lacks_savepoint = True
        return self._target().driver_connection

    @property
    def _connection_record(self) -> Any:
        return getattr(self.successor or self.shared.pooled, "_connection_record", None)

    def invalidate(self, error: BaseException | None = None, soft: bool = False) -> None:
        if self.successor:
            self.successor.invalidate(error, soft)
        elif not self.shared.scope.is_closed and self.shared.is_valid():
            self.shared.pooled.invalidate(error, soft)

    def cursor(self, *arguments: Any, **options: Any) -> Any:
        cursor = self._target().cursor(*arguments, **options)
        return cursor if self.successor else _Cursor(cursor, self)

    def run_statement(self, sql: object, send: Callable[[], T]) -> T:
        shared = self.shared
        with shared.using():
            shared.scope.require_open(f"work in {shared.resource}")
            try:
                self._begin_statement(sql)
                result = send()
            except BaseException as error:
                self._has_failed, shared.scope.database_error = True, error
                if shared.has_autocommit:
                    self._roll_back()
                raise
            if shared.has_autocommit:
                self._forget()
            return result

    def _begin_statement(self, sql: object) -> None:
        shared = self.shared
        shared.make_room()
        if self._later_writers and not self.has_written:
            self._forget()
        if self._later_writers and str(sql).startswith("ROLLBACK TO"):
            raise shared.scope.refuse(_ENTANGLED.format(shared.resource))
        if not self._savepoint:
            shared.send(f"SAVEPOINT {(name := shared.next_savepoint())}")
            self._savepoint = name
            shared.open.append(self)
        if not _only_reads(sql):
            self.has_written = True
            for other in shared.open:
                if other is not self:
                    other._later_writers.add(self)

    def _forget(self) -> None:
        """RELEASE would take a round trip, and end the later savepoints of others."""
        if self._savepoint:
            self.shared.open.remove(self)
        self._savepoint, self.has_written, self._has_failed = "", False, False
        self._later_writers.clear()

    def commit(self) -> None:
        if self.successor:
            self.successor.commit()
            return
        shared = self.shared
        with shared.using():
            if self.has_written:
                shared.scope.require_open(f"the commit in {shared.resource}")
                if self.session is not None and self.session.dispatch.after_commit:
                    raise shared.scope.refuse(f"{shared.resource}: {NO_COMMIT_HOOKS}")
                # A later rollback of this stand-in does not undo these writes.
                for other in shared.open:
                    if self in other._later_writers:
                        other._later_writers.add(_StandIn(shared))
            self._lacks_savepoint = False
            self._forget()

    def rollback(self) -> None:
        if self.successor:
            self.successor.rollback()
        elif self._lacks_savepoint and not self.shared.scope.is_closed:
            self.shared.scope.refuse(_DIRECT_USE.format(self.shared.resource))
        elif self._savepoint:
            with self.shared.using():
                self._roll_back()

    def _roll_back(self) -> None:
        """It raises nothing: the application may be handling an error that matters more."""
        shared = self.shared
        if self._savepoint and self.is_unfinished and not shared.scope.is_closed:
            if self._later_writers:
                shared.scope.refuse(_ENTANGLED.format(shared.resource))
            else:
                self._undo()
        self._forget()

    def _undo(self) -> None:
        shared = self.shared
        try:
            shared.send(f"ROLLBACK TO SAVEPOINT {self._savepoint}")
        except BaseException as error:
            # A deadlock in MariaDB, or a lost connection, has ended the whole branch.
            shared.scope.fail_with(shared.scope.database_error or error)
            if not isinstance(error, Exception):
                raise
        for later in shared.open[shared.open.index(self) + 1 :]:
            later._forget()
        for other in shared.open:
            other._later_writers.discard(self)

    def close(self) -> None:
        if self.successor:
            self.successor.close()
        else:
            self.rollback()

    def _close_special(self, transaction_reset: bool = False) -> None:
        self.close()


class _Cursor:
    _stand_in: _StandIn
    _stream: Stream | None

    def __init__(self, cursor: Any, stand_in: _StandIn):
        vars(self).update(_cursor=cursor, _stand_in=stand_in, _stream=None)

    def __getattr__(self, name: str) -> Any:
        if self._stream is not None and name in Stream.METHODS:
            return getattr(self._stream, name)
        found = getattr(self._cursor, name)
        if name not in _OTHER_SENDERS:
            return found
        return lambda *arguments, **options: self._run(None, partial(found, *arguments, **options))

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._cursor, name, value)

    def __iter__(self) -> Any:
        return iter(self._stream or self._cursor)

    def __enter__(self) -> _Cursor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def execute(self, sql: object, *arguments: Any, **options: Any) -> Any:
        result = self._run(sql, partial(self._cursor.execute, sql, *arguments, **options))
        return self if result is self._cursor else result

    def _run(self, sql: object, send: Callable[[], T]) -> T:
        shared, cursor = self._stand_in.shared, self._cursor

        def send_and_record_stream() -> T:
            result = send()
            if shared.is_mysql and is_unbuffered(cursor):
                shared.stream = Stream(cursor, shared) if cursor.description else None
                vars(self)["_stream"] = shared.stream
            return result

        return self._stand_in.run_statement(sql, send_and_record_stream)
