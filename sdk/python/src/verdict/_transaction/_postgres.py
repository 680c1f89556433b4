"""Branches in the application's own PostgreSQL session.

    open ── PREPARE TRANSACTION ──▶ prepared ── COMMIT PREPARED, ROLLBACK PREPARED
      │                                └── the session is lost: the cluster settles the branch
      └── it has written nothing: it stays open until the outcome ── COMMIT, ROLLBACK

The drivers' own functions do not prepare it. `tpc_prepare` reports no error when PostgreSQL rolls back instead of
preparing, and SQLAlchemy rolls a prepared branch back when its session is closed.
"""

from __future__ import annotations

import re
import uuid

from .._core._values import as_text
from .._db._deferred import IS_LOGIN_ROLE, LEAVE_ROLE, MAY_HAVE_TRIGGERS
from .._db._drivers import error_code
from .._db._errors import TOO_LATE_FOR_ISOLATION
from .._db._patches import MUST_NOT_END
from .._guards._statements import ends_transaction
from .._rpc._calls import Steps
from ..contract import Refusal
from ._database_check import POSTGRES_SERVER, is_trusted
from ._databases import MAY_BE_COMMITTED, DatabaseBranch, evidence, name_of
from ._earlier_work import INSPECT, read_inspection
from ._known_server import STARTED_AT, UNDO, WRONG_ASSUMPTION, KnownServer
from ._names import naming_statement

# The setting has the second value in the branch's transaction. It gets the first if the application commits that.
_MARKS = ("SET verdict.branch = '{} has ended'", "SET LOCAL verdict.branch = '{}'")
# A rollback returns to this value. An empty one then shows that a RESET ALL was committed.
_FIRST_MARK = ("SET verdict.branch = 'before'", "END AND CHAIN")
_READ_MARK = "SELECT current_setting('verdict.branch', true)"
# RESET ALL empties the mark. This lock then shows that the transaction is still the same. No read takes it.
_LOCK = "LOCK pg_catalog.pg_settings IN ROW SHARE MODE"
_FIND_LOCK = """SELECT 1 FROM pg_locks WHERE pid = pg_backend_pid()
    AND relation = 'pg_catalog.pg_settings'::regclass AND mode = 'RowShareLock'"""
# A commit reads the rows of such a cursor, and fails with the name of the missing setting.
_GUARD = f"DECLARE verdict_guard CURSOR WITH HOLD FOR SELECT current_setting('{MUST_NOT_END}: remove its COMMIT')"
# The guard takes the snapshot. Above READ COMMITTED, the work would miss what was committed while it waited for LOCK.
_REFUSE_LATE_LOCK = """SELECT current_setting(
    'a branch with the guard cannot lock a table before its snapshot: pass guard_commit=False')
    FROM pg_lock_status() WHERE current_setting('transaction_isolation') !~ '^read' AND pid = pg_backend_pid()
    AND relation >= 16384 AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')"""
# The position in the log, and the server's start. After a failover, they show whether the branch is kept.
POSITION = (
    "CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL "
    "AND to_regproc('aurora_version') IS NULL THEN concat(pg_current_wal_insert_lsn() - '0/0', '-', "
    "(extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8) END"
)
# With the evidence the cluster can find out later whether the branch was committed.
_EVIDENCE = f"""{_READ_MARK}, current_database(), pg_current_xact_id_if_assigned()::text::int8 AS xact,
    extract(epoch FROM pg_postmaster_start_time())::text AS started, {POSITION} AS position,
    ({IS_LOGIN_ROLE})::text AS is_login, session_user::text AS login"""
# Aurora refuses pg_current_wal_lsn() unless wal_level is logical.
_IDENTITY = f"""SELECT {POSTGRES_SERVER} AS server, {STARTED_AT} AS started_at,
    (SELECT system_identifier FROM pg_control_system()),
    CASE WHEN to_regproc('aurora_version') IS NULL
    THEN ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8
    WHEN NOT pg_is_in_recovery() THEN (SELECT timeline_id::int8 FROM pg_control_checkpoint()) END"""
