"""Work within a transaction that somebody else commits: an inner block, or the named databases of a request.

At its end it prepares its branches, leaves their votes in the scope, and gives the connections back.
"""

from __future__ import annotations

import asyncio
import secrets
from typing import Any

from .._core._context import TransactionContext
from .._rpc import _api
from .._rpc._calls import Calls, Steps, run_async
from ..types import Decision
from ._databases import MAY_BE_COMMITTED, collect_votes
from ._scope import Failure, OwnScope, Scope, current_scope, is_for_async
from ._transaction import BaseTransaction, status

_FIRST_NUMBER, _END_OF_NUMBERS = 1 << 16, 1 << 31
_INDEPENDENT = "For a transaction that commits by itself, pass independent=True"


def scope_to_join(independent: bool) -> Scope | None:
    """A task that has outlived its block starts a new transaction. One that has outlived its request is refused."""
    scope = None if independent else current_scope.get()
    return None if isinstance(scope, OwnScope) and scope.is_closed else scope


def require_no_request(independent: bool) -> None:
    scope = scope_to_join(independent)
    if scope is not None and not isinstance(scope, OwnScope):
        raise scope.refuse(f"this request belongs to its caller's transaction: join that with `atomic`. {_INDEPENDENT}")


class JoinedTransaction(BaseTransaction):
    _forgets_branches = True
    _may_prepare = _is_ending = False
    _lookup: asyncio.Future[Any] | None = None

    @staticmethod
    def within(scope: Scope, calls: Calls) -> JoinedTransaction:
        joined = JoinedTransaction(calls, 0)
        joined._take(scope)
        return joined

    def _take(self, scope: Scope) -> None:
        # Only the first caller sends holds, so that the cluster notices its death.
        self._hold.end()
        self._hold.xid, self._scope = scope.share_xid(), scope
        self._own, self._is_undated = None, False

    def _join_steps(self, scope: Scope, key: str | None) -> Steps[None]:
        scope.require_open("`atomic`")
        if key is not None:
            raise scope.refuse(f"a block that joins a transaction cannot have a key. {_INDEPENDENT}")
        owner = yield from scope.owner(self._calls)
        if self._session is not None and self._session != owner._session:
            raise scope.refuse(f"the current transaction is not in this session. {_INDEPENDENT}")
        self._take(scope)
        with scope.lock:
            scope.require_open("`atomic`")
            scope.closers.append(self._require_end)

    def _require_end(self) -> Steps[None]:
        if not self._is_ending:
            self._scope.fail(Failure(f"an inner `atomic` was still running at the end: wait for it. {_INDEPENDENT}"))
        yield from ()

    def call(self) -> TransactionContext:
        return self._scope.next_context()

    def _next_database_number(self) -> int:
        """A proxy may repeat a request, and the branches of the two copies must differ."""
        if self._lookup is None and self._needs_lookup() and is_for_async(self._calls):
            self._lookup = asyncio.ensure_future(run_async(self._look_up()))
        return _FIRST_NUMBER + secrets.randbelow(_END_OF_NUMBERS - _FIRST_NUMBER)

    def _needs_lookup(self) -> bool:
        return not isinstance(self._scope, OwnScope)

    def _look_up(self) -> Steps[None]:
        """A late or frozen branch would keep its locks."""
        request = _api.message("GetRequest")(xid=self._hold.xid.bytes)
        try:
            reply = yield from self._calls.call("Transactions", "Get", request)
        except Exception as error:
            self._scope.fail_with(error)
            return
        found = status(reply)
        if reply.frozen or found.state not in ("UNKNOWN", "ACTIVE"):
            why = f": {found.decision.reason}" if found.decision is not None and found.decision.reason else ""
            self._scope.fail(Failure(f"the transaction is {'frozen' if reply.frozen else found.state} already{why}"))

    def _exit_steps(self, error: BaseException | None) -> Steps[None]:
        if error is not None:
            yield from self._fail_steps(error)
            return
        self._may_prepare = True
        yield from self._finish_steps()
        self._scope.require_no_failure()

    def _fail_steps(self, error: BaseException) -> Steps[None]:
        scope = self._scope
        scope.fail_with(error)
        yield from self._rollback_steps("")
        if scope.failure and scope.failure.cause is error and self._is_transient(error):
            scope.failure = Failure(scope.failure.text, error, is_conflict=True)

    def _commit_steps(self) -> Steps[Decision]:
        """The result only tells the base class that the steps are over."""
        if not self._may_prepare:
            raise self._scope.refuse(f"a block that has joined a transaction cannot commit it. {_INDEPENDENT}")
        try:
            yield from self._prepare()
        except BaseException as error:
            yield from self._fail_steps(error)
            raise
        if self._scope.failure:
            return (yield from self._rollback_steps(""))
        self._is_commit_sent = True
        self._scope.undoers += filter(None, [each._session.plan_undo() for each in self._databases])
        yield from self._detach(True)
        for database in self._databases:
            # A session of SQLAlchemy ends its own record of the transaction. It has no hooks.
            yield from database.run_commit_hooks()
        return Decision("")

    def _prepare(self) -> Steps[None]:
        scope = self._scope
        yield from self._end_adopted(keep=True)
        if self._lookup is not None:
            yield self._lookup
        elif self._databases and self._needs_lookup() and scope.failure is None:
            yield from self._look_up()
        if scope.failure:
            return
        if self._branches:
            request = _api.message("EnlistRequest")(xid=self._hold.xid.bytes, branches=self._branches)
            yield from self._calls.call("Transactions", "Enlist", request)
        yield from collect_votes(self._databases, self._cancellation)
        refused = [each for each in self._databases if each._has_voted("REFUSED")]
        for each in refused:
            cause = next((each.error for each in refused if each.error), None)
            scope.fail(Failure(each.message.reason.text, cause, each.message.reason.retryable))
        with scope.lock:
            if scope.failure is None:
                scope.prepared += [each.message for each in self._databases if each.message.forgotten]
            self._is_ending = True

    def _rollback_steps(self, reason: str) -> Steps[Decision]:
        scope = self._scope
        scope.fail(Failure(reason or "an inner block has rolled back"))
        self._is_ending = True
        yield from self._end_adopted(keep=False)
        try:
            for database in self._databases:
                yield from database.abandon()
                # Its vote has not left this block, so nobody can commit it.
                yield from database.settle(False)
        finally:
            yield from self._detach(False)
        for each in self._databases:
            if damage := each.damage or (each.may_be_committed and MAY_BE_COMMITTED):
                scope.damage.append(f"in {each.message.resource} {damage}")
        self._decision = Decision("ABORTED", scope.failure.text if scope.failure else reason, "ROLLBACK")
        return self._decision
