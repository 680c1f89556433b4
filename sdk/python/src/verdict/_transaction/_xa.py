"""Branches in the application's own MariaDB or MySQL session.

    XA START ── a row in verdict_branches ── work, XA END, XA PREPARE ──▶ prepared ── XA COMMIT, XA ROLLBACK
                                                                            └── the connection is closed

The row proves a commit. Until then it names the branch's session, so that the cluster can end a deadlock. If names are
off, or the server has refused the row at the start, it is written before XA END.

A read-only transaction can't write the row. It stays open until the outcome, and ends in one phase.

Names and rows are those of the Rust crate, so the cluster's agent can settle a branch whose connection is closed.
"""

from __future__ import annotations

import contextlib
import enum
import uuid
import weakref
from typing import Any

from .._adapters._mysql_drivers import Mysql
from .._core._values import as_text
from .._db._drivers import error_number
from .._db._errors import CONFLICTS
from .._db._kept_writes import KEPT_WRITES, has_rollback_warning, is_only_temporary
from .._db._mysql import DEADLOCK, NO_SUCH_TABLE, XAER_RMFAIL, check_server, quote, read_statements
from .._guards._procedures import ProcedureWatch
from .._rpc._calls import Steps, with_block
from ..contract import Refusal
from ..types import Refused
from ._database_check import MYSQL_SERVER, find_mismatch
from ._databases import DatabaseBranch

# "VRDT".
_FORMAT = 0x5652_4454
_MAX_RESOURCE = 60
_XAER_NOTA, _XAER_OUTSIDE = 1397, 1400
_READ_ONLY_TRANSACTION, _TRANSACTION_IN_PROGRESS = 1792, 1568
# XA_RBROLLBACK, XA_RBTIMEOUT, XA_RBDEADLOCK.
_ROLLED_BACK = (1402, 1613, 1614)
# This bit of `connection_id` marks a row that was written at the start of its branch.
_WRITTEN_AT_START = 1 << 62
_RELEASE = "SHOW SESSION VARIABLES WHERE Variable_name IN ('version', 'xa_detach_on_prepare')"
_STILL_ATTACHED = "this MariaDB keeps a prepared branch in its session despite pseudo_slave_mode: use MariaDB 10.11"
_LOST = "the connection was lost, and the branch with it"

# Connections whose server and table were found in order.
_checked: weakref.WeakSet[object] = weakref.WeakSet()
# Connections that reach their server without a proxy.
_direct: weakref.WeakSet[object] = weakref.WeakSet()
# What `_identify` has found, by the connection's socket. A reconnect makes a new one.
_identities: weakref.WeakKeyDictionary[object, tuple[Any, ...]] = weakref.WeakKeyDictionary()
# The servers of MariaDB that were seen to release a prepared branch from its session.
_releasing_servers: set[str] = set()
_releases: weakref.WeakKeyDictionary[object, _Release] = weakref.WeakKeyDictionary()


class _Release(enum.Enum):
    """How a prepared branch leaves its session."""

    ON_CLOSE = enum.auto()
    ON_PREPARE = enum.auto()
    """MySQL with xa_detach_on_prepare."""
    IN_REPLAY_MODE = enum.auto()
    """MariaDB."""


def _table_in(database: object) -> str:
    return f"{quote(as_text(database))}.verdict_branches"


