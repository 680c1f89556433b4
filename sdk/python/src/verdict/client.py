"""The client: it finds the leader, repeats calls, and never takes a missing reply for an answer."""

from __future__ import annotations

import inspect
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

from ._saga import _saga
from ._transaction import _transaction as steps
from ._services._pools._named import name_database
from ._transaction._joined import JoinedTransaction, require_no_request, scope_to_join
from ._transaction._request import enlist
from ._transaction._retries import Retries
from ._rpc._calls import Calls, Router, T, run
from ._rpc._channels import Channels
from ._core._context import TransactionContext
from .message import Message
from .saga_handle import SagaHandle, find
from .types import Decision, SagaStatus, Status, Tls
from .watch import Watch


class Client:
    """A client of a cluster. It can be shared by threads, and used after a fork.

    `nodes` are addresses such as 127.0.0.1:7401. Name all of them. By default they come from VERDICT_NODES, TLS from the
    variables of `Tls.from_environment`, and the bearer token from VERDICT_TOKEN. `deadline` is how long a call is repeated,
    in seconds. The variables grpc_proxy, https_proxy and http_proxy apply only with `use_proxy`.

    Without TLS, a token goes only to nodes on loopback, and participants listen only there. `insecure=True` allows others.

    Branches name their database sessions, so that the cluster can end deadlocks and free the locks of aborted transactions.
    In PostgreSQL that extends `application_name`. `name_branches=False` turns it off.
    """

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
        channels = Channels(tls, token, is_async=False, use_proxy=use_proxy, insecure=insecure)
        self._calls = Calls(channels, Router(nodes), deadline, name_branches=name_branches)

    def close(self) -> None:
        """Closes the connections."""
        self._calls.reports.send()
        self._calls.channels.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def atomic(
        self, key: str | None = None, *, timeout: float = 0, vote_timeout: float = 0, independent: bool = False
    ) -> AbstractContextManager[Transaction]:
        """A transaction for a `with` block, which ends normally only if it has committed. Otherwise it raises `Aborted`.

        After an error in the block it rolls back, and raises that error. `key` and `timeout` are those of `begin_once`.

        Within another block, or in a request of a caller's transaction, it joins that transaction and has its timeout.
        With `independent=True` it commits by itself.
        """
        return _atomic(self.transaction(vote_timeout=vote_timeout, independent=True), key, timeout, independent)

    def retrying(
        self,
        work: Callable[[Transaction], T],
        *,
        attempts: int = 10,
        key: str | None = None,
        timeout: float = 0,
        total_timeout: float = 0,
        vote_timeout: float = 0,
        independent: bool = False,
    ) -> T:
        """Calls `work(transaction)` in an `atomic` block, and returns its value once that has committed.

        After a retryable abort, such as a deadlock, or a conflict in a database, it pauses and calls `work` with a new
        transaction, up to `attempts` times in all. The last such error is raised as `atomic` raises it. Any other
        exception, also from a flush or a hook, is passed on unchanged. An attempt is not repeated if a session did more
        than read before it was enlisted.

        `timeout` applies to each attempt, and `total_timeout` to all of them together. Both are in seconds.
        If it joins a transaction, as `atomic` does, `work` runs once.
        """
        make = partial(self.transaction, vote_timeout=vote_timeout, independent=True)
        return _retry(make, work, attempts, key, timeout, total_timeout, independent)

    def transaction(self, *, vote_timeout: float = 0, independent: bool = False) -> Transaction:
        """Makes a transaction. As a context manager, it commits at the end of the block, and rolls back after an error.

        It never joins another one, so in a request of a caller's transaction it needs `independent=True`.
        """
        require_no_request(independent)
        return Transaction(self._calls, vote_timeout)

    def begin_once(self, key: str, *, timeout: float = 0, independent: bool = False) -> Transaction:
        """Begins a transaction that is the only one under this key: an order number, the key of a request.

        Raises `Existing` if another one works under the key or has committed.
        """
        transaction = self.transaction(independent=independent)
        run(transaction._begin_steps(key, timeout))
        return transaction

    def name_database(self, resource: str, database: Any) -> None:
        """From now on the database joins the current transaction at its first use. Outside of one, it works as before.

        `database` is an engine of SQLAlchemy, a pool of psycopg, or an alias of Django, such as "default". A commit or
        rollback of the library then only keeps or undoes its own part of the branch.
        """
        name_database(self._calls, resource, database)

    def open_session(self, name: str) -> Session:
        """Makes this program the only instance that may work in the session.

        What earlier instances had begun, but not asked to commit, is aborted. Their later calls raise `Refused` with FENCED.
        """
        return Session(self._calls, run(steps.open_session(self._calls, name)))

    def saga(self, key: str = "", *, time_limit: float = 0, keep_aborted: bool = False) -> Saga:
        """Makes a saga. With a key it runs once: a repeated call gets the outcome of the first one.

        The key of an aborted saga is free again once all is undone, unless `keep_aborted` is set.
        """
        return Saga(self._calls, key, time_limit, keep_aborted)

    def message(self, key: str, sender: str, *, time_limit: float = 0) -> Message:
        """Makes a message that is sent, once for its key, if a local transaction commits within the time limit.

        `sender` is the resource of a branch table in that database. The default limit is 60 seconds.
        """
        return Message(self._calls, key, sender, time_limit)

    def find_saga(self, saga: str | uuid.UUID) -> SagaHandle:
        """Finds a saga by its xid, or the latest with a key. Otherwise raises `Refused` with UNKNOWN_TRANSACTION or EXPIRED."""
        return SagaHandle(self._calls, run(find(self._calls, saga)))

    def enlist(self, resource: str, payload: bytes | str, *, context: TransactionContext | None = None) -> None:
        """In a called service: adds a branch to the caller's transaction. The participant gets the payload.

        `context` is by default that of the request that is being answered. Raises `NoTransaction` if it has none, and
        `Refused` with CLOSED if the commit has started: then do nothing.
        """
        run(enlist(self._calls, resource, payload, context))

    def get(self, xid: uuid.UUID) -> Status:
        """Looks a transaction up."""
        return run(steps.get(self._calls, xid))

    def rollback(self, xid: uuid.UUID, reason: str = "") -> Decision:
        """Aborts a transaction, unless it has committed."""
        return run(steps.rollback(self._calls, xid, reason))

    def watch(
        self, *, xid: uuid.UUID | None = None, resource: str = "", outcome: str = "", after: int | None = None
    ) -> Watch:
        """Watches transactions: each event is a `Transition`, a `Gap` or a `Mark`. It continues at another node if one is lost.

        All filters that are set must match: the transaction, a resource of its branches, and the outcome "COMMITTED" or "ABORTED"
        of decisions. `after` is the index of the log after which to start; by default it starts with new events.
        """
        return Watch(self._calls, xid, resource, outcome, after)


