"""The databases of a branch table: their transactions, their statements, and what their errors mean."""

from __future__ import annotations

import asyncio
import functools
import re
import sqlite3
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from importlib import resources
from typing import Any

from .._adapters._libraries import driver_for
from .._rpc._calls import Steps, run, run_async, with_block
from .._db._connections import postgres_keepalive
from .._db._default_tls import POSTGRES_REMEDY, naming_remedy, postgres_tls
from .._db._drivers import Driver, Result
from .._db._mysql import read_statements
from ._formats import FORMAT, migrate, read_format
from .._core._logs import log
from ._rules import Row, State
from ..contract import Branch, Refusal, Stamp

PURGE_BATCH = 256
# PQTRANS_IDLE: the connection has no open transaction.
_IDLE = 0
# Prepared statements fail behind a pooler in transaction mode. With autocommit, statements after a ROLLBACK of the service's
# code would commit by themselves.
_POSTGRES_OPTIONS: dict[str, Any] = {"autocommit": False, "prepare_threshold": None}
_COLUMNS = "state, payload, reason, source_code, retryable, result, keep_until_ms"
# The value of keep_until_ms while a call runs. The call overwrites it or rolls back, so it becomes durable only if the
# service's code commits by itself. The next lock then turns it into _BLOCKED, which is never committed.
_RUNNING = 9_000_000_000_000_000
_BLOCKED = _RUNNING + 1
_NEXT_MARK = f"WHEN {_RUNNING} THEN {_BLOCKED} ELSE {_RUNNING}"
_LOCK_BRANCH = f"""INSERT INTO verdict_branch AS branch (xid, number, state, payload, keep_until_ms) VALUES (%s, 5, '', {_RUNNING})
    ON CONFLICT (xid, number) DO UPDATE SET keep_until_ms = CASE branch.keep_until_ms {_NEXT_MARK} END RETURNING {_COLUMNS}"""
_LOCK_STAMP = "LOCK TABLE verdict_stamp IN ROW SHARE MODE"
_READ_FENCE = "SELECT format, cluster, incarnation, horizon_ms FROM verdict_stamp JOIN verdict_horizon USING (id) WHERE id = 1"
# A prepared statement is missing, or exists already.
_OTHER_SESSION = ("26000", "42P05")
_HAS_DURABLE_STORAGE = """SELECT coalesce(current_setting('verdict.durable_storage', true) = 'on'
    OR current_setting('neon.timeline_id', true) <> '' OR to_regproc('aurora_version') IS NOT NULL, false)"""
_IN_DOUBT = "SELECT xid, number FROM verdict_branch WHERE state = 0 ORDER BY xid, number LIMIT ?"
# MariaDB would scan the index from its start for a comparison of rows.
_RECORDS = "SELECT xid, number, state FROM verdict_branch WHERE xid >= ? AND (xid > ? OR number > ?) ORDER BY xid, number LIMIT ?"
_HORIZON = "SELECT horizon_ms FROM verdict_horizon WHERE id = 1"
_ENDED = "a function of a branch table must neither begin nor end a transaction"


class RolledBackError(RuntimeError):
    """The service's code has rolled back the branch's mark, and may have committed other work since."""


