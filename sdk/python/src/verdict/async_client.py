"""The client for asyncio. It has the same methods as `Client`, and uses the same code."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any

from ._transaction import _awaiting
from ._saga import _saga
from ._adapters import _sessions
from ._transaction import _transaction as steps
from ._transaction._anyio import pass_commit_through_scopes
from ._transaction._cancellation import Cancellation
from ._services._pools._named import name_database
from ._transaction._joined import JoinedTransaction, require_no_request, scope_to_join
from ._transaction._request import current_request, enlist
from ._transaction._retries import Retries
from ._rpc._calls import Calls, Router, Steps, T, run_async
from ._rpc._channels import Channels
from ._core._context import TransactionContext
from .message import AsyncMessage
from .saga_handle import AsyncSagaHandle, find
from .types import CancelledAfterCommit, Decision, HeuristicOutcome, SagaStatus, Status, Tls, Unknown
from .watch import AsyncWatch


class AsyncClient:
    """A client of a cluster for one event loop at a time. Its options are those of `Client`."""

    def __init__(
        self,
        nodes: Iterable[str] | None = None,
        *,
        tls: Tls | None = None,
        token: str | None = None,
        deadline: float = 10,
        use_proxy: bool = False,
        name_branches: bool = True,
        insecure: bool = False,
    ):
        channels = Channels(tls, token, is_async=True, use_proxy=use_proxy, insecure=insecure)
        self._calls = Calls(channels, Router(nodes), deadline, name_branches=name_branches)

    async def close(self) -> None:
        """Closes the connections."""
        if not self._calls.reports.is_empty():
            await asyncio.to_thread(self._calls.reports.send)
        for closing in self._calls.channels.close():
            await closing

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def atomic(
        self, key: str | None = None, *, timeout: float = 0, vote_timeout: float = 0, independent: bool = False
    ) -> AbstractAsyncContextManager[AsyncTransaction]:
        """Like `Client.atomic`, for `async with`."""
        return _atomic(self.transaction(vote_timeout=vote_timeout, independent=True), key, timeout, independent)

    async def retrying(
        self,
        work: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        attempts: int = 10,
        key: str | None = None,
        timeout: float = 0,
        total_timeout: float = 0,
        vote_timeout: float = 0,
        independent: bool = False,
    ) -> T:
        """Like `Client.retrying`, for a coroutine function."""
        make = partial(self.transaction, vote_timeout=vote_timeout, independent=True)
        return await _retry(make, work, attempts, key, timeout, total_timeout, independent)

    def transaction(self, *, vote_timeout: float = 0, independent: bool = False) -> AsyncTransaction:
        """Makes a transaction. As an async context manager, it commits at the end of the block, and rolls back after an
        error."""
        require_no_request(independent)
        return AsyncTransaction(self._calls, vote_timeout)

    async def begin_once(self, key: str, *, timeout: float = 0, independent: bool = False) -> AsyncTransaction:
        """Like `Client.begin_once`."""
        transaction = self.transaction(independent=independent)
        await run_async(transaction._begin_steps(key, timeout))
        return transaction

    def name_database(self, resource: str, database: Any) -> None:
        """Like `Client.name_database`, for an `AsyncEngine` of SQLAlchemy, or a pool of asyncpg or psycopg."""
        name_database(self._calls, resource, database)

    async def open_session(self, name: str) -> AsyncSession:
        """Like `Client.open_session`."""
        return AsyncSession(self._calls, await run_async(steps.open_session(self._calls, name)))

    def saga(self, key: str = "", *, time_limit: float = 0, keep_aborted: bool = False) -> AsyncSaga:
        """Like `Client.saga`."""
        return AsyncSaga(self._calls, key, time_limit, keep_aborted)

    def message(self, key: str, sender: str, *, time_limit: float = 0) -> AsyncMessage:
        """Like `Client.message`."""
        return AsyncMessage(self._calls, key, sender, time_limit)

    async def find_saga(self, saga: str | uuid.UUID) -> AsyncSagaHandle:
        """Like `Client.find_saga`."""
        return AsyncSagaHandle(self._calls, await run_async(find(self._calls, saga)))

    @_awaiting.returns_coroutine
    def enlist(
        self, resource: str, payload: bytes | str, *, context: TransactionContext | None = None
    ) -> Coroutine[Any, Any, None]:
        """Like `Client.enlist`. If it is not awaited, a transaction of this process aborts, and `AsgiMiddleware` fails."""
        request = current_request.get()
        known = context or (request.context if request else None)
        call = _awaiting.track("AsyncClient.enlist", known and known.xid)
        if request:
            request.pending.append(call)
        return call.coroutine(enlist(self._calls, resource, payload, context))

    async def get(self, xid: uuid.UUID) -> Status:
        """Looks a transaction up."""
        return await run_async(steps.get(self._calls, xid))

    async def rollback(self, xid: uuid.UUID, reason: str = "") -> Decision:
        """Aborts a transaction, unless it has committed."""
        return await run_async(steps.rollback(self._calls, xid, reason))

    def watch(
        self, *, xid: uuid.UUID | None = None, resource: str = "", outcome: str = "", after: int | None = None
    ) -> AsyncWatch:
        """Like `Client.watch`, for `async for`."""
        return AsyncWatch(self._calls, xid, resource, outcome, after)


class AsyncSession:
    """A session of which only the latest instance can commit."""

    def __init__(self, calls: Calls, reference: Any):
        self._calls, self._reference = calls, reference

    def atomic(
        self, key: str | None = None, *, timeout: float = 0, vote_timeout: float = 0, independent: bool = False
    ) -> AbstractAsyncContextManager[AsyncTransaction]:
        """Like `AsyncClient.atomic`, in this session."""
        return _atomic(self.transaction(vote_timeout=vote_timeout, independent=True), key, timeout, independent)

    async def retrying(
        self,
        work: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        attempts: int = 10,
        key: str | None = None,
        timeout: float = 0,
        total_timeout: float = 0,
        vote_timeout: float = 0,
        independent: bool = False,
    ) -> T:
        """Like `AsyncClient.retrying`, in this session."""
        make = partial(self.transaction, vote_timeout=vote_timeout, independent=True)
        return await _retry(make, work, attempts, key, timeout, total_timeout, independent)

    def transaction(self, *, vote_timeout: float = 0, independent: bool = False) -> AsyncTransaction:
        """Like `AsyncClient.transaction`, in this session."""
        require_no_request(independent)
        return AsyncTransaction(self._calls, vote_timeout, self._reference)

    async def begin_once(self, key: str, *, timeout: float = 0, independent: bool = False) -> AsyncTransaction:
        """Like `AsyncClient.begin_once`, in this session."""
        transaction = self.transaction(independent=independent)
        await run_async(transaction._begin_steps(key, timeout))
        return transaction


class AsyncTransaction(steps.BaseTransaction):
    """A transaction for asyncio: see `Transaction`.

    If the task is cancelled before the first PREPARE, the transaction is aborted, and the task gets its `CancelledError`. Later,
    the commit is finished first. If it succeeds, the task gets `CancelledAfterCommit` instead.
    """

    def __init__(self, calls: Calls, vote_timeout: float, session: Any = None):
        self._pending = _awaiting.PendingCalls()
        super().__init__(calls, vote_timeout, session)

    def _make_xid(self) -> None:
        super()._make_xid()
        self._pending.register(self._hold.xid)

    @_awaiting.returns_coroutine
    def enlist_database(
        self, resource: str, session: Any, *, guard_commit: bool | None = None, isolation: str | None = None, other_engines: str = "read"
    ) -> Coroutine[Any, Any, None]:
        """Like `Transaction.enlist_database`, with asyncpg, or the async classes of psycopg 3 or SQLAlchemy.

        If the call is not awaited, nothing takes effect on the connection, and the transaction is aborted.
        """
        call = _awaiting.PendingCall("AsyncTransaction.enlist_database")
        if not self._is_commit_sent and self._decision is None:
            session = call.connection = _sessions.resolve_scope(session)
            if not self._pending.is_enlisting(session):
                call.blocked = _sessions.block_writes(session)
            self._pending.add(call)
            self._pending.register(id(session), session)

        def enlist() -> Steps[None]:
            self._require_open()
            # Other tasks run during this call, so the connection stays blocked.
            yield from self._calls.cluster(self._own)
            call.blocked.close()
            yield from self._enlist_steps(resource, session, guard_commit, isolation, other_engines)

        return call.coroutine(enlist())

    def _commit_steps(self) -> Steps[Decision]:
        if name := (yield from self._pending.close()):
            return (yield from self._rollback_steps(f"{name} was not awaited: put `await` before the call"))
        return (yield from super()._commit_steps())

    def _rollback_steps(self, reason: str) -> Steps[Decision]:
        yield from self._pending.close()
        return (yield from super()._rollback_steps(reason))

    async def commit(self) -> Decision:
        """Commits in all participants or in none. Look at the result: a refused transaction is no exception."""
        return await self._run_to_the_end(self._commit_steps())

    @_awaiting.returns_coroutine
    def rollback(self, reason: str = "") -> Coroutine[Any, Any, Decision]:
        """Aborts the transaction, unless it has committed."""
        # The block does not commit even if this call is not awaited.
        self._rollback_reason = reason or ""
        return self._run_to_the_end(self._rollback_steps(reason))

    async def __aenter__(self) -> AsyncTransaction:
        # Reading `xid` and making a call's context cannot wait for the date.
        await run_async(self._date_steps())
        self._enter_block()
        self._scope.loop = asyncio.get_running_loop()
        if task := _awaiting.current_task():
            self._pending.register(id(task), task)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        try:
            if self._decision is None and not self._is_commit_sent:
                await self._run_to_the_end(self._exit_steps(error))
        finally:
            self._leave_block()

    def _cancel_begin_steps(self) -> Steps[None]:
        yield self._run_to_the_end(super()._cancel_begin_steps())

    async def _run_to_the_end(self, work: Steps[T]) -> T:
        """A cancelled caller takes its `CancelledError` for an abort, so it gets that only if nothing has committed."""
        cancellation = self._cancellation = Cancellation()
        task = asyncio.ensure_future(run_async(work))
        await cancellation.wait_for(task)
        # The error's traceback refers to the transaction, and would keep it alive.
        cancelled, cancellation.error = cancellation.error, None
        if cancelled is None:
            return task.result()
        failure = None if task.cancelled() else task.exception()
        if self._decision:
            pass_commit_through_scopes()
            raise CancelledAfterCommit(self._hold.xid) from failure or cancelled
        if isinstance(failure, HeuristicOutcome):
            raise failure
        if self._decision is None and self._is_commit_sent:
            raise failure or Unknown(f"the commit of transaction {self._hold.xid} had no answer")
        raise cancelled


class _Joined(AsyncTransaction, JoinedTransaction):
    """A block within another transaction."""


class AsyncSaga(_saga.BaseSaga):
    """Steps that take effect at once, each in a participant, and are undone if the saga is aborted."""

    async def start(self) -> AsyncSagaHandle:
        """Like `Saga.start`."""
        return AsyncSagaHandle(self._calls, await run_async(self._start_steps()))

    async def run(self) -> SagaStatus:
        """Runs the saga to its end. The result is false after an abort. It goes on if this process dies, or if this call is cancelled."""
        return await run_async(self._run_steps())


@asynccontextmanager
async def _atomic(transaction: AsyncTransaction, key: str | None, timeout: float, independent: bool) -> AsyncIterator[AsyncTransaction]:
    if scope := scope_to_join(independent):
        joined = _Joined(transaction._calls, 0, transaction._session)
        await run_async(joined._join_steps(scope, key))
        async with joined:
            yield joined
        return
    await run_async(transaction._begin_atomic_steps(key, timeout))
    async with transaction:
        yield transaction
    # After the outcome, a further wait could only be cancelled.
    end = transaction._run_to_the_end if transaction._decision is None else run_async
    await end(transaction._require_commit_steps())


async def _retry(
    make: Callable[[], AsyncTransaction],
    work: Callable[[AsyncTransaction], Awaitable[T]],
    attempts: int,
    key: str | None,
    timeout: float,
    total_timeout: float,
    independent: bool,
) -> T:
    if scope_to_join(independent):
        async with _atomic(make(), key, timeout, independent) as joined:
            return await work(joined)
    with Retries(attempts, timeout, total_timeout) as retries:
        while True:
            limit = retries.begin(transaction := make())
            result = None
            try:
                async with _atomic(transaction, key, limit, independent=True):
                    return (result := await work(transaction))
            except CancelledAfterCommit as late:
                if late.xid == transaction._hold.xid:
                    late.result = result
                raise
            except Exception as error:
                failure = error
            await asyncio.sleep(retries.pause_after(transaction, failure))
