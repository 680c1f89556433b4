"""A branch table over an engine of SQLAlchemy, whose functions get a session.

The records and the session share one connection. For asyncio, the same blocking code runs in SQLAlchemy's greenlets.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from importlib import import_module
from typing import Any, Literal

from .._adapters._libraries import USE_ASYNCMY
from .._adapters._sqlalchemy import intercept_commit, wait_in_greenlet
from .._db._drivers import Driver, Result, error_number, libraries, number_placeholders, type_name
from .._db._errors import is_lost_connection
from .._db._patches import Patches
from .._rpc._calls import Steps, run
from .._services._pools._table_functions import OF_TABLE, in_table_function
from .._transaction._scope import in_scope
from ..contract import Branch, Refusal
from ._mysql_store import MysqlRecords
from ._stores import _ENDED, PostgresRecords

type Function = Callable[[Any, Branch], Any]

_AUTOCOMMIT = (
    "the engine has autocommit, so a function's work would commit without its record: "
    'pass `engine.execution_options(isolation_level="READ COMMITTED")`'
)
_OTHER_CONNECTION = (
    "the session has taken a second connection, whose work would commit without the branch's record: "
    "give the branch table an engine, or a sessionmaker without `binds` and `get_bind`"
)


def is_from_sqlalchemy(database: object) -> bool:
    return "sqlalchemy" in libraries(database)


class _Source:
    """What the application has passed: an engine, or a maker of sessions that has one."""

    def __init__(self, given: Any, *, is_async: bool):
        is_maker = hasattr(given, "kw")
        self._given_engine = given.kw.get("bind") if is_maker else given
        if not hasattr(self._given_engine, "dispose") or not hasattr(self._given_engine, "dialect"):
            raise TypeError(f"expected an engine, or a sessionmaker whose `bind` is an engine; got {type_name(given)}")
        if is_async and not hasattr(self._given_engine, "sync_engine"):
            raise TypeError("the engine is not from `create_async_engine`: use verdict.BranchTable")
        if not is_async and self._given_engine.dialect.is_async:
            raise TypeError("the engine is for asyncio: use verdict.AsyncBranchTable")
        self.is_async = is_async
        self.engine = self._given_engine.sync_engine if is_async else self._given_engine
        if is_maker:
            self._make_session = given
        elif is_async:
            self._make_session = import_module("sqlalchemy.ext.asyncio").AsyncSession
        else:
            self._make_session = import_module("sqlalchemy.orm").Session

    def open_session(self, connection: Any) -> Any:
        """Its commit is that of the connection's open transaction."""
        if self.is_async:
            connection = import_module("sqlalchemy.ext.asyncio").AsyncConnection(self._given_engine, connection)
        return self._make_session(bind=connection, join_transaction_mode="control_fully", twophase=False)


class _Statements(Driver):
    """Sends the table's own statements through SQLAlchemy, which discards a lost or interrupted connection."""

    def __init__(self, connection: Any):
        super().__init__(connection.connection)
        self.connection = connection
        self.dialect: Literal["postgres", "mysql"] = "postgres" if connection.dialect.name == "postgresql" else "mysql"

    def send(self, sql: str, values: tuple[object, ...]) -> Result:
        """The statement has `%s` for each value. Errors are the driver's own."""
        if self.connection.dialect.paramstyle == "numeric_dollar":
            sql = number_placeholders(sql.replace("%s", "?"))
        try:
            result = self.connection.exec_driver_sql(sql, values)
        except import_module("sqlalchemy.exc").DBAPIError as error:
            raise _driver_error(error) from None
        changed = result.rowcount
        return Result([tuple(row) for row in result] if result.returns_rows else [], changed)

    def execute(self, sql: str, *values: object) -> Steps[Result]:
        yield from ()
        return self.send(sql.replace("?", "%s"), values)

    def commits_at_once(self) -> bool:
        raw = self.raw.dbapi_connection
        return bool(raw.get_autocommit()) if hasattr(raw, "get_autocommit") else raw.autocommit is True


class _Call:
    """The local transaction of one request. The session is opened only if a function runs."""

    def __init__(self, source: _Source, connection: Any):
        self.statements = _Statements(connection)
        self._source, self._connection, self._transaction = source, connection, connection.get_transaction()
        self._given_session: Any = None
        self._session: Any = None
        """The blocking one."""
        self._commit_guard = Patches()
        self._has_other_connection = False

    def session(self) -> Any:
        if self._session is None:
            self._given_session = self._source.open_session(self._connection)
            self._session = getattr(self._given_session, "sync_session", self._given_session)
            import_module("sqlalchemy.event").listen(self._session, "after_begin", self._check_connection)
            self._session.begin()
            self._session.connection(bind_arguments={"bind": self._connection})
            intercept_commit(self._connection, _refuse_commit, self._commit_guard)
        return self._given_session

    def _check_connection(self, _session: object, _transaction: object, connection: object) -> None:
        self._has_other_connection |= connection is not self._connection
        if self._has_other_connection:
            raise RuntimeError(_OTHER_CONNECTION)

    def end_function(self) -> None:
        """The function may have caught an error after which SQLAlchemy has rolled back, and has begun anew."""
        if self._has_other_connection:
            raise RuntimeError(_OTHER_CONNECTION)
        if not self._transaction.is_active:
            raise RuntimeError(f"{_ENDED}: to go on after an error, put its statement in `begin_nested()`")
        # MariaDB and MySQL forget such a savepoint when the table releases its own.
        while nested := self._session.get_nested_transaction():
            nested.commit()
        self._session.flush()

    def commit(self) -> None:
        self._commit_guard.close()
        (self._connection if self._session is None else self._session).commit()

    def roll_back(self) -> None:
        """It raises nothing: the error of the work matters more."""
        try:
            if self._session is not None:
                self._session.rollback()
        except Exception as error:
            self._connection.invalidate(error)

    def close(self) -> None:
        if self._session is not None:
            self._session.close()