# A write to a foreign table gets no transaction number. This assigns one, so that PREPARE refuses the branch.
_NUMBER_FOREIGN_WRITE = """SELECT pg_current_xact_id()::text::int8 WHERE EXISTS (SELECT FROM pg_foreign_table)
    AND EXISTS (SELECT FROM pg_locks JOIN pg_foreign_table ON ftrelid = relation
        WHERE pid = pg_backend_pid() AND mode NOT IN ('AccessShareLock', 'RowShareLock'))"""
_RESTORE_ROLES = "SELECT set_config('session_authorization', ?, false) AS login, set_config('role', ?, false)"
_IN_FAILED_TRANSACTION, _INSUFFICIENT_PRIVILEGE, _UNDEFINED_OBJECT = "25P02", "42501", "42704"
_MISSING_CURSOR = "34000"
_NOTIFY = re.compile(r"\b(?:pg_)?notify\b", re.IGNORECASE)
# The prepared transaction does not exist, or another session is ending it.
_MISSING = ("42704", "55000")
# PREPARE TRANSACTION has rolled back after these errors. A further statement could wait for a pooler's connection, and
# keep the other branches prepared meanwhile.
_ROLLED_BACK = ("0A000", "23", "40", "53200", "55000", "P0")
# Deadlocks, lack of resources and shutdowns: the same work may succeed in another transaction.
_RETRYABLE = ("08", "40", "53", "55P03", "57")

# By resource and the microsecond in which its server started. No value changes while a server takes writes.
_identities: dict[tuple[str, str], tuple[object, ...]] = {}
# The resources in which a branch has ended its work with another role. Later ones are expected to.
_changes_roles: set[str] = set()