class Sqlite:
    """One connection, which serves one call at a time. A second one lists the prepared branches meanwhile."""

    def __init__(self, path: str):
        self._lock = threading.RLock()
        self._reader_lock = threading.Lock()
        self._is_guarded = False
        self._db = sqlite3.connect(path, timeout=5, isolation_level=None, check_same_thread=False)
        try:
            self._create_tables()
            self._reader = sqlite3.connect(path, timeout=5, isolation_level=None, check_same_thread=False)
        except BaseException:
            self._db.close()
            raise

    def _create_tables(self) -> None:
        if read_format(driver_for(self._db)) == 1:
            with self.transaction() as db:
                migrate(driver_for(db))
        journal = self._db.execute("PRAGMA journal_mode = WAL").fetchone()[0]
        if journal != "wal":
            raise ValueError(f"journal_mode is {journal}, must be wal: open the table on a plain file")
        for setting in ("synchronous = FULL", "fullfsync = ON", "checkpoint_fullfsync = ON"):
            self._db.execute(f"PRAGMA {setting}")
        self._db.executescript(f"BEGIN IMMEDIATE; {_schema('sqlite')} COMMIT;")
        self._db.set_authorizer(self._authorize)
        # INSERT OR ROLLBACK ends the transaction too. The driver then sends BEGIN before a write, which the authorizer refuses.
        self._db.isolation_level = "DEFERRED"

    def _authorize(self, action: int, *_: Any) -> int:
        # The service's code must not end the transaction. `with db:` would do that.
        return sqlite3.SQLITE_DENY if self._is_guarded and action == sqlite3.SQLITE_TRANSACTION else sqlite3.SQLITE_OK

    def close(self) -> None:
        with self._lock, self._reader_lock:
            self._reader.close()
            self._db.close()

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        with self._lock:
            self._db.execute("BEGIN IMMEDIATE")
            try:
                yield self._db
                self._db.commit()
            except BaseException:
                self._db.rollback()
                raise

    @contextmanager
    def guard(self) -> Iterator[None]:
        """For the service's code."""
        self._is_guarded = True
        try:
            yield
        finally:
            self._is_guarded = False
        if not self._db.in_transaction:
            raise RuntimeError(_ENDED)

    def lock(self, db: sqlite3.Connection, branch: Branch) -> tuple[Stamp, Row | None]:
        """Locks the branch. Reads the stamp, without a term, and the branch's row."""
        stamp = self.read_stamp(db)
        query = f"SELECT {_COLUMNS} FROM verdict_branch WHERE xid = ? AND number = ?"
        # The authorizer refuses a commit, so only another SDK leaves a mark here.
        return stamp, _row(db.execute(query, (branch.xid.bytes, branch.number)).fetchone(), blocked=_RUNNING)

    def read_stamp(self, db: sqlite3.Connection) -> Stamp:
        query = "SELECT format, cluster, incarnation, horizon_ms FROM verdict_stamp WHERE id = 1"
        return _stamp(*db.execute(query).fetchone())

    def save(self, db: sqlite3.Connection, branch: Branch, row: Row, keep_until_ms: int) -> None:
        values = (branch.xid.bytes, branch.number, *_values(row), keep_until_ms, row.result)
        db.execute("INSERT OR REPLACE INTO verdict_branch VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", values)

    def save_stamp(self, db: sqlite3.Connection, stamp: Stamp) -> None:
        values = (stamp.cluster, stamp.incarnation)
        db.execute("UPDATE verdict_stamp SET cluster = ?, incarnation = ? WHERE id = 1", values)

    lock_stamp = read_stamp

    def purge(self, horizon_ms: int) -> int:
        with self.transaction() as db:
            db.execute("UPDATE verdict_stamp SET horizon_ms = ?1 WHERE id = 1 AND horizon_ms < ?1", (horizon_ms,))
            delete = """DELETE FROM verdict_branch WHERE (xid, number) IN (SELECT xid, number FROM verdict_branch
                WHERE xid < ? AND state <> 0 AND keep_until_ms < ? ORDER BY xid, number LIMIT ?)"""
            return db.execute(delete, (horizon_ms.to_bytes(6, "big"), horizon_ms, PURGE_BATCH)).rowcount

    def in_doubt(self, limit: int) -> list[tuple[bytes, int]]:
        with self._reader_lock:
            return self._reader.execute(_IN_DOUBT, (limit,)).fetchall()

    def records(self, xid: bytes, number: int, limit: int) -> list[tuple[bytes, int, int]]:
        with self._reader_lock:
            return self._reader.execute(_RECORDS, (xid, xid, number, limit)).fetchall()

    def horizon(self) -> int:
        with self._reader_lock:
            return self.read_stamp(self._reader).horizon_ms

    def is_conflict(self, error: Exception) -> bool:
        """Whether the same transaction may succeed now. There is only one at a time."""
        return False

    def refusal(self, error: Exception) -> Refusal | None:
        """What to refuse a branch with whose work has met this error. None if the call has to be repeated."""
        if not isinstance(error, sqlite3.IntegrityError):
            return None
        return Refusal(str(error), str(getattr(error, "sqlite_errorcode", "")))


def _steps(method: Callable[..., Steps[Any]]) -> Callable[..., Any]:
    """For a method that yields what it waits for: it blocks in `Postgres`, and is a coroutine in `AsyncPostgres`."""

    @functools.wraps(method)
    def call(self: PostgresRecords, *arguments: Any) -> Any:
        return self.run(method(self, *arguments))

    return call


