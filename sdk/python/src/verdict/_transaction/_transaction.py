"""What the transactions and sessions of both clients share: their state, their requests, and the order of steps."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import threading
import time
import uuid
from typing import Any

from .._rpc import _api
from .._adapters import _sessions
from .._adapters._session import DatabaseSession
from .._rpc._calls import Calls, Steps, millis, run
from ._callees import abort_request, await_settlements, commit_receipts
from ._cancellation import Cancellation
from ._databases import MAY_BE_COMMITTED, UNCHECKED, DatabaseBranch, branch_on, collect_votes, in_parallel
from .._rpc._dating import OwnXid
from ._doubtful_ends import check_ends, check_rollbacks, record_settlements
from ._earlier_work import Setup, isolation_level
from .._db._drivers import libraries, type_name
from .._db._errors import conflict_code, is_interruption, is_late_isolation, is_lost_connection
from .._rpc._holds import Hold
from .._core._logs import log
from .._rpc._pacing import Work
from ._postgres import PostgresBranch
from .._core._values import decode_result, describe
from ._scope import Lease, OwnScope, Scope, current_scope, in_scope
from ._xa import XaBranch
from .._core._context import TransactionContext
from ..types import Aborted, Decision, Existing, HeuristicOutcome, Refused, Status, Unknown

_STATES, _OUTCOMES = _api.enum("State"), _api.enum("Outcome")
_COMPARED_CHARACTERS = 50
_LATE_ISOLATION = "SET TRANSACTION cannot follow the guard against COMMIT: pass `isolation` to `enlist_database`"


class BaseTransaction:
    """The branches of a transaction."""

    _forgets_branches = False

    def __init__(self, calls: Calls, vote_timeout: float, session: Any = None):
        self._decision: Decision | None = None
        self._calls, self._vote_timeout, self._session = calls, vote_timeout, session
        self._is_undated = calls.router.xid_clock.must_ask
        """The xid is from before the client's first reply, and can be replaced because no other code has it."""
        self._dating = threading.Lock()
        self._make_xid()
        self._scope: Scope = OwnScope(self)
        self._adopted: list[tuple[Lease, Any]] = []
        """What the application has enlisted although its connection had joined by itself."""
        self._branches: list[Any] = []
        self._databases: list[DatabaseBranch] = []
        self._work = Work()
        self._cancellation = Cancellation()
        self._is_commit_sent = False
        self._rollback_reason: str | None = None
        self._was_aborted_before = False
        """Whether the reply to Rollback or Commit has shown an abort that this client has not caused."""
        self._has_failed_enlist = False
        self._setups: dict[tuple[int, str], Setup] | None = None
        """In `retrying`: what earlier attempts have left for each branch, by its number and resource."""
        self._outer_scopes: list[Scope | None] = []
        self._outer_scope: Scope | None = None

    def _make_xid(self) -> None:
        self._hold = Hold(self._calls.holds, self)
        self._own: OwnXid | None = OwnXid(self._hold.xid)

    def _date_steps(self) -> Steps[None]:
        if self._is_undated:
            yield from self._calls.learn_date()
        self._fix_xid()

    def _fix_xid(self) -> None:
        if self._is_undated:
            # Several threads may make the first use.
            with self._dating:
                if self._is_undated and self._calls.router.xid_clock.has_offer():
                    self._make_xid()
                self._is_undated = False

    @property
    def xid(self) -> uuid.UUID:
        """The id of the transaction."""
        if self._is_undated and not self._calls.channels._is_async:
            run(self._calls.learn_date())
        self._fix_xid()
        self._hold.hand_out()
        self._expect_branches()
        return self._hold.xid

    @xid.setter
    def xid(self, value: uuid.UUID) -> None:
        self._hold.xid, self._is_undated = value, False
        self._own = self._own and self._own.if_still(value)
        self._hold.hand_out()
        self._expect_branches()

    @property
    def decision(self) -> Decision | None:
        """The outcome, once it is known."""
        return self._decision

    @decision.setter
    def decision(self, value: Decision | None) -> None:
        self._decision = value

    def _expect_branches(self) -> None:
        if self._own:
            self._own.may_have_branches = True

    def _enter_block(self) -> None:
        self._outer_scope = current_scope.get()
        self._outer_scopes.append(self._outer_scope)
        current_scope.set(self._scope)

    def _leave_block(self) -> None:
        # A token would not do: this may run in another context than `_enter_block`.
        current_scope.set(self._outer_scopes.pop())

    def add(self, resource: str, payload: bytes | str) -> int:
        """Adds a branch. The participant gets the payload. Returns the branch's number."""
        number = self._next_number()
        data = payload.encode() if isinstance(payload, str) else payload
        self._branches.append(_api.message("Branch")(number=number, resource=resource, payload=data))
        return number

    def call(self) -> TransactionContext:
        """Makes the context for one call to a service that enlists itself. A repeated call needs the same one again."""
        return TransactionContext(self._share_xid(), self._next_number())

    def _share_xid(self) -> uuid.UUID:
        xid, self._work.has_begun = self.xid, True
        if self._own:
            # The service calls the cluster.
            self._own.begin_attempt()
        return xid

    def _next_number(self) -> int:
        return self._scope.next_path()

    def _next_database_number(self) -> int:
        return self._next_number()

    def _require_open(self) -> None:
        if self._is_commit_sent or self._decision is not None:
            raise ValueError("commit or rollback was requested: enlist the database in a new transaction")

    def _enlist_steps(self, resource: str, session: Any, guard_commit: bool | None, isolation: str | None, other_engines: str) -> Steps[None]:
        try:
            yield from self._add_database(resource, session, guard_commit, isolation, other_engines)
        except Exception:
            self._has_failed_enlist = True
            raise

    def _add_database(self, resource: str, session: Any, guard_commit: bool | None, isolation: str | None, other_engines: str) -> Steps[None]:
        self._require_open()
        if other_engines not in ("read", "local"):
            raise ValueError(f'other_engines is {other_engines!r}: write "read" or "local"')
        level = "" if isolation is None else isolation_level(isolation)
        # Django opens a cursor here, which must not make its alias join.
        with in_scope(current_scope.get() if "sqlalchemy" in libraries(session) else None):
            opened = yield from _sessions.open_session(session, is_async=self._calls.channels._is_async, user="Client")
        opened.may_write_elsewhere = other_engines == "local"
        if opened.may_write_elsewhere and self._forgets_branches:
            raise ValueError('other_engines="local" would commit before the outcome: enlist each database')
        joined = branch_on(opened.driver.identity())
        if joined is not None and self._may_share(joined):
            if level or joined.message.resource != resource:
                raise ValueError(f"the connection has joined as {joined.message.resource}: pass that, and no `isolation`")
            if isinstance(joined._session, Lease):
                self._adopted.append((joined._session, _sessions.resolve_scope(session)))
            return
        yield from self._add_branch(resource, opened, guard_commit, level)

    def _may_share(self, branch: DatabaseBranch) -> bool:
        """Whether the branch is that of a pool, or of a block around this one."""
        owner = branch._transaction()
        if owner is None or owner._scope is not self._scope:
            return False
        return owner is not self or isinstance(branch._session, Lease)

    def _end_adopted(self, *, keep: bool) -> Steps[None]:
        while self._adopted:
            lease, given = self._adopted.pop()
            try:
                yield from lease.end_adopted(given, keep=keep and self._scope.failure is None)
            except Exception as error:
                self._scope.fail_with(error)

    def _add_branch(self, resource: str, opened: DatabaseSession, guard_commit: bool | None = None, level: str = "") -> Steps[None]:
        if not opened.driver.can_prepare:
            raise TypeError(
                f"{type_name(opened.driver.raw)} can't prepare a transaction: use psycopg 3 or 2, asyncpg, PyMySQL or asyncmy, "
                "or a BranchTable for SQLite"
            )
        if any(database.uses(opened) for database in self._databases):
            raise ValueError("the connection is already enlisted: each branch needs its own")
        if guard_commit and opened.driver.dialect == "mysql":
            raise ValueError("guard_commit is only for PostgreSQL: MariaDB and MySQL refuse COMMIT in a branch themselves")
        cluster = yield from self._calls.cluster(self._own)
        self._fix_xid()
        kind = XaBranch if opened.driver.dialect == "mysql" else PostgresBranch
        branch = kind(self._next_database_number(), resource, opened, self._calls)
        branch.is_forgotten = self._forgets_branches
        if isinstance(branch, PostgresBranch):
            branch.guard_commit = guard_commit
        setup = (self._setups or {}).get((branch.message.number, resource))
        # What came before `retrying` was rolled back with the first attempt.
        branch.inspects_transaction = opened.has_transaction() and self._setups is not None and setup is None
        setup = setup or Setup()
        branch.setup = setup._replace(isolation=level or setup.isolation)
        yield from branch.enlist(cluster, self)
        self._databases.append(branch)
        self._expect_branches()
        self._hold.has_sessions = True
        self._work.has_begun = True

    def _begin_steps(self, key: str, timeout: float, *, may_renew: bool = True) -> Steps[None]:
        if not isinstance(key, str | bytes):
            raise TypeError(f"the key must be a str, not {type(key).__name__}: pass str(key)")
        self._fix_xid()
        self._scope.deadline = time.monotonic() + timeout if millis(timeout) else None
        request = _api.message("BeginRequest")(xid=self._hold.xid.bytes, key=key, timeout_ms=millis(timeout), session=self._session)
        request.sends_holds = bool(key) and self._hold.cover_key()
        try:
            found = status((yield from self._calls.start(self._work, (), "Begin", request, own=self._own)))
        except BaseException as error:
            self._hold.end()
            may_have_begun = not isinstance(error, Refused) and not (self._own and self._own.is_unused())
            if may_have_begun and not isinstance(error, GeneratorExit):
                yield from self._cancel_begin_steps()
            raise
        if self._own and self._own.abort:
            self._hold.end()
            if not may_renew:
                raise Aborted(decision(self._own.abort), found.xid)
            self._make_xid()
            yield from self._begin_steps(key, timeout, may_renew=False)
        elif found.xid != self._hold.xid:
            self._hold.end()
            raise Existing(found)

    def _cancel_begin_steps(self) -> Steps[None]:
        """Frees the key at once. If the call gets lost, the end of the holds does that."""
        request = _api.message("RollbackRequest")(xid=self._hold.xid.bytes, reason="its begin had no reply")
        # OSError: the files for TLS are being replaced. ValueError: the client was closed meanwhile.
        with contextlib.suppress(OSError, ValueError):
            yield from self._calls.call_once("Transactions", "Rollback", request)

    def _begin_atomic_steps(self, key: str | None, timeout: float) -> Steps[None]:
        if key == "":
            raise Refused("INVALID", "the key is empty, so it would not prevent a second commit")
        if key is not None or timeout:
            yield from self._begin_steps("" if key is None else key, timeout)

    def _commit_steps(self) -> Steps[Decision]:
        yield from self._date_steps()
        if not self._is_commit_sent:
            yield from self._end_adopted(keep=True)
            yield from self._scope.close()
            if self._scope.failure is None and self._scope.receipts:
                yield from commit_receipts(self._calls, self._scope)
            if self._scope.failure:
                return (yield from self._rollback_steps(self._scope.failure.text))
        self._hold.begin_commit()
        try:
            outcome = yield from self._decide()
        finally:
            self._hold.end()
            yield from self._detach(None if self._decision is None else bool(self._decision))
            yield from self._scope.end(may_commit=bool(self._decision))
        if outcome:
            with in_scope(self._outer_scope if current_scope.get() is self._scope else current_scope.get()):
                yield from self._run_commit_hooks()
        return outcome

    def _run_commit_hooks(self) -> Steps[None]:
        """An error in one session's hook is raised after those of the other sessions have run."""
        errors: list[tuple[Exception, str]] = []
        for database in self._databases:
            try:
                yield from database.run_commit_hooks()
            except Exception as error:
                text = f"transaction {self._hold.xid} has committed, and then {database.failed_work or 'a hook failed'}"
                # Lost work matters more than a hook's error.
                errors.insert(0 if database.failed_work else len(errors), (error, text))
        if not errors:
            return
        first, text = errors[0]
        for later, later_text in errors[1:]:
            log.error("%s", later_text, exc_info=later)
        if isinstance(first, Aborted | HeuristicOutcome | Refused | Unknown):
            # It is about the hook's own transaction, and would be taken for the outcome of this one.
            raise RuntimeError(f"{text}: {first}") from first
        add_note(first, text)
        raise first

    def _decide(self) -> Steps[Decision]:
        try:
            reply = yield from self._request_commit()
        except Refused as refused:
            # The transaction is not aborted yet. That has to be recorded before a prepared branch rolls back.
            if self._databases or self._scope.has_calls:
                with contextlib.suppress(Refused, Unknown):
                    yield from self._rollback_steps(f"its commit was refused: {refused}")
            self._report_doubt(refused)
            raise
        self._hold.end()
        outcome = decision(reply)
        refusals = [(each.message.reason.code, each.message.reason.source_code) for each in self._databases]
        self._was_aborted_before = not outcome and (outcome.code, outcome.source_code) not in refusals
        self._decision = self._with_doubt(outcome)
        for database in self._databases:
            database.notice_settlement(reply.branches)
        yield from self._settle({each.number: each.credential for each in reply.credentials})
        if outcome.source_code == "FORMER_SERVER":
            for database in self._databases:
                yield from database.drop_connection()
        record_settlements(self._databases, reply)
        yield from await_settlements(self._calls, self._scope, reply)
        return (yield from self._confirm(self._decision))

    def _confirm(self, outcome: Decision) -> Steps[Decision]:
        """Neither `decision` nor a session's hooks may report an outcome that a branch has not followed."""
        self._decision = None
        yield from check_ends(self._calls, self._hold.xid, outcome.outcome, self._databases)
        if damage := "; ".join(self._scope.damage):
            raise HeuristicOutcome(
                f"transaction {self._hold.xid} was decided as {outcome.outcome}, but {damage}: "
                "check the data, and do not run the work again"
            )
        self._decision = outcome
        return outcome

    def _request_commit(self) -> Steps[Any]:
        try:
            # A repeated commit may have taken effect before.
            yield from collect_votes(self._databases, Cancellation() if self._is_commit_sent else self._cancellation)
        except asyncio.CancelledError as error:
            with contextlib.suppress(Refused, Unknown, OSError):
                yield from self._rollback_steps("its task was cancelled")
            self._report_doubt(self._cancellation.error or error)
            raise
        branches = [*self._branches, *[database.message for database in self._databases], *self._scope.prepared]
        timeout = self._vote_timeout
        request = _api.message("CommitRequest")(
            xid=self._hold.xid.bytes, branches=branches, vote_timeout_ms=millis(timeout), session=self._session
        )
        self._is_commit_sent = True
        resources = [branch.resource for branch in branches]
        # The participants' own time, ten seconds by default.
        commit = self._calls.start(self._work, resources, "Commit", request, within=timeout or 10, needs_outcome=True, own=self._own)
        return (yield from commit)

    def _doubt(self) -> str:
        """What an abort does not cover."""
        resources = ", ".join(each.message.resource for each in self._databases if each.may_be_committed)
        return resources and f"{resources}: {MAY_BE_COMMITTED}"

    def _unchecked(self) -> str:
        if self._was_aborted_before:
            # The cluster has ended the sessions, so nothing points to a COMMIT of the application's.
            return ""
        resources = ", ".join(each.message.resource for each in self._databases if each.is_unchecked)
        return resources and f"{resources}: {UNCHECKED}"

    def _with_doubt(self, outcome: Decision) -> Decision:
        """The cluster keeps only the first reason for an abort."""
        if not outcome and (unchecked := self._unchecked()):
            outcome = dataclasses.replace(outcome, reason=f"{outcome.reason}; {unchecked}")
        doubt = self._doubt()
        if outcome or not doubt:
            return outcome
        reason = outcome.reason if doubt in outcome.reason else f"{doubt}; {outcome.reason}"
        return dataclasses.replace(outcome, reason=reason, retryable=False)

    def _report_doubt(self, error: BaseException) -> None:
        if unchecked := self._unchecked():
            add_note(error, unchecked)
        if is_late_isolation(error) and any(isinstance(each, PostgresBranch) and each.has_guard for each in self._databases):
            add_note(error, _LATE_ISOLATION)
        if doubt := self._doubt():
            add_note(error, doubt)
            log.warning("rolled back transaction %s only in part: %s", self._hold.xid, doubt)

    def _rollback_steps(self, reason: str) -> Steps[Decision]:
        self._fix_xid()
        self._rollback_reason = reason or ""
        self._work.has_begun = True
        yield from self._end_adopted(keep=False)
        failure = self._scope.failure
        yield from self._scope.close()
        for database in self._databases:
            yield from database.abandon(self._rollback_reason)
        if doubt := self._doubt():
            reason = f"{doubt}; {reason}" if reason else doubt
        if self._own:
            self._own.abort_if_unreachable(describe(reason or ""))
        try:
            # The reply comes after the cluster's cancels, so the sessions are given back only then.
            outcome = yield from self._abort(describe(reason or ""))
            if failure and not outcome and not self._was_aborted_before:
                outcome = dataclasses.replace(outcome, retryable=failure.is_conflict)
            self._decision = self._with_doubt(outcome)
            # If it has committed, then with another list of branches: the cluster knows which.
            if not self._decision:
                yield from self._settle({})
            return (yield from self._confirm(self._decision))
        except (Refused, Unknown, OSError):
            check_rollbacks(self._hold.xid, self._databases)
            raise
        finally:
            self._hold.end()
            yield from self._detach(None if self._decision is None or self._decision else False)
            yield from self._scope.end(may_commit=bool(self._decision))

    def _abort(self, reason: str) -> Steps[Decision]:
        """With the list of the services' branches, the cluster frees their locks at once."""
        if not self._scope.prepared or self._is_commit_sent:
            outcome = yield from rollback(self._calls, self._hold.xid, reason, self._own)
            self._was_aborted_before = _is_earlier_abort(outcome, reason)
            return outcome
        request = abort_request(self._hold.xid, self._scope.prepared, reason, self._session)
        try:
            reply = yield from self._calls.call("Transactions", "Commit", request, needs_outcome=True, own=self._own)
        except Refused:
            # The list may be over a limit. The sweep finds the branches without it.
            reply = yield from _roll_back(self._calls, self._hold.xid, reason, self._own)
        yield from await_settlements(self._calls, self._scope, reply)
        outcome = decision(reply)
        self._was_aborted_before = not outcome and reason[:_COMPARED_CHARACTERS] not in outcome.reason
        return outcome

    def _settle(self, credentials: dict[int, bytes]) -> Steps[None]:
        """Ends the prepared branches as decided, and reports that. Otherwise the cluster looks each of them up."""
        message, settled = _api.message("SettledBranch"), []
        is_presumed = self._decision is not None and self._decision.code == "PRESUMED"
        committed = bool(self._decision)
        ended = yield from in_parallel(self._databases, lambda each: each.settle(committed, is_presumed=is_presumed))
        for number, has_ended in ended.items():
            if has_ended and number in credentials:
                done = _api.value("Settlement", "DONE")
                settled.append(message(number=number, settlement=done, credential=credentials[number]))
        if settled:
            request = _api.message("ReportSettledRequest")(xid=self._hold.xid.bytes, branches=settled)
            if not self._calls.reports.postpone(request):
                yield from self._calls.call_once("Branches", "ReportSettled", request)

    def _detach(self, committed: bool | None) -> Steps[None]:
        for database in self._databases:
            yield from database.detach(committed)

    def _finish_steps(self) -> Steps[Decision]:
        """A block that has asked for a rollback does not commit, even if that call had no answer."""
        return self._commit_steps() if self._rollback_reason is None else self._rollback_steps(self._rollback_reason)

    def _exit_steps(self, error: BaseException | None) -> Steps[None]:
        """The end of a `with` block. After a commit without an answer, nothing may be changed."""
        if self._decision is None and not self._is_commit_sent:
            if error is None:
                yield from self._finish_steps()
                # Nothing else would tell the code behind the block of an abort.
                yield from self._require_commit_steps()
            else:
                failure = self._scope.failure_behind(error)
                # The application's error matters more than an unreachable cluster.
                with contextlib.suppress(Refused, Unknown, OSError):
                    yield from self._rollback_steps(failure.text if failure else describe(error) or type(error).__name__)
                self._report_doubt(error)
                if failure and not self._decision:
                    raise Aborted(failure.decision() if self._decision is None else self._decision, self._hold.xid) from error
                self._explain_failure(error)

    def _explain_failure(self, error: BaseException) -> None:
        """Raises `Aborted` if the cluster has interrupted the work.

        Makes the abort after a conflict or a lost connection retryable.
        """
        outcome = self._decision
        if outcome is None or outcome:
            return
        if self._was_aborted_before:
            if self._calls.names_branches and is_interruption(error):
                raise Aborted(outcome, self._hold.xid) from error
        elif self._is_transient(error) and not self._doubt():
            self._decision = dataclasses.replace(outcome, source_code=conflict_code(error), retryable=True)

    def _is_transient(self, error: BaseException) -> bool:
        """Whether the error is a conflict, or the loss of an enlisted connection."""
        return bool(conflict_code(error)) or (is_lost_connection(error) and any(each.is_lost for each in self._databases))

    def _require_commit_steps(self) -> Steps[None]:
        """The end of `atomic`. The outcome is missing if the block has caught the error of its own commit."""
        outcome = self.decision
        if outcome is None:
            outcome = yield from self._finish_steps()
        if not outcome:
            cause = next((each.error for each in self._databases if each.error), self._scope.failure_cause())
            raise Aborted(outcome, self._hold.xid) from cause


