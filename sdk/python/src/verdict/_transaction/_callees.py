"""The caller's side of calls between services: which calls count, and how their branches end."""

from __future__ import annotations

import contextlib
import time
import uuid
from typing import Any

from .._core._context import CALLER, VOTES, NoTransaction, TransactionContext
from .._core._logs import log
from .._rpc import _api
from .._rpc._calls import Calls, Steps
from ..types import Refused, Unknown
from ._scope import Call, Failure, Scope, current_scope, is_for_async
from ._votes import Prepared, RolledBack, Votes, parse_votes

_SETTLE_SECONDS, _FIRST_PAUSE, _MAX_PAUSE = 3.0, 0.005, 0.1
_SETTLEMENTS = _api.enum("Settlement")
_NO_VOTES = (
    f"its reply lacks {VOTES}, or a proxy has dropped that. "
    "If the service has no middleware of Verdict, its work may be committed"
)


class OutgoingCall:
    """One send. Begin it, and end it with `end` or `fail`. Until then the transaction cannot commit."""

    def __init__(self, scope: Scope, call: Call, context: TransactionContext, *, is_async: bool):
        self._scope, self._call, self._context, self._is_async = scope, call, context, is_async
        self.headers = context.headers()

    @staticmethod
    def begin(call: Call, *, is_async: bool, optional: bool) -> Steps[OutgoingCall | None]:
        """None outside of a transaction. Raises if the call must not be sent."""
        scope = current_scope.get()
        if scope is None:
            if optional:
                return None
            raise NoTransaction(
                f"the call {call.target} is outside of a transaction. In a thread of a pool, run it with "
                "contextvars.copy_context().run. To allow such calls, set the interceptor up with optional=True"
            )
        with scope.lock:
            scope.require_open(f"the call {call.target}")
            scope.require_no_failure()
            scope.running.append(call)
            scope.has_calls = True
        try:
            cluster = yield from scope.cluster(is_async=is_async)
            outgoing = OutgoingCall(scope, call, scope.next_context(), is_async=is_async)
        except BaseException as error:
            scope.fail_with(error)
            scope.running.remove(call)
            raise
        if cluster is not None:
            outgoing.headers[CALLER] = str(scope.caller(cluster))
        return outgoing

    def fail(self, error: BaseException, *, is_unsent: bool) -> None:
        with self._scope.lock:
            self._scope.running.remove(self._call)
            if is_unsent:
                self._scope.unsent.append(self._call)
            else:
                # The error's own text may have the whole URL.
                self._record_failure(f"it got no reply ({type(error).__name__})", cause=error)

    def end(self, header: str | None, status: str, *, is_success: bool, may_count: bool) -> Steps[None]:
        """Takes the whole reply. Raises `Aborted` for a conflict, and for a success that does not count."""
        votes: Votes = RolledBack(f"it ended with {status}, and {_NO_VOTES}")
        try:
            if header is not None:
                votes = parse_votes(header, self._context)
            elif is_success and (yield from self._is_registered()):
                votes = Prepared()
            if isinstance(votes, Prepared) and not may_count:
                votes = RolledBack(f"it ended with {status}")
        finally:
            self._record(votes)
        if isinstance(votes, RolledBack) and (is_success or votes.is_conflict):
            self._scope.require_no_failure()

    def _is_registered(self) -> Steps[bool]:
        """Whether the service has enlisted a branch with a payload."""
        if (calls := self._scope.calls) is None:
            return False
        get = calls.call("Transactions", "Get", _api.message("GetRequest")(xid=self._context.xid.bytes))
        status = yield from self._scope.across(get, of_async=is_for_async(calls), in_async=self._is_async)
        return any(each.number == self._context.branch for each in status.branches)

    def _record(self, votes: Votes) -> None:
        scope = self._scope
        with scope.lock:
            scope.running.remove(self._call)
            if isinstance(votes, RolledBack):
                self._record_failure(votes.text, is_conflict=votes.is_conflict)
                if votes.is_mixed:
                    scope.damage.append(f"the call {self._call.target} replied: {votes.text}")
            elif not scope.is_closed:
                scope.prepared += votes.branches
                scope.receipts += votes.receipts
                scope.unsent = [each for each in scope.unsent if each.content != self._call.content]

    def _record_failure(self, why: str, *, cause: BaseException | None = None, is_conflict: bool = False) -> None:
        self._scope.fail(Failure(f"the call {self._call.target} failed: {why}", cause, is_conflict, is_call=True))


def commit_receipts(calls: Calls, scope: Scope) -> Steps[None]:
    """They tell services without a prepared branch that their copy of a request has counted."""
    for receipt in scope.receipts:
        request = _api.message("CommitRequest")(xid=receipt.bytes)
        try:
            reply = yield from calls.call("Transactions", "Commit", request, needs_outcome=True)
        except (Refused, Unknown) as error:
            scope.fail(Failure(f"could not commit the receipt of a service: {error}", error))
            return
        if reply.outcome != _api.value("Outcome", "COMMITTED"):
            scope.fail(Failure(f"the receipt of a service was aborted: {reply.reason.text}"))
            return


def abort_request(xid: uuid.UUID, prepared: list[Any], reason: str, session: Any) -> Any:
    request = _api.message("CommitRequest")(xid=xid.bytes, branches=prepared, session=session)
    first = request.branches[0]
    first.vote, first.may_be_prepared = _api.value("Vote", "REFUSED"), True
    first.reason.code, first.reason.text = "ROLLBACK", reason
    return request


def await_settlements(calls: Calls, scope: Scope, status: Any) -> Steps[None]:
    """Returns when the rows of the services are visible, or at the limit. Records heuristic ends in the scope."""
    numbers = {each.number for each in scope.prepared}
    if not numbers:
        return
    by, pause = time.monotonic() + _SETTLE_SECONDS, _FIRST_PAUSE
    with contextlib.suppress(Refused, Unknown, OSError):
        while _has_unsettled(status, numbers) and time.monotonic() + pause < by:
            yield calls.channels.sleep(pause)
            pause = min(2 * pause, _MAX_PAUSE)
            limited = Calls(calls.channels, calls.router, by - time.monotonic(), calls)
            status = yield from limited.call("Transactions", "Get", _api.message("GetRequest")(xid=status.xid))
    if _has_unsettled(status, numbers):
        log.warning(
            "stopped waiting for the services of transaction %s: the cluster settles them", uuid.UUID(bytes=status.xid)
        )
    for each in status.branches:
        if each.number in numbers and each.settlement not in (0, _api.value("Settlement", "DONE")):
            scope.damage.append(f"branch {each.number} ({each.resource}) has ended as {_SETTLEMENTS[each.settlement]}")


def _has_unsettled(status: Any, numbers: set[int]) -> bool:
    if status.state == _api.value("State", "ENDED"):
        return False
    return any(each.number in numbers and not each.settlement for each in status.branches)
