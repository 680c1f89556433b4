"""The service's side of calls between services: a request that belongs to its caller's transaction."""

from __future__ import annotations

import contextlib
import time
import uuid
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from typing import Any

from .._core._context import BRANCH, CALLER, XID, Caller, NoTransaction, TransactionContext
from .._db._errors import conflict_code
from .._rpc import _api
from .._rpc._calls import Calls, Steps
from ..types import Refused, Unknown
from ._awaiting import PendingCall
from ._joined import JoinedTransaction
from ._scope import Failure, Scope, in_scope, is_for_async
from ._transaction import rollback
from ._votes import Prepared, RolledBack, Votes

_NO_CALLER = (
    f"the request lacks {CALLER}, so nobody would commit its work in a database: "
    "send it with an interceptor of Verdict, not with the headers of `call()`"
)
_REDIRECT = "a request with work cannot end with a redirect, whose target would repeat the work: reply with the result"

current_request: ContextVar[Request | None] = ContextVar("verdict_request", default=None)


def current() -> TransactionContext:
    """The context of the request that is being answered. Raises `NoTransaction` if it belongs to none."""
    request = current_request.get()
    if request is None:
        raise NoTransaction(
            f"this call belongs to no transaction: send it with the headers {XID} and {BRANCH}, "
            "and install a middleware of verdict.context in this service"
        )
    return request.context


@contextlib.contextmanager
def serving(request: Request | None) -> Iterator[None]:
    token = current_request.set(request)
    try:
        with in_scope(request):
            yield
    finally:
        current_request.reset(token)


class Request(Scope):
    """A server calls `admit`, runs the handler within `serving`, and replies with the result of `finish`."""

    def __init__(self, context: TransactionContext, caller: Caller | None, calls: Calls | None, *, is_async: bool):
        super().__init__()
        self.context, self._caller, self._calls, self._is_async = context, caller, calls, is_async
        self.deadline = None if caller is None else time.monotonic() + caller.millis_left / 1000
        self.has_enlisted = False
        self.pending: list[PendingCall] = []
        """The calls of `AsyncClient.enlist`."""
        self._parts: dict[bool, JoinedTransaction] = {}
        """The branches of named databases, by whether they are for asyncio."""

    @staticmethod
    def read(headers: Iterable[tuple[Any, Any]], calls: Calls | None, *, is_async: bool) -> Request | None:
        """None if it belongs to no transaction. Raises ValueError for malformed headers."""
        pairs = list(headers.items() if isinstance(headers, dict) else headers)
        context, caller = TransactionContext.read(pairs), Caller.read(pairs)
        if context is None and caller is not None:
            raise ValueError(f"{XID} is missing")
        return None if context is None else Request(context, caller, calls, is_async=is_async)

    @property
    def calls(self) -> Calls | None:
        return self._calls

    def share_xid(self) -> uuid.UUID:
        return self.context.xid

    def path_of(self, number: int) -> int:
        return self.context.call(number).branch

    def cluster(self, *, is_async: bool) -> Steps[str | None]:
        yield from ()
        return self._caller.cluster if self._caller else None

    def admit(self) -> Steps[bool]:
        """Returns whether the handler may run."""
        if (calls := self._calls) is not None and self._caller is not None:
            try:
                known = calls._cluster or (yield from self._with(calls, calls.cluster()))
                self._require_cluster(known)
            except Exception as error:
                self.fail_with(error)
        return self.failure is None

    def _require_cluster(self, cluster: bytes) -> None:
        if self._caller is None:
            raise self.refuse(_NO_CALLER)
        if self._caller.cluster != cluster.hex():
            raise self.refuse(
                f"the caller uses the cluster {self._caller.cluster}, and this service {cluster.hex()}: "
                "give both the same nodes"
            )

    def _with(self, calls: Calls, steps: Steps[Any]) -> Steps[Any]:
        return self.across(steps, of_async=is_for_async(calls), in_async=self._is_async)

    def owner(self, calls: Calls) -> Steps[JoinedTransaction]:
        is_async = is_for_async(calls)
        if is_async and not self._is_async:
            raise self.refuse("an AsyncClient cannot join the request of a blocking server: use a Client")
        self._calls = self._calls or calls
        self._require_cluster((yield from calls.cluster()))
        with self.lock:
            self.require_open("the work")
            if is_async not in self._parts:
                self._parts[is_async] = JoinedTransaction.within(self, calls)
            return self._parts[is_async]

    def finish(
        self, error: BaseException | None, failed_status: str = "", *, is_redirect: bool = False
    ) -> Steps[Votes]:
        """Prepares the work, or rolls it back. `failed_status` names a status with which a call does not count."""
        must_abort = self._caller is None and self.failure is not None
        if error is not None:
            self.fail_with(error)
        elif failed_status:
            self.fail(Failure(f"it ended with {failed_status}"))
        if not all(each.ended.is_set() for each in self.pending):
            self.fail(Failure("AsyncClient.enlist was not awaited: put `await` before the call"))
        yield from self.close()
        if is_redirect and self._has_work():
            self.fail(Failure(_REDIRECT))
        if self.deadline is not None and time.monotonic() > self.deadline:
            self.fail(Failure("the timeout of the caller's transaction has passed"))
        for part in self._parts.values():
            # It has recorded its error as the failure.
            with contextlib.suppress(Exception):
                yield from self._with(part._calls, part._exit_steps(None))
        yield from self.end(may_commit=self.failure is None)
        if self.failure is None:
            return Prepared(self.prepared, self.receipts)
        if must_abort and self._calls is not None:
            # This caller reads no votes, and might commit without the work.
            with contextlib.suppress(Refused, Unknown, OSError):
                yield from self._with(self._calls, rollback(self._calls, self.context.xid, self.failure.text))
        if self.damage:
            return RolledBack("; ".join([*self.damage, self.failure.text]), is_mixed=True)
        return RolledBack(self.failure.text, is_conflict=self._is_conflict(self.failure))

    def _has_work(self) -> bool:
        return bool(self.has_enlisted or self.has_calls or self._parts)

    def _is_conflict(self, failure: Failure) -> bool:
        if failure.is_conflict or failure.is_call:
            return failure.is_conflict
        errors = [each for each in (failure.cause, self.database_error) if each is not None]
        if any(map(conflict_code, errors)):
            return True
        return any(part._is_transient(error) for part in self._parts.values() for error in errors)


def enlist(calls: Calls, resource: str, payload: bytes | str, context: TransactionContext | None) -> Steps[None]:
    context, request = context or current(), current_request.get()
    data = payload.encode() if isinstance(payload, str) else payload
    branch = _api.message("Branch")(number=context.branch, resource=resource, payload=data)
    send = calls.call("Transactions", "Enlist", _api.message("EnlistRequest")(xid=context.xid.bytes, branches=[branch]))
    if request is None or request.context != context:
        yield from send
        return
    with request.lock:
        request.require_open("`enlist`")
        if request.has_enlisted:
            raise request.refuse("a request can call `enlist` once: for more branches, use `add` in an `atomic` block")
        request.has_enlisted = True
    try:
        yield from send
    except BaseException as error:
        request.has_enlisted = False
        # The branch may be enlisted. Only a caller that made the context by hand can repeat the call with its number.
        if request._caller is not None and not isinstance(error, Refused):
            request.fail_with(error)
        raise