def _is_earlier_abort(outcome: Decision, reason: str) -> bool:
    """Whether the reply to a Rollback with this reason has another cause."""
    if outcome.code == "ROLLBACK":
        # The cluster cuts a long reason, and replaces an empty one.
        return bool(reason) and outcome.reason[:_COMPARED_CHARACTERS] != reason[:_COMPARED_CHARACTERS]
    return not outcome and outcome.code not in ("FROZEN", "SKEWED", "LIMIT")


def add_note(error: BaseException, text: str) -> None:
    """The method `add_note` raises on an exception that is a frozen data class."""
    vars(error).setdefault("__notes__", []).append(text)


def get(calls: Calls, xid: uuid.UUID) -> Steps[Status]:
    return status((yield from calls.call("Transactions", "Get", _api.message("GetRequest")(xid=xid.bytes))))


def rollback(calls: Calls, xid: uuid.UUID, reason: str, own: OwnXid | None = None) -> Steps[Decision]:
    return decision((yield from _roll_back(calls, xid, reason, own)))


def _roll_back(calls: Calls, xid: uuid.UUID, reason: str, own: OwnXid | None) -> Steps[Any]:
    request = _api.message("RollbackRequest")(xid=xid.bytes, reason=describe(reason or ""))
    return (yield from calls.call("Transactions", "Rollback", request, needs_outcome=True, own=own))


def open_session(calls: Calls, name: str) -> Steps[Any]:
    request = _api.message("OpenSessionRequest")(name=name, instance=os.urandom(16))
    reply = yield from calls.call("Sessions", "Open", request)
    return _api.message("SessionRef")(name=name, epoch=reply.epoch)


def status(reply: Any) -> Status:
    known = decision(reply) if reply.outcome else None
    raw = {result.number: result.value for result in reply.results if result.value}
    results = {number: decode_result(value) for number, value in raw.items()}
    heuristic = any(each.settlement not in (0, _api.value("Settlement", "DONE")) for each in reply.branches)
    return Status(uuid.UUID(bytes=reply.xid), _STATES[reply.state], known, results, raw, reply.results_dropped, heuristic)


def decision(reply: Any) -> Decision:
    reason = reply.reason
    return Decision(_OUTCOMES[reply.outcome], reason.text, reason.code, reason.source_code, reason.retryable)