class PostgresRecords(ABC):
    """The statements of a branch table in PostgreSQL. A subclass has the connections."""

    run: Any = staticmethod(run)

    @abstractmethod
    def transaction(self) -> AbstractContextManager[Any]: ...

    @abstractmethod
    def _send(self, db: Any, sql: str, *values: object) -> Steps[Result]:
        """Runs a statement that has `%s` for each value."""

    def set_up(self, driver: Driver) -> None:
        """Checks the server, and creates or migrates the tables. The driver blocks, and has an open transaction."""
        for setting in ("fsync", "full_page_writes", "synchronous_commit"):
            if run(driver.value(f"SHOW {setting}")) != "off":
                continue
            text = f"{setting} is off: with it a vote is not durable, turn it on"
            if setting == "synchronous_commit":
                raise ValueError(text)
            if not run(driver.value(_HAS_DURABLE_STORAGE)):
                raise ValueError(f"{text}; if the storage is durable without it, set verdict.durable_storage to on")
        # Concurrent creation of the same tables would fail.
        run(driver.execute("SELECT pg_advisory_xact_lock(hashtextextended('verdict_branch', 0))"))
        migrate(driver)
        names = ("verdict_branch", "verdict_stamp", "verdict_horizon")
        if any(run(driver.value(f"SELECT to_regclass('{name}') IS NULL")) for name in names):
            for statement in read_statements("postgres.sql"):
                run(driver.execute(statement))

    @contextmanager
    def guard(self) -> Iterator[None]:
        yield

    @_steps
    def lock(self, db: Any, branch: Branch) -> Steps[tuple[Stamp, Row | None]]:
        """The order matters: the stamp, the branch, the horizon. See postgres/table/store.rs of the Rust crate."""
        found, stamp = yield from self._lock_and_read(db, branch)
        if stamp is None:
            raise RuntimeError("the row of verdict_stamp or verdict_horizon is missing: restore it")
        return _stamp(*stamp), _row(found)

    def _lock_and_read(self, db: Any, branch: Branch) -> Steps[tuple[Any, Any]]:
        """Returns the rows of the branch and of the stamp."""
        yield from self._send(db, _LOCK_STAMP)
        locked = yield from self._send(db, _LOCK_BRANCH % "%s, %s", branch.xid.bytes, branch.number)
        fence = yield from self._send(db, _READ_FENCE)
        return locked.rows[0], next(iter(fence.rows), None)

    @_steps
    def save(self, db: Any, branch: Branch, row: Row, keep_until_ms: int) -> Steps[None]:
        update = f"""UPDATE verdict_branch SET state = %s, payload = %s, reason = %s, source_code = %s, retryable = %s,
            keep_until_ms = %s, result = %s WHERE xid = %s AND number = %s AND keep_until_ms = {_RUNNING}"""
        saved = yield from self._send(db, update, *_values(row), keep_until_ms, row.result, branch.xid.bytes, branch.number)
        if saved.changed != 1:
            raise RolledBackError(_ENDED)

    @_steps
    def lock_stamp(self, db: Any) -> Steps[Stamp]:
        """Waits for all transactions that have read the stamp."""
        yield from self._send(db, "LOCK TABLE verdict_stamp IN EXCLUSIVE MODE")
        query = "SELECT format, cluster, incarnation, 0 FROM verdict_stamp WHERE id = 1"
        return _stamp(*(yield from self._send(db, query)).rows[0])

    @_steps
    def save_stamp(self, db: Any, stamp: Stamp) -> Steps[None]:
        update = "UPDATE verdict_stamp SET cluster = %s, incarnation = %s WHERE id = 1"
        yield from self._send(db, update, stamp.cluster, stamp.incarnation)

    @_steps
    def purge(self, horizon_ms: int) -> Steps[int]:
        # Two transactions: the horizon is durable before anything is deleted.
        update = "UPDATE verdict_horizon SET horizon_ms = %s WHERE id = 1 AND horizon_ms < %s"
        yield from self._send_alone(update, horizon_ms, horizon_ms)
        delete = """DELETE FROM verdict_branch branch USING (SELECT xid, number FROM verdict_branch
            WHERE xid < %s AND state <> 0 AND keep_until_ms < %s ORDER BY xid, number LIMIT %s
            FOR UPDATE SKIP LOCKED) old WHERE branch.xid = old.xid AND branch.number = old.number"""
        return (yield from self._send_alone(delete, horizon_ms.to_bytes(6, "big"), horizon_ms, PURGE_BATCH)).changed

    @_steps
    def in_doubt(self, limit: int) -> Steps[list[tuple[Any, ...]]]:
        return (yield from self._send_alone(_IN_DOUBT.replace("?", "%s"), limit)).rows

    @_steps
    def records(self, xid: bytes, number: int, limit: int) -> Steps[list[tuple[Any, ...]]]:
        return (yield from self._send_alone(_RECORDS.replace("?", "%s"), xid, xid, number, limit)).rows

    @_steps
    def horizon(self) -> Steps[int]:
        return int((yield from self._send_alone(_HORIZON)).rows[0][0])

    def _send_alone(self, sql: str, *values: object) -> Steps[Result]:
        """A statement in a transaction of its own."""
        return with_block(self.transaction(), lambda db: self._send(db, sql, *values))

    def is_conflict(self, error: Exception) -> bool:
        """Whether the same transaction may succeed now: after a deadlock, a serialization failure or a lost statement."""
        code = _sqlstate(error)
        return code in ("40001", "40P01") or (code in _OTHER_SESSION and "verdict_" in str(error))

    def refusal(self, error: Exception) -> Refusal | None:
        """As `Sqlite.refusal`."""
        code = _sqlstate(error)
        if code in ("40001", "40P01", "55P03", "57014"):
            return Refusal(str(error), code, retryable=True)
        return Refusal(str(error), code) if code[:2] in ("22", "23") or code == "P0001" else None