class Session:
    """A session of which only the latest instance can commit."""

    def __init__(self, calls: Calls, reference: Any):
        self._calls, self._reference = calls, reference

    def atomic(
        self, key: str | None = None, *, timeout: float = 0, vote_timeout: float = 0, independent: bool = False
    ) -> AbstractContextManager[Transaction]:
        """Like `Client.atomic`, in this session."""
        return _atomic(self.transaction(vote_timeout=vote_timeout, independent=True), key, timeout, independent)

    def retrying(
        self,
        work: Callable[[Transaction], T],
        *,
        attempts: int = 10,
        key: str | None = None,
        timeout: float = 0,
        total_timeout: float = 0,
        vote_timeout: float = 0,
        independent: bool = False,
    ) -> T:
        """Like `Client.retrying`, in this session."""
        make = partial(self.transaction, vote_timeout=vote_timeout, independent=True)
        return _retry(make, work, attempts, key, timeout, total_timeout, independent)

    def transaction(self, *, vote_timeout: float = 0, independent: bool = False) -> Transaction:
        """Like `Client.transaction`, in this session."""
        require_no_request(independent)
        return Transaction(self._calls, vote_timeout, self._reference)

    def begin_once(self, key: str, *, timeout: float = 0, independent: bool = False) -> Transaction:
        """Like `Client.begin_once`, in this session."""
        transaction = self.transaction(independent=independent)
        run(transaction._begin_steps(key, timeout))
        return transaction