class PostgresBranch(DatabaseBranch):
    guard_commit: bool | None = None
    """As the application has passed it. By default, there is a guard only if the statements cannot be seen."""
    has_guard = False
    _is_working = False
    """Whether statements come from the application."""
    _is_mark_read = _has_first_mark = _is_mark_unclear = _may_notify = False
    _assumed: KnownServer | None = None
    """Set if the checks are left to the message that prepares."""

    def _begin(self, cluster: bytes, xid: uuid.UUID) -> Steps[None]:
        self._name = name_of(cluster, xid, self.message.number)
        is_named = self._calls.names_branches
        self._naming = [naming_statement(self._driver.application_name(), cluster, xid)] if is_named else []
        if self.guard_commit is not False:
            sees_texts = self._driver.watch_texts(self._refuse_end, self._session._patches)
            self.has_guard = self.guard_commit or not sees_texts
        had_no_transaction = self._driver.has_no_transaction()
        try:
            yield from self._start(inspects=self.inspects_transaction)
        except BaseException as error:
            # With autocommit, the application's later statements would join a transaction that nobody commits.
            if had_no_transaction:
                try:
                    yield from self._driver.undo_begin()
                except BaseException:
                    yield from self._close()
            if self.setup.isolation and error_code(error) == TOO_LATE_FOR_ISOLATION:
                raise ValueError(
                    f"{self.message.resource}: the open transaction has run a query, so its isolation level is fixed: "
                    "enlist the connection before its first statement, or commit first"
                ) from error
            raise

    def _refuse_end(self, sql: str) -> None:
        self._may_notify |= self.is_forgotten and bool(_NOTIFY.search(sql))
        if self._is_working and ends_transaction(sql) and self.is_enlisted() and self._has_connection():
            # The application may ignore the error, and work that it has given up would then commit.
            self._is_doomed = True
            raise RuntimeError(
                f"{self.message.resource}: {MUST_NOT_END} with a statement such as COMMIT or ROLLBACK, so its work is "
                "rolled back: remove the statement, and let `atomic` end the transaction"
            )

    def _close_guard(self) -> list[str]:
        if not self.has_guard:
            return []
        return [*[_REFUSE_LATE_LOCK] * (self.guard_commit is None), "CLOSE verdict_guard"]

    def _start(self, *, inspects: bool = False) -> Steps[None]:
        self._has_first_mark = self._driver.is_idle()
        marks = [*_FIRST_MARK * self._has_first_mark, *(mark.format(self._name) for mark in _MARKS)]
        isolation, statements = self.setup
        setup = filter(None, [isolation and f"SET TRANSACTION ISOLATION LEVEL {isolation}", statements])
        # SET TRANSACTION can follow, unless one of these queries takes a snapshot.
        queries = [*[_GUARD] * self.has_guard, *[INSPECT] * inspects]
        result = yield from self._driver.begin_with(*marks, *self._naming, _LOCK, *setup, *queries)
        self._is_open, self._is_mark_read, self._is_working = True, False, True
        if inspects:
            obstacle, self.setup = read_inspection(result.rows[0])
            self.earlier_work = self.earlier_work or obstacle

    def _restore(self, mark: object) -> Steps[str]:
        """The mark as it would be without a RESET ALL."""
        return self._name if not mark and (yield from self._driver.value(_FIND_LOCK)) else as_text(mark)

    def _end_work(self) -> Steps[None]:
        self._is_working = False
        resource = self.message.resource
        known = self._calls.known_servers.get(resource) if self.may_check_late and self._driver.has_written() else None
        if known and is_trusted(self._calls, resource, known.database, known.server, known.login):
            self._assumed, self._location, self._login = known, (known.database, known.server), known.login
        else:
            yield from self._check()

    def _leave_role(self) -> tuple[str, ...]:
        return LEAVE_ROLE if self.message.resource in _changes_roles else ()

    def _check(self) -> Steps[None]:
        query = f"{_EVIDENCE}, ({'false' if self.may_check_late else MAY_HAVE_TRIGGERS})::text AS keeps_turn"
        try:
            result = yield from self._driver.control(*self._close_guard(), *self._leave_role(), query)
        except Exception as error:
            # The guard has ended with its transaction, and statements before the next one may have committed.
            self.may_be_committed |= self.has_guard and error_code(error) == _MISSING_CURSOR
            raise
        ((mark, database, number, started, position, is_login, login, keeps_turn),) = result.rows
        self.prepares_in_turn = as_text(keeps_turn) == "true"
        mark = yield from self._restore(mark)
        self._is_mark_read = True
        if mark != self._name:
            self.may_be_committed = True
            raise Refusal(MAY_BE_COMMITTED, "25000")
        if as_text(is_login) != "true":
            _changes_roles.add(self.message.resource)
            ((login,),) = (yield from self._driver.control(*LEAVE_ROLE, "SELECT session_user::text")).rows
        self._login = as_text(login)
        if (key := (self.message.resource, as_text(started))) not in _identities:
            (row,) = (yield from self._driver.execute(_IDENTITY)).rows
            if row[-1] is None:
                raise Refusal("the server is a reader: name the one that takes writes", "25006")
            _identities[key] = row
        server, started_at, *identity = _identities[key]
        self._numbers = [number, *identity, *([as_text(position)] if position is not None else [])]
        self._location = as_text(database), as_text(server)
        started_ms = "" if position is None else as_text(position).partition("-")[2]
        known = KnownServer(*self._location, as_text(started_at), "/".join(map(str, identity)), started_ms, self._login)
        if number is not None and known.can_be_assumed():
            self._calls.known_servers[self.message.resource] = known

    def _check_and_prepare(self, server: KnownServer) -> Steps[bool]:
        """Takes one message. Returns False if an assumption was wrong, and nothing is prepared."""
        select = server.select_evidence(self._name)
        prepare = [*["CLOSE verdict_guard"] * self.has_guard, f"PREPARE TRANSACTION '{self._name}'"]
        self.message.may_be_prepared = True
        try:
            result = yield from self._driver.control(*self._leave_role(), select, *prepare)
        except Exception as error:
            self._is_open = not self._driver.has_no_transaction()
            if error_code(error) != _UNDEFINED_OBJECT or WRONG_ASSUMPTION not in str(error):
                raise
            self.message.may_be_prepared = False
            yield from self._driver.control(UNDO)
            return False
        self.message.payload = as_text(result.rows[0][0]).encode()
        self._is_open, self._is_mark_read = False, True
        return True

    def _prepare(self) -> Steps[bool]:
        if self._assumed:
            if (yield from self._check_and_prepare(self._assumed)):
                return True
            yield from self._check()
            yield from self._require_database()
        number, *server = self._numbers
        if number is None and self._may_notify:
            # A forgotten branch that has only read rolls back, and would lose its notifications. PREPARE refuses them.
            number = yield from self._driver.value("SELECT pg_current_xact_id()::text::int8")
        if number is None and (number := (yield from self._driver.value(_NUMBER_FOREIGN_WRITE))) is None:
            return False
        self.message.payload = evidence(*[str(each).encode() for each in (number, *server)])
        self.message.may_be_prepared = True
        try:
            result = yield from self._driver.control(f"PREPARE TRANSACTION '{self._name}'")
        except Exception as error:
            self._is_open = not error_code(error).startswith(_ROLLED_BACK)
            raise
        # PostgreSQL answers ROLLBACK, and reports no error, if it could not prepare.
        if result.status != "PREPARE TRANSACTION":
            raise Refusal("a statement had failed, so PostgreSQL rolled back", _IN_FAILED_TRANSACTION)
        self._is_open = False
        return True

    def _roll_back(self) -> Steps[None]:
        self._is_working = False
        if self._is_open:
            if not self._is_mark_read:
                self.may_be_committed |= yield from self._has_statement_ended_it()
            yield from self._end_unprepared("ROLLBACK")

    def _has_statement_ended_it(self) -> Steps[bool]:
        """After a ROLLBACK, too, later statements may have committed."""
        try:
            mark = yield from self._restore((yield from self._driver.value(_READ_MARK)))
        except Exception as error:
            if error_code(error) != _IN_FAILED_TRANSACTION:
                raise
            # The chain keeps the server's session behind a pooler.
            yield from self._driver.execute("ROLLBACK AND CHAIN")
            mark = as_text((yield from self._driver.value(_READ_MARK)))
            self._is_mark_unclear |= not (mark or self._has_first_mark or self.has_guard)
            return mark == f"{self._name} has ended" or (not mark and self._has_first_mark)
        was_stopped_by_guard = self.has_guard and f'parameter "{MUST_NOT_END}' in self._rollback_reason
        return mark != self._name and (mark == f"{self._name} has ended" or not was_stopped_by_guard)

    @property
    def is_unchecked(self) -> bool:
        return (self._is_mark_unclear or (self._is_open and not self._is_mark_read)) and not self.may_be_committed

    def _record_release(self) -> None:
        self.may_be_committed |= self._is_open and not self._is_mark_read and not self._session.stops_commit

    def _end_unprepared(self, verb: str) -> Steps[None]:
        yield from self._driver.execute(verb)
        self._is_open = False

    def _finish(self, verb: str) -> Steps[None]:
        statement = f"{verb} PREPARED '{self._name}'"
        try:
            yield from self._driver.control(statement)
        except Exception as error:
            if error_code(error) != _INSUFFICIENT_PRIVILEGE:
                raise
            yield from self._execute_as_login(statement)

    def _execute_as_login(self, statement: str) -> Steps[None]:
        """A role that was set without LOCAL is back after PREPARE, and may not end the branch."""
        execute = self._driver.execute_alone
        (roles,) = (yield from execute("SELECT session_user::text, current_setting('role')")).rows
        try:
            for each in ("SET SESSION AUTHORIZATION DEFAULT", "SET ROLE NONE", statement):
                yield from execute(each)
        finally:
            try:
                yield from execute(_RESTORE_ROLES, *map(as_text, roles))
            except Exception:
                # The connection's next user must not have the rights of the login.
                yield from self._close()

    def _means_missing(self, error: Exception) -> bool:
        return error_code(error) in _MISSING

    def _was_committed(self) -> Steps[bool]:
        number = int(self.message.payload.partition(b"@")[0])
        query = f"SELECT 1 WHERE pg_xact_status('{number}') = 'committed'"
        return bool((yield from self._driver.execute_alone(query)).rows)

    def _is_retryable(self, error: Exception) -> bool:
        return error_code(error).startswith(_RETRYABLE)