def _refuse_commit(_connection: object) -> None:
    raise RuntimeError(_ENDED)


class EngineStore:
    """The connections of a store. It comes before `PostgresRecords` or `MysqlRecords` among the bases of a class."""

    set_up: Callable[[Driver], None]

    def __init__(self, source: _Source):
        self._source = source
        self._is_set_up = False

    def ensure_set_up(self) -> None:
        """Several calls may do this at once, as several processes may."""
        if self._is_set_up:
            return
        with self._begin() as connection:
            self.set_up(_Statements(connection))
            connection.commit()
        self._is_set_up = True

    def close(self) -> None:
        """The engine is the application's."""

    def _begin(self) -> Any:
        try:
            return self._connect()
        except Exception as error:
            if not is_lost_connection(error):
                raise
        # It has died while it was idle. SQLAlchemy then replaces all connections of the pool.
        return self._connect()

    def _connect(self) -> Any:
        # A named engine would join the current transaction, and the record would not be durable at the answer.
        with in_scope(None):
            connection = self._source.engine.connect()
        setattr(connection, OF_TABLE, True)
        try:
            statements = _Statements(connection)
            if statements.commits_at_once():
                raise ValueError(_AUTOCOMMIT)
            statements.send("SET TRANSACTION ISOLATION LEVEL READ COMMITTED", ())
        except BaseException:
            connection.close()
            raise
        return connection

    @contextlib.contextmanager
    def transaction(self) -> Iterator[_Call]:
        self.ensure_set_up()
        with self._begin() as connection, contextlib.closing(_Call(self._source, connection)) as call:
            try:
                yield call
                call.commit()
            except BaseException:
                call.roll_back()
                raise

    def with_session(self, function: Function) -> Function:
        """Makes a function of the service one that takes the result of `transaction`."""

        def run_function(call: _Call, branch: Branch) -> Any:
            session = call.session()
            with in_table_function(call.statements.connection):
                answer = function(session, branch)
            call.end_function()
            return answer

        return run_function


class _PostgresEngine(EngineStore, PostgresRecords):
    def _send(self, db: _Call, sql: str, *values: object) -> Steps[Result]:
        yield from ()
        return db.statements.send(sql, values)

    def is_conflict(self, error: Exception) -> bool:
        return super().is_conflict(_driver_error(error))

    def refusal(self, error: Exception) -> Refusal | None:
        return super().refusal(_driver_error(error))


class _MysqlEngine(EngineStore, MysqlRecords):
    @contextlib.contextmanager
    def _cursor(self, db: _Call) -> Iterator[Any]:
        """The driver's own, because SQLAlchemy reads only the first result of a statement."""
        connection = db.statements.connection
        try:
            yield connection.connection.dbapi_connection.cursor()
        except BaseException as error:
            # The next statement would get the unread reply.
            if not error_number(error):
                connection.invalidate(error)
            raise

    def is_conflict(self, error: Exception) -> bool:
        return super().is_conflict(_driver_error(error))

    def refusal(self, error: Exception) -> Refusal | None:
        return super().refusal(_driver_error(error))


# By SQLAlchemy's names for the drivers.
_STORES: dict[str, type[_PostgresEngine | _MysqlEngine]] = {
    "psycopg": _PostgresEngine,
    "psycopg2": _PostgresEngine,
    "asyncpg": _PostgresEngine,
    "pymysql": _MysqlEngine,
    "asyncmy": _MysqlEngine,
}


def _store_for(source: _Source) -> _PostgresEngine | _MysqlEngine:
    dialect = source.engine.dialect
    if dialect.driver in _STORES:
        return _STORES[dialect.driver](source)
    text = f"a branch table takes an engine over one of {', '.join(_STORES)}; got {dialect.name}+{dialect.driver}"
    if dialect.name == "sqlite":
        text += ". For SQLite, give a BranchTable the file's path"
    elif dialect.is_async and dialect.name in ("mysql", "mariadb"):
        text += f". {USE_ASYNCMY}"
    raise TypeError(text)


def open_engine_store(database: object) -> EngineStore:
    store = _store_for(_Source(database, is_async=False))
    store.ensure_set_up()
    return store


def open_async_engine_store(database: object) -> EngineStore:
    """It needs no event loop. The store works only within `run_in_greenlet`."""
    return _store_for(_Source(database, is_async=True))


async def run_in_greenlet[T](steps: Steps[T]) -> T:
    """Runs blocking steps in the event loop, as SQLAlchemy runs its own code."""
    result: T = await import_module("sqlalchemy.util").greenlet_spawn(run, steps)
    return result


def blocking(function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
    """Makes a coroutine function one that those steps can call."""
    return lambda *arguments: wait_in_greenlet(function(*arguments))


def _driver_error(error: Exception) -> Exception:
    """SQLAlchemy wraps the driver's error, and that of asyncpg twice. Its own texts have the statement's values."""
    while is_from_sqlalchemy(error) and isinstance(inner := getattr(error, "orig", None) or error.__cause__, Exception):
        error = inner
    return error