class Transaction(steps.BaseTransaction):
    """A transaction. Add a branch for each participant, then commit.

    `commit` can be repeated after `Unknown`: it returns the outcome of the first call.
    """

    def enlist_database(
        self, resource: str, session: Any, *, guard_commit: bool | None = None, isolation: str | None = None, other_engines: str = "read"
    ) -> None:
        """Makes the open transaction of a database session a branch: all that it has done, and will do before the commit.

        `session` is a connection of psycopg 3 or 2, PyMySQL or Django, or a session or connection of SQLAlchemy. With MariaDB
        and MySQL, enlist it before its first statement. `commit` and `rollback` end its transaction. Do not end it yourself.
        The resource is the same database in the cluster's configuration; the commit refuses another one.

        `isolation` is the branch's level: "serializable", "repeatable read", "read committed" or "read uncommitted".
        COMMIT as a statement is refused. With psycopg 2 that takes a cursor, the guard, which SET TRANSACTION can't follow.
        With `guard_commit=False`, COMMIT runs, and is noticed only afterwards. True adds the guard with any driver.

        The other engines of a SQLAlchemy session may only read. With `other_engines="local"` they may write too, and commit
        after the transaction, outside of it.
        """
        run(self._enlist_steps(resource, session, guard_commit, isolation, other_engines))

    def commit(self) -> Decision:
        """Commits in all participants or in none. Look at the result: a refused transaction is no exception."""
        return run(self._commit_steps())

    def rollback(self, reason: str = "") -> Decision:
        """Aborts the transaction, unless it has committed."""
        return run(self._rollback_steps(reason))

    def __enter__(self) -> Transaction:
        self._enter_block()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        try:
            run(self._exit_steps(error))
        finally:
            self._leave_block()


class _Joined(Transaction, JoinedTransaction):
    """A block within another transaction."""


class Saga(_saga.BaseSaga):
    """Steps that take effect at once, each in a participant, and are undone if the saga is aborted."""

    def start(self) -> SagaHandle:
        """Returns as soon as the cluster has accepted the saga."""
        return SagaHandle(self._calls, run(self._start_steps()))

    def run(self) -> SagaStatus:
        """Runs the saga to its end. The result is false after an abort. It goes on if this process dies."""
        return run(self._run_steps())


@contextmanager
def _atomic(transaction: Transaction, key: str | None, timeout: float, independent: bool) -> Iterator[Transaction]:
    if scope := scope_to_join(independent):
        joined = _Joined(transaction._calls, 0, transaction._session)
        run(joined._join_steps(scope, key))
        with joined:
            yield joined
        return
    run(transaction._begin_atomic_steps(key, timeout))
    with transaction:
        yield transaction
    run(transaction._require_commit_steps())


def _call(work: Callable[[Transaction], T], transaction: Transaction) -> T:
    result = work(transaction)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the work is a coroutine, and would never run: use AsyncClient.retrying")
    return result


def _retry(
    make: Callable[[], Transaction],
    work: Callable[[Transaction], T],
    attempts: int,
    key: str | None,
    timeout: float,
    total_timeout: float,
    independent: bool,
) -> T:
    if scope_to_join(independent):
        with _atomic(make(), key, timeout, independent) as joined:
            return _call(work, joined)
    with Retries(attempts, timeout, total_timeout) as retries:
        while True:
            limit = retries.begin(transaction := make())
            try:
                with _atomic(transaction, key, limit, independent=True):
                    return _call(work, transaction)
            except Exception as error:
                failure = error
            time.sleep(retries.pause_after(transaction, failure))