class Postgres(PostgresRecords):
    """A connection of psycopg for each call that runs at the same time."""

    def __init__(self, url: str):
        import psycopg

        try:
            given = psycopg.conninfo.conninfo_to_dict(url)
        except psycopg.ProgrammingError as error:
            raise psycopg.ProgrammingError(_without_values(str(error), url)) from None
        keepalive, tls = postgres_keepalive(given), postgres_tls(given)
        self._psycopg, self._url = psycopg, psycopg.conninfo.make_conninfo(url, **keepalive, **tls)
        self._idle: list[Any] = []
        self._may_prepare = True
        self._is_prepared: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()
        try:
            with naming_remedy(POSTGRES_REMEDY, is_default=bool(tls)):
                self._create_tables()
        except BaseException:
            for db in self._idle:
                db.close()
            raise

    def _create_tables(self) -> None:
        with self.transaction() as db:
            self.set_up(driver_for(db))

    @_steps
    def close(self) -> Steps[None]:
        while self._idle:
            yield self._idle.pop().close()

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        """psycopg refuses a commit or rollback by the service's code."""
        while True:
            try:
                db, is_new = self._idle.pop(), False
            except IndexError:
                db, is_new = self._psycopg.connect(self._url, **_POSTGRES_OPTIONS), True
                db.isolation_level = self._psycopg.IsolationLevel.READ_COMMITTED
            with ExitStack() as stack:
                stack.callback(self._put_back, db)
                try:
                    stack.enter_context(db.transaction())
                except self._psycopg.Error:
                    if is_new or not db.closed:
                        raise
                    # It has died while it was idle.
                    continue
                yield db
                return

    @_steps
    def _put_back(self, db: Any) -> Steps[None]:
        # Any other connection is closed, or did not answer the end of the transaction.
        if db.pgconn.transaction_status == _IDLE:
            self._idle.append(db)
        else:
            yield db.close()

    def _send(self, db: Any, sql: str, *values: object) -> Steps[Result]:
        cursor = yield db.execute(sql, values)
        return Result((yield cursor.fetchall()) if cursor.pgresult.nfields else [], cursor.rowcount)

    def _lock_and_read(self, db: Any, branch: Branch) -> Steps[tuple[Any, Any]]:
        """Takes one round trip."""
        # Several statements take no parameters.
        key = f"decode('{branch.xid.hex}', 'hex'), {branch.number:d}"
        try:
            is_prepared = self._may_prepare and (yield from self._prepare(db))
            sql = f"EXECUTE verdict_lock({key}); EXECUTE verdict_fence" if is_prepared else f"{_LOCK_BRANCH % key}; {_READ_FENCE}"
            cursor = yield db.execute(f"{_LOCK_STAMP}; {sql}")
        except self._psycopg.Error as error:
            if error.sqlstate in _OTHER_SESSION:
                self._may_prepare = False
            raise
        cursor.nextset()
        found = yield cursor.fetchone()
        cursor.nextset()
        return found, (yield cursor.fetchone())

    def _prepare(self, db: Any) -> Steps[bool]:
        """Not behind a pooler, which has ids of its own, and may use another session for the next transaction."""
        if db not in self._is_prepared:
            (session,) = yield (yield db.execute("SELECT pg_backend_pid()")).fetchone()
            if is_direct := session == db.pgconn.backend_pid:
                yield db.execute(f"PREPARE verdict_lock AS {_LOCK_BRANCH % '$1, $2'}; PREPARE verdict_fence AS {_READ_FENCE}")
            self._is_prepared[db] = is_direct
        return self._is_prepared[db]


