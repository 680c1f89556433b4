"""Branches in the application's own MariaDB or MySQL session.

    XA START ── work ── a row in verdict_branches, XA END, XA PREPARE ──▶ prepared ── XA COMMIT, XA ROLLBACK
                                                                            └── the connection is closed

A read-only transaction can't write the row. It stays open until the outcome, and ends in one phase.

Names and rows are those of the Rust crate, so the cluster's agent can settle a branch whose connection is closed.
"""

from __future__ import annotations

import contextlib
import inspect
import uuid
import weakref
from typing import Any

from ._calls import Steps
from ._database_check import MYSQL_SERVER, find_mismatch
from ._databases import DatabaseBranch
from ._drivers import Mysql, error_number, libraries
from ._mysql import DEADLOCK, LOCK_WAIT_TIMEOUT, NO_SUCH_TABLE, check_server, quote, read_statements
from ._procedures import ProcedureWatch
from ._values import as_text
from .contract import Refusal
from .types import Refused

# "VRDT".
_FORMAT = 0x5652_4454
_MAX_RESOURCE = 60
_XAER_NOTA, _XAER_RMFAIL, _XAER_OUTSIDE = 1397, 1399, 1400
_READ_ONLY_TRANSACTION = 1792
# XA_RBROLLBACK, XA_RBTIMEOUT, XA_RBDEADLOCK.
_ROLLED_BACK = (1402, 1613, 1614)

# Connections whose server and table were found in order.
_checked: weakref.WeakSet[object] = weakref.WeakSet()
# What `_identify` has found, by PyMySQL's socket. A reconnect makes a new one.
_identities: weakref.WeakKeyDictionary[object, tuple[Any, ...]] = weakref.WeakKeyDictionary()


class XaBranch(DatabaseBranch):
    holds_connection = True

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
            self._procedures = ProcedureWatch(self._driver, self._session._patches, self._location)
            yield from self._procedures.start()
        except BaseException:
            with contextlib.suppress(Exception):
                yield from self._roll_back()
            raise

    def _inspect_connection(self) -> Steps[None]:
        """None of these statements takes a snapshot."""
        resource, driver = self.message.resource, self._driver
        self._connection_id, current, server = yield from self._identify()
        # The application may have changed the session's database since it connected.
        database = getattr(driver.raw, "db", None) or current
        if not database:
            raise ValueError(f"{resource}: the connection names no database: connect to that of the resource")
        self._location = as_text(database), as_text(server)
        self._table = f"{quote(as_text(database))}.verdict_branches"
        if driver.raw in _checked:
            return
        yield from check_server(driver, for_xa=True)
        # The commit refuses a wrong database, which gets no table.
        with contextlib.suppress(Refused):
            if not (yield from find_mismatch(self._calls, resource, *self._location)):
                yield from self._create_table()

    def _identify(self) -> Steps[tuple[Any, ...]]:
        raw = self._driver.raw
        # It is cached again after XA PREPARE, so an outdated identity fails at most once.
        self._socket = getattr(raw, "_sock", None) if getattr(raw, "db", None) else None
        known = None if self._socket is None else _identities.pop(self._socket, None)
        query = f"SELECT CONNECTION_ID(), DATABASE(), {MYSQL_SERVER}"
        self._identity = known or (yield from self._driver.execute(query)).rows[0]
        # A proxy has ids of its own, and may use another session for the next transaction.
        if self._socket is not None and self._identity[0] != raw.thread_id():
            self._socket = None
        return self._identity

    def _start(self) -> Steps[None]:
        try:
            yield from self._driver.control(f"XA START {self._name}")
        except Exception as error:
            if error_number(error) not in (_XAER_OUTSIDE, _XAER_RMFAIL):
                raise
            raise ValueError(
                f"{self.message.resource}: the connection has an open transaction, which MariaDB and MySQL can't make "
                "a branch: enlist it before its first statement, or commit first"
            ) from error
        self._is_open = True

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
        else:
            _checked.add(self._driver.raw)

    def _execute_outside(self, sql: str) -> Steps[None]:
        """A branch accepts no DDL. Beginning it anew loses an earlier SET TRANSACTION, so another session is better."""
        raw = self._driver.raw
        if "pymysql" in libraries(raw):
            other = object.__new__(raw.__class__)
            # The settings, without the socket and without the methods that guard the branch.
            vars(other).update({name: value for name, value in vars(raw).items() if not inspect.isfunction(value)})
            other._sock = other._rfile = None
            other.connect()
            with other:
                yield from Mysql(other).execute(sql)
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
        # The row proves a commit. A driver that has reconnected is outside of the branch, and must not write it.
        insert, row = f"INSERT INTO {self._table} (gtrid, bqual, connection_id)", f"{self._key}, {self._connection_id}"
        is_same = f"CONNECTION_ID() = {self._connection_id}"
        control, end, prepare = self._driver.control, f"XA END {self._name}", f"XA PREPARE {self._name}"
        # MySQL has no compound statements, and a proxy may look for XA at the start.
        is_direct = self._socket is not None and self._driver.skips_cursor()
        is_compound = is_direct and "MariaDB" in self._driver.raw.server_version
        self.message.payload, self.message.may_be_prepared = str(self._connection_id).encode(), is_compound
        try:
            if is_compound:
                result = yield from control(f"IF {is_same} THEN {insert} VALUES ({row}); {end}; {prepare}; END IF")
            else:
                result = yield from control(f"{insert} SELECT {row} FROM DUAL WHERE {is_same}")
        except Exception as error:
            if error_number(error) != _READ_ONLY_TRANSACTION:
                raise
            self.message.payload, self.message.may_be_prepared = b"", False
            yield from control(end)
            return False
        if result.changed == 0:
            raise Refusal("the connection was lost, and the branch with it", retryable=True)
        if not is_compound:
            yield from control(end)
            self.message.may_be_prepared = True
            yield from control(prepare)
        if self._socket is not None:
            _identities[self._socket] = self._identity
        return True

    def _roll_back(self) -> Steps[None]:
        if not self._is_open:
            yield from self._driver.execute("ROLLBACK")
            return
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

    def _means_missing(self, error: Exception) -> bool:
        return error_number(error) in (_XAER_NOTA, *_ROLLED_BACK)

    def _was_committed(self) -> Steps[bool]:
        query = f"SELECT 1 FROM {self._table} WHERE (gtrid, bqual) = ({self._key})"
        return bool((yield from self._driver.execute(query)).rows)

    def _is_retryable(self, error: Exception) -> bool:
        number = error_number(error)
        had_deadlock = number == _XAER_RMFAIL and "ROLLBACK ONLY" in str(error)
        return had_deadlock or number in (0, DEADLOCK, LOCK_WAIT_TIMEOUT, *_ROLLED_BACK)