class XaBranch(DatabaseBranch):
    holds_connection = True
    _driver: Mysql
    _has_row = _is_read_only = False
    _release = _Release.ON_CLOSE
    _wants_name = False
    """Whether the row is still to be tried before the work."""

    def _begin(self, cluster: bytes, xid: uuid.UUID) -> Steps[None]:
        resource = self.message.resource
        if len(resource.encode()) > _MAX_RESOURCE:
            raise ValueError(f"{resource}: the name is longer than {_MAX_RESOURCE} bytes, the maximum in an XA name")
        gtrid, bqual = cluster + xid.bytes, self.message.number.to_bytes(4, "big") + resource.encode()
        self._key = f"X'{gtrid.hex()}',X'{bqual.hex()}'"
        self._name = f"{self._key},{_FORMAT}"
        # This comes first, because a SET TRANSACTION before it applies only to the next transaction.
        yield from self._start()
        try:
            yield from self._inspect_connection()
            self._procedures = ProcedureWatch(self._driver, self._location)
            is_watched = self._driver.watch_statements(self._procedures.see, self._session._patches)
            yield from self._procedures.start(sees_statements=is_watched)
        except BaseException:
            with contextlib.suppress(Exception):
                yield from self._roll_back()
            raise

    def _inspect_connection(self) -> Steps[None]:
        """None of these statements takes a snapshot."""
        resource, driver = self.message.resource, self._driver
        self._connection_id, current, server = yield from self._identify()
        # The application may have changed the session's database since it connected.
        database = driver.first_database() or current
        if not database:
            raise ValueError(f"{resource}: the connection names no database: connect to that of the resource")
        self._location = as_text(database), as_text(server)
        self._table = _table_in(database)
        if driver.raw in _checked:
            yield from self._write_name()
            return
        yield from check_server(driver, for_xa=True)
        # The commit refuses a wrong database, which gets no table.
        with contextlib.suppress(Refused):
            if not (yield from find_mismatch(self._calls, resource, *self._location)):
                yield from self._write_name()
                if self._has_row:
                    _checked.add(driver.raw)
                else:
                    yield from self._create_table()

    def _identify(self) -> Steps[tuple[Any, ...]]:
        raw = self._driver.raw
        # It is cached again after XA PREPARE, so an outdated identity fails at most once.
        self._socket = self._driver.socket() if self._driver.first_database() else None
        known = None if self._socket is None else _identities.pop(self._socket, None)
        query = f"SELECT CONNECTION_ID(), DATABASE(), {MYSQL_SERVER}"
        self._identity = known or (yield from self._driver.execute(query)).rows[0]
        # A proxy has ids of its own, and may use another session for the next transaction.
        if self._socket is not None and self._identity[0] != raw.thread_id():
            self._socket = None
        (_direct.discard if self._socket is None else _direct.add)(raw)
        return self._identity

    def _takes_compound(self) -> bool:
        """MySQL has no compound statements, and a proxy may look for XA at the start."""
        raw = self._driver.raw
        return raw in _direct and self._driver.skips_cursor() and "MariaDB" in raw.server_version

    def _start(self) -> Steps[None]:
        driver = self._driver
        self._has_row = self._is_read_only = False
        self._wants_name = self._calls.names_branches
        try:
            if self.setup.isolation:
                yield from driver.control(f"SET TRANSACTION ISOLATION LEVEL {self.setup.isolation}")
            if self._wants_name and driver.raw in _checked and self._takes_compound():
                yield from self._start_with_name()
            else:
                yield from driver.control(f"XA START {self._name}")
        except Exception as error:
            if error_number(error) not in (_XAER_OUTSIDE, XAER_RMFAIL, _TRANSACTION_IN_PROGRESS):
                raise
            raise ValueError(
                f"{self.message.resource}: the connection has an open transaction, which MariaDB and MySQL can't make "
                "a branch: enlist it before its first statement, or commit first"
            ) from error
        self._is_open = True

    def _start_with_name(self) -> Steps[None]:
        """Takes one round trip."""
        self._table, self._wants_name = _table_in(self._driver.first_database()), False
        start, row = f"XA START {self._name}", f"{self._key}, CONNECTION_ID() + {_WRITTEN_AT_START}"
        try:
            yield from self._driver.control(f"IF 1 THEN {start}; {self._insert} VALUES ({row}); END IF")
            self._has_row = True
        except Exception as error:
            number = error_number(error)
            if number == DEADLOCK:
                self._is_open = True
                yield from self._roll_back()
            if number in (0, DEADLOCK, _XAER_OUTSIDE, XAER_RMFAIL):
                raise
            self._is_read_only = number == _READ_ONLY_TRANSACTION
            if not self._is_read_only:
                yield from self._ensure_started()

    def _ensure_started(self) -> Steps[None]:
        """The error of a compound statement does not show which part has failed."""
        try:
            yield from self._driver.control(f"XA START {self._name}")
        except Exception as error:
            if error_number(error) != XAER_RMFAIL:
                raise

    def restart(self) -> Steps[None]:
        yield from super().restart()
        if not self.message.vote:
            yield from self._write_name()

    @property
    def _insert(self) -> str:
        return f"INSERT INTO {self._table} (gtrid, bqual, connection_id)"

    @property
    def _is_same_session(self) -> str:
        """A driver that has reconnected is outside of the branch, and must not write the row."""
        return f"CONNECTION_ID() = {self._connection_id}"

    def _write_row(self, connection_id: object) -> Steps[None]:
        sql = f"{self._insert} SELECT {self._key}, {connection_id} FROM DUAL WHERE {self._is_same_session}"
        self._has_row = (yield from self._driver.control(sql)).changed != 0

    def _write_name(self) -> Steps[None]:
        """If the server refuses the row, the work goes on without a name."""
        if not self._wants_name:
            return
        self._wants_name = False
        try:
            yield from self._write_row(f"CONNECTION_ID() + {_WRITTEN_AT_START}")
        except Exception as error:
            if error_number(error) in (0, DEADLOCK):
                raise
            self._is_read_only = error_number(error) == _READ_ONLY_TRANSACTION

    def _create_table(self) -> Steps[None]:
        try:
            yield from self._driver.execute(f"SELECT 1 FROM {self._table} LIMIT 0")
        except Exception as error:
            if error_number(error) != NO_SUCH_TABLE:
                raise
            create = read_statements("mysql_xa.sql")[0].replace("verdict_branches", self._table)
            try:
                yield from self._execute_outside(create)
            except Exception as refused:
                if error_number(refused) != _READ_ONLY_TRANSACTION:
                    text = f"a table is missing ({refused}). Have an administrator run:\n{create}"
                    raise RuntimeError(text) from refused
            self._wants_name = self._calls.names_branches
            yield from self._write_name()
        else:
            _checked.add(self._driver.raw)

    def _execute_outside(self, sql: str) -> Steps[None]:
        """A branch accepts no DDL. Beginning it anew loses an earlier SET TRANSACTION, so another session is better."""
        if other := (yield from self._driver.connect_another()):
            yield from with_block(other.raw, lambda _: other.execute(sql))
        else:
            # XA START has shown that the application has no open transaction, which DDL would commit.
            yield from self._roll_back()
            try:
                yield from self._driver.execute(sql)
            finally:
                yield from self._start()

    def _end_work(self) -> Steps[None]:
        return self._procedures.check()

    def _prepare(self) -> Steps[bool]:
        if not self._is_read_only:
            if self.is_forgotten:
                self._release = yield from self._find_release()
            session = self._connection_id if self._release is _Release.ON_CLOSE else 0
            self.message.payload = f"{session}@{self._location[1]}".encode()
            try:
                yield from self._prepare_at_once() if self._takes_compound() else self._prepare_in_steps()
            except Exception as error:
                if error_number(error) != _READ_ONLY_TRANSACTION:
                    raise
            else:
                if self._socket is not None:
                    _identities[self._socket] = self._identity
                yield from self._check_release()
                return True
        self.message.payload, self.message.may_be_prepared = b"", False
        yield from self._send_end(f"XA END {self._name}")
        return False

    def _find_release(self) -> Steps[_Release]:
        raw = self._driver.raw
        if raw not in _releases:
            settings = {
                as_text(name): as_text(value) for name, value in (yield from self._driver.execute(_RELEASE)).rows
            }
            if "mariadb" in settings["version"].lower():
                _releases[raw] = _Release.IN_REPLAY_MODE
            else:
                _releases[raw] = (
                    _Release.ON_PREPARE if settings.get("xa_detach_on_prepare") == "ON" else _Release.ON_CLOSE
                )
        return _releases[raw]

    def _check_release(self) -> Steps[None]:
        """A pool that resets a connection with an attached branch loses the commit, so such a connection is closed."""
        if self._release is _Release.ON_PREPARE:
            self.holds_connection = self._driver.may_have_left_transaction()
        elif self._release is _Release.IN_REPLAY_MODE:
            if self._location[1] not in _releasing_servers:
                if (yield from self._driver.value("SELECT @@in_transaction")):
                    raise Refusal(_STILL_ATTACHED)
                _releasing_servers.add(self._location[1])
            # Only the end of a transaction undoes SET TRANSACTION, so the next user would inherit the level.
            if self.setup.isolation:
                yield from self._driver.control("COMMIT")
            self.holds_connection = False

    @property
    def _prepare_statement(self) -> str:
        mode = "SET STATEMENT pseudo_slave_mode=1 FOR " if self._release is _Release.IN_REPLAY_MODE else ""
        return f"{mode}XA PREPARE {self._name}"

    @property
    def _forget_session(self) -> str:
        """An agent would kill the session that the row names, although that does other work by then."""
        gtrid, bqual = self._key.split(",")
        return f"UPDATE {self._table} SET connection_id = 0 WHERE gtrid = {gtrid} AND bqual = {bqual}"

    def _prepare_at_once(self) -> Steps[None]:
        insert = "" if self._has_row else f"{self._insert} VALUES ({self._key}, {self._connection_id}); "
        if self._release is _Release.IN_REPLAY_MODE:
            insert += f"{self._forget_session}; "
        self.message.may_be_prepared = True
        yield from self._send_end(
            f"IF {self._is_same_session} THEN {insert}XA END {self._name}; {self._prepare_statement}; "
            f"ELSE SIGNAL SQLSTATE 'XAE04' SET MYSQL_ERRNO = {_XAER_NOTA}; END IF"
        )

    def _prepare_in_steps(self) -> Steps[None]:
        if not self._has_row:
            yield from self._write_row(self._connection_id)
        if not self._has_row:
            raise Refusal(_LOST, retryable=True)
        if self._release is _Release.IN_REPLAY_MODE:
            yield from self._driver.control(self._forget_session)
        yield from self._send_end(f"XA END {self._name}")
        self.message.may_be_prepared = True
        yield from self._driver.control(self._prepare_statement)

    def _send_end(self, sql: str) -> Steps[None]:
        """After a reconnect, the session has no such branch."""
        try:
            yield from self._driver.control(sql)
        except Exception as error:
            number = error_number(error)
            if number == _XAER_NOTA or (number == XAER_RMFAIL and "NON-EXISTING" in str(error)):
                raise Refusal(_LOST, retryable=True) from error
            raise

    def _roll_back(self) -> Steps[None]:
        if not self._is_open:
            yield from self._driver.execute("ROLLBACK")
            return
        # The rollback of a deadlock's victim has its warning at the statement that failed.
        self._driver.was_rollback_incomplete |= yield from has_rollback_warning(self._driver)
        # It fails in a branch that a deadlock has ended.
        with contextlib.suppress(Exception):
            yield from self._driver.execute(f"XA END {self._name}")
        yield from self._finish("ROLLBACK")

    def _record_release(self) -> None:
        """The server has refused each commit in the branch."""

    def _end_unprepared(self, verb: str) -> Steps[None]:
        yield from self._driver.execute(f"XA {verb} {self._name}" + " ONE PHASE" * (verb == "COMMIT"))
        self._is_open = False

    def _finish(self, verb: str) -> Steps[None]:
        yield from self._driver.control(f"XA {verb} {self._name}")
        self._is_open = False
        if verb == "ROLLBACK":
            yield from self._inspect_rollback()
        if self._driver.may_have_left_transaction():
            yield from self._driver.control("COMMIT")

    def _inspect_rollback(self) -> Steps[None]:
        is_incomplete = self._driver.was_rollback_incomplete or (yield from has_rollback_warning(self._driver))
        if is_incomplete and not (yield from is_only_temporary(self._driver)):
            self.damage = KEPT_WRITES

    def _means_missing(self, error: Exception) -> bool:
        return error_number(error) in (_XAER_NOTA, *_ROLLED_BACK)

    def _was_committed(self) -> Steps[bool]:
        query = f"SELECT 1 FROM {self._table} WHERE (gtrid, bqual) = ({self._key})"
        return bool((yield from self._driver.execute(query)).rows)

    def _is_retryable(self, error: Exception) -> bool:
        number = error_number(error)
        had_deadlock = number == XAER_RMFAIL and "ROLLBACK ONLY" in str(error)
        return had_deadlock or number in (*CONFLICTS, *_ROLLED_BACK)