class AsyncPostgres(Postgres):
    """The same with connections for asyncio. Only the constructor blocks."""

    run: Any = staticmethod(run_async)

    def _create_tables(self) -> None:
        Postgres(self._url).close()

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        while True:
            try:
                db, is_new = self._idle.pop(), False
            except IndexError:
                db, is_new = await self._psycopg.AsyncConnection.connect(self._url, **_POSTGRES_OPTIONS), True
                await db.set_isolation_level(self._psycopg.IsolationLevel.READ_COMMITTED)
            async with AsyncExitStack() as stack:
                stack.push_async_callback(self._put_back, db)
                try:
                    await stack.enter_async_context(db.transaction())
                except self._psycopg.Error:
                    if is_new or not db.closed:
                        raise
                    continue
                cancel = db.pgconn.get_cancel()
                try:
                    yield db
                except asyncio.CancelledError:
                    # PostgreSQL ignores a cancel that overtakes its statement. psycopg then closes the connection, and
                    # the statement would run on with the branch's locks.
                    if db.closed:
                        threading.Thread(target=self._cancel_again, args=[cancel], daemon=True).start()
                    raise
                return

    def _cancel_again(self, cancel: Any) -> None:
        try:
            cancel.cancel()
        except self._psycopg.Error as error:
            log.warning("could not cancel the statement of a cancelled call: %s", error)


def _without_values(message: str, url: str) -> str:
    """libpq quotes parts of an invalid connection string, which may hold its password. Only an option's name is shown."""
    names = {f'"{name}"' for name in re.findall(r"(\w+)=", url)}
    return re.sub(r'".*"', lambda quoted: quoted[0] if quoted[0] in names else '"…"', message, flags=re.DOTALL)


def _sqlstate(error: Exception) -> str:
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""


def _schema(database: str) -> str:
    return resources.files("verdict").joinpath(f"{database}.sql").read_text()


def _stamp(found: int, cluster: bytes | None, incarnation: int, horizon_ms: int) -> Stamp:
    if found != FORMAT:
        raise RuntimeError(f"the branch table has format {found}, this program needs {FORMAT}")
    return Stamp(bytes(cluster or b""), incarnation, 0, horizon_ms)


def _row(found: Any, *, blocked: int = _BLOCKED) -> Row | None:
    if found is not None and found[-1] == blocked:
        raise RuntimeError(
            "the branch is blocked, because its handler ended the transaction: see docs/branch-tables.md#blocked-branches"
        )
    if found is None or found[0] == State.IN_PROGRESS:
        return None
    state, payload, text, code, retryable, result, _ = found
    refusal = None if text is None else Refusal(text, code or "", retryable=bool(retryable))
    return Row(State(state), bytes(payload), refusal, bytes(result or b""), code if state == State.PREPARED else None)


def _values(row: Row) -> tuple[object, ...]:
    """state, payload, reason, source_code and retryable. A prepared branch has no refusal, and its owner as the code."""
    refusal = row.refusal
    if refusal is None:
        return int(row.state), row.payload, None, row.owner, None
    return int(row.state), row.payload, refusal.text, refusal.code, refusal.retryable
