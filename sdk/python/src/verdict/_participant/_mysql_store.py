"""A branch table in MariaDB or MySQL. It has the methods of the stores in _stores.py."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import replace
from importlib import import_module
from typing import Any, NamedTuple

from .._adapters._mysql_drivers import Mysql
from .._core._values import as_text
from .._db._connections import connect_mysql
from .._db._default_tls import MYSQL_REMEDY, naming_remedy
from .._db._drivers import Driver, error_code, error_number
from .._db._errors import is_from_driver
from .._db._locations import mysql_options
from .._db._mysql import DEADLOCK, LOCK_WAIT_TIMEOUT, NO_SUCH_TABLE, check_server, quote, read_statements
from .._rpc._calls import run
from ..contract import Branch, Refusal, Stamp
from ._formats import migrate, read_format
from ._rules import Row
from ._stores import _COLUMNS, _HORIZON, _IN_DOUBT, _NEXT_MARK, _RECORDS, _RUNNING, PURGE_BATCH, _row, _stamp, _values

# 1020: a row was written after the transaction's snapshot.
_CONFLICTS = (DEADLOCK, 1020)
# A killed statement, and the statement timeouts of MariaDB and MySQL.
_TIMEOUTS = (LOCK_WAIT_TIMEOUT, 1317, 1969, 3024)
# SIGNAL, and a violated CHECK in MySQL and MariaDB. Older versions of PyMySQL report no SQLSTATE.
_REJECTIONS = (1644, 3819, 4025)
_STAMP = "SELECT format, cluster, incarnation, 0 FROM verdict_stamp WHERE id = 1"


type Rows = list[tuple[Any, ...]]


class Statement(NamedTuple):
    sql: str
    """It has `?` for each value."""
    values: tuple[object, ...] = ()


class MysqlRecords(ABC):
    """The statements of a branch table in MariaDB or MySQL. A subclass has the connections."""

    _database: str
    """Its quoted name."""
    _is_mariadb: bool

    @abstractmethod
    def transaction(self) -> AbstractContextManager[Any]: ...

    @abstractmethod
    def _cursor(self, db: Any) -> AbstractContextManager[Any]:
        """A blocking cursor of the DB-API, for the result of `transaction`."""

    def set_up(self, driver: Driver) -> None:
        """Checks the server, and creates or migrates the tables. The driver blocks."""
        run(check_server(driver, for_xa=False))
        if (database := run(driver.value("SELECT DATABASE()"))) is None:
            raise ValueError("the connection names no database: add one to its URL")
        self._database = quote(as_text(database))
        self._is_mariadb = "mariadb" in as_text(run(driver.value("SELECT @@global.version"))).lower()
        if read_format(driver) is None or not _has_tables(driver):
            for statement in read_statements("mysql.sql"):
                run(driver.execute(statement))
        migrate(driver)

    def _for_driver(self, sql: str) -> str:
        # The service's code may have changed the session's database.
        return sql.replace("?", "%s").replace(" verdict_", f" {self._database.replace('%', '%%')}.verdict_")

    def _execute(self, db: Any, sql: str, *values: object) -> Rows:
        with self._cursor(db) as cursor:
            cursor.execute(self._for_driver(sql), values)
            return list(cursor.fetchall())

    def _execute_all(self, db: Any, *statements: Statement) -> Rows:
        """Runs them up to the first that fails, and returns the rows of all. MariaDB gets them in one round trip."""
        if not self._is_mariadb:
            return [row for each in statements for row in self._execute(db, each.sql, *each.values)]
        body = "".join(f"{each.sql}; " for each in statements)
        values = tuple(value for each in statements for value in each.values)
        rows: Rows = []
        with self._cursor(db) as cursor:
            cursor.execute(self._for_driver(f"IF 1 THEN {body}END IF"), values)
            # Each query has a result. The last result has no columns, or is an error.
            while cursor.description:
                rows += cursor.fetchall()
                cursor.nextset()
        return rows

    @contextmanager
    def guard(self) -> Iterator[None]:
        yield

    def lock(self, db: Any, branch: Branch) -> tuple[Stamp, Row | None]:
        """The order matters: the stamp, the branch, the horizon. See mysql/table/sql.rs of the Rust crate."""
        key = (branch.xid.bytes, branch.number)
        insert = f"""INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms)
            VALUES (?, ?, 5, '', {_RUNNING})
            ON DUPLICATE KEY UPDATE keep_until_ms = CASE keep_until_ms {_NEXT_MARK} END"""
        stamp, found, (horizon,) = self._execute_all(
            db,
            Statement(f"{_STAMP} LOCK IN SHARE MODE"),
            Statement(insert, key),
            Statement(f"SELECT {_COLUMNS} FROM verdict_branch WHERE xid = ? AND number = ? FOR UPDATE", key),
            Statement(_HORIZON),
            Statement("SAVEPOINT `verdict_handler`"),
        )
        return replace(_stamp(*stamp), horizon_ms=horizon), _row(found)

    def save(self, db: Any, branch: Branch, row: Row, keep_until_ms: int) -> None:
        # It fails if the service's code has ended the transaction, for example with DDL.
        release = Statement("RELEASE SAVEPOINT `verdict_handler`")
        update = """UPDATE verdict_branch SET state = ?, payload = ?, reason = ?, source_code = ?, retryable = ?,
            keep_until_ms = ?, result = ? WHERE xid = ? AND number = ?"""
        values = (*_values(row), keep_until_ms, row.result, branch.xid.bytes, branch.number)
        self._execute_all(db, release, Statement(update, values))

    def lock_stamp(self, db: Any) -> Stamp:
        return _stamp(*self._execute(db, f"{_STAMP} FOR UPDATE")[0])

    def save_stamp(self, db: Any, stamp: Stamp) -> None:
        update = "UPDATE verdict_stamp SET cluster = ?, incarnation = ? WHERE id = 1"
        self._execute(db, update, stamp.cluster, stamp.incarnation)

    def purge(self, horizon_ms: int) -> int:
        # Two transactions: the horizon is durable before anything is deleted.
        with self.transaction() as db:
            self._execute(db, "UPDATE verdict_horizon SET horizon_ms = GREATEST(horizon_ms, ?)", horizon_ms)
        old = "FROM verdict_branch WHERE state <> 0 AND keep_until_ms < ?"
        with self.transaction() as db:
            query = f"SELECT xid, number {old} AND xid < ? ORDER BY xid, number LIMIT {PURGE_BATCH}"
            keys = self._execute(db, query, horizon_ms, horizon_ms.to_bytes(6, "big"))
            if keys:
                # By key, so that it waits for no other row.
                matches = " OR ".join(["xid = ? AND number = ?"] * len(keys))
                self._execute(db, f"DELETE {old} AND ({matches})", horizon_ms, *[part for key in keys for part in key])
            return len(keys)

    def in_doubt(self, limit: int) -> list[tuple[Any, ...]]:
        with self.transaction() as db:
            return self._execute(db, _IN_DOUBT, limit)

    def records(self, xid: bytes, number: int, limit: int) -> list[tuple[Any, ...]]:
        with self.transaction() as db:
            return self._execute(db, _RECORDS, xid, xid, number, limit)

    def horizon(self) -> int:
        with self.transaction() as db:
            return int(self._execute(db, _HORIZON)[0][0])

    def is_conflict(self, error: Exception) -> bool:
        return is_from_driver(error) and error_number(error) in _CONFLICTS

    def refusal(self, error: Exception) -> Refusal | None:
        number, state = error_number(error), getattr(error, "sqlstate", None) or ""
        if not number or not is_from_driver(error):
            return None
        retryable = number in _CONFLICTS + _TIMEOUTS
        is_bad_data = type(error).__name__ in ("IntegrityError", "DataError")
        if retryable or is_bad_data or number in _REJECTIONS or state[:2] in ("22", "23", "45"):
            return Refusal(str(error.args[-1]), error_code(error), retryable=retryable)
        return None


class MysqlStore(MysqlRecords):
    """A connection of PyMySQL for each call that runs at the same time."""

    def __init__(self, url: str):
        self._options = mysql_options(url)
        self._pymysql = import_module("pymysql")
        self._idle: list[Any] = []
        with naming_remedy(MYSQL_REMEDY, is_default=self._options["tls"].is_default), self._connect() as db:
            self.set_up(Mysql(db))

    def _cursor(self, db: Any) -> AbstractContextManager[Any]:
        return closing(db.cursor())

    def _connect(self) -> Any:
        isolation = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"
        db = connect_mysql(**self._options, autocommit=True, binary_prefix=True, init_command=isolation)
        db.begin = db.commit = db.rollback = _refuse_end
        return db

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def _begin(self) -> Any:
        while True:
            try:
                db, is_new = self._idle.pop(), False
            except IndexError:
                db, is_new = self._connect(), True
                # Work that goes on after an ignored deadlock must not commit by itself.
                db.autocommit(False)
            try:
                self._execute(db, "BEGIN")
                return db
            except self._pymysql.Error:
                run(Mysql(db).close())
                if is_new:
                    raise

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        db = self._begin()
        try:
            yield db
            self._execute(db, "COMMIT")
        except BaseException:
            try:
                self._execute(db, "ROLLBACK")
                self._idle.append(db)
            except self._pymysql.Error:
                run(Mysql(db).close())
            raise
        self._idle.append(db)


def _has_tables(driver: Driver) -> bool:
    """The row of the horizon is written last."""
    try:
        run(driver.execute("SELECT 1 FROM verdict_branch LIMIT 0"))
        return bool(run(driver.value("SELECT 1 FROM verdict_horizon")))
    except Exception as error:
        if error_number(error) != NO_SUCH_TABLE:
            raise
        return False


def _refuse_end() -> None:
    raise RuntimeError("a function of a branch table must neither begin nor end a transaction")
