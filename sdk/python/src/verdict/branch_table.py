"""Branch tables: a service with a database of its own becomes a participant with three functions.

The state of each branch is recorded next to the service's own tables, in the same local transaction as the work. So either
both are durable or neither is. The tables are those of the Rust crate: docs/branch-tables.md describes them.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
import random
import threading
import time
import uuid
import warnings
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, Protocol

from ._participant import _listing, _rules
from ._rpc._calls import Steps, run, run_async, with_block
from ._db._locations import locate
from ._participant._engine_store import blocking, is_from_sqlalchemy, open_async_engine_store, open_engine_store, run_in_greenlet
from ._participant._mysql_store import MysqlStore
from ._participant._rules import Answer, Plan, Row, State
from ._participant._stores import PURGE_BATCH, AsyncPostgres, Postgres, RolledBackError, Sqlite
from .contract import AsyncResourceManager, Branch, Done, ReadOnly, Refusal, ResourceManager, Settled, Stamp

_log = logging.getLogger("verdict")

_MAX_RETRIES = 10
_HOUR_MS = 3_600_000


class _RollBack(Exception):
    """Ends the local transaction without a change, with this answer."""

    def __init__(self, answer: Any, *, record: bool = False):
        self.answer = answer
        self.record = record
        """Whether the answer has to be recorded in another transaction, without the service's work."""


class _NewStamp(Exception):
    """The first request of another incarnation of the cluster."""


class _Engine(Protocol):
    """An engine of SQLAlchemy, which the SDK does not depend on."""

    def dispose(self) -> Any: ...


class _SessionMaker(Protocol):
    """A `sessionmaker` or an `async_sessionmaker`."""

    kw: dict[str, Any]


class BranchTable(ResourceManager):
    """A participant with an SQLite file, or a PostgreSQL, MariaDB or MySQL database.

    `database` is a path; postgres://… or `host=… dbname=…`, which needs psycopg 3; or mysql://…, which needs PyMySQL. Missing
    tables are created, and those of an earlier release are migrated. Each function gets a
    connection of that driver in an open transaction, and the branch. It must neither begin nor end a transaction, and
    it may run again if the database has aborted the transaction.

    `database` can also be SQLAlchemy's `Engine` or `sessionmaker` for PostgreSQL, MariaDB or MySQL. Each function then gets a
    `Session`, which is flushed when the function returns.

    - `reserve` does what may fail, such as taking a seat. Raise `Refusal` for a business reason. A violated constraint refuses
      too. Return `Done` if a saga's step has taken effect.
    - `confirm` makes the reservation effective, and must not fail for a business reason.
    - `cancel` releases it, or undoes the step of a saga. `branch.result` is what the step has returned.
    """

    def __init__(
        self,
        database: str | os.PathLike[str] | _Engine | _SessionMaker,
        reserve: Callable[[Any, Branch], Done | ReadOnly | None],
        confirm: Callable[[Any, Branch], None],
        cancel: Callable[[Any, Branch], None],
    ):
        if any(inspect.iscoroutinefunction(function) for function in (reserve, confirm, cancel)):
            raise TypeError("a BranchTable can't run coroutines: use verdict.AsyncBranchTable")
        self._store: Any
        if is_from_sqlalchemy(database):
            self._store = open_engine_store(database)
            reserve, confirm, cancel = map(self._store.with_session, (reserve, confirm, cancel))
        else:
            self._store = _open_store(database)
        self._table = _Table(self._store, time.sleep, reserve, confirm, cancel)

    def close(self) -> None:
        """Closes the connections to the database. Those of an engine stay in its pool."""
        self._store.close()

    def prepare(self, branch: Branch) -> Done | ReadOnly | None:
        """See `ResourceManager`."""
        return run(self._table.answer(_rules.on_prepare, branch))

    def commit(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""
        return run(self._table.answer(_rules.on_commit, branch))

    def rollback(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""
        return run(self._table.answer(_rules.on_rollback, branch))

    def commit_one_phase(self, branch: Branch) -> Done | None:
        """See `ResourceManager`."""
        return run(self._table.commit_one_phase(branch))

    def recover(self, limit: int) -> list[tuple[uuid.UUID, int]]:
        """See `ResourceManager`."""
        return run(self._table.recover(limit))


class AsyncBranchTable(AsyncResourceManager):
    """A `BranchTable` for asyncio: its functions are coroutines.

    If `database` is SQLAlchemy's `AsyncEngine` or `async_sessionmaker` for PostgreSQL, MariaDB or MySQL, they get an
    `AsyncSession`. The first request then checks the server and creates the tables.

    If it is a URL postgres://…, they get an `AsyncConnection` of psycopg 3. The constructor then connects, and blocks meanwhile.
    """

    def __init__(
        self,
        database: str | _Engine | _SessionMaker,
        reserve: Callable[[Any, Branch], Awaitable[Done | ReadOnly | None]],
        confirm: Callable[[Any, Branch], Awaitable[None]],
        cancel: Callable[[Any, Branch], Awaitable[None]],
    ):
        self._store: Any
        self._run: Callable[[Steps[Any]], Awaitable[Any]]
        if is_from_sqlalchemy(database):
            self._store, self._run = open_async_engine_store(database), run_in_greenlet
            functions = [self._store.with_session(blocking(each)) for each in (reserve, confirm, cancel)]
            self._table = _Table(self._store, blocking(asyncio.sleep), *functions)
        else:
            self._store, self._run = _open_async_store(database), run_async
            self._table = _Table(self._store, asyncio.sleep, reserve, confirm, cancel)

    async def close(self) -> None:
        """Closes the connections to the database. Those of an engine stay in its pool."""
        await self._run(self._table.close())

    async def prepare(self, branch: Branch) -> Done | ReadOnly | None:
        """See `ResourceManager`."""
        return await self._run(self._table.answer(_rules.on_prepare, branch))

    async def commit(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""
        return await self._run(self._table.answer(_rules.on_commit, branch))

    async def rollback(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""
        return await self._run(self._table.answer(_rules.on_rollback, branch))

    async def commit_one_phase(self, branch: Branch) -> Done | None:
        """See `ResourceManager`."""
        return await self._run(self._table.commit_one_phase(branch))

    async def recover(self, limit: int) -> list[tuple[uuid.UUID, int]]:
        """See `ResourceManager`."""
        return await self._run(self._table.recover(limit))


def _open_async_store(database: object) -> AsyncPostgres:
    if not isinstance(database, str):
        raise TypeError(f"expected an AsyncEngine or a connection string of PostgreSQL, got {type(database).__name__}")
    kind, location = locate(database) if database else ("postgres", "")
    if kind == "mysql":
        raise ValueError('for MariaDB and MySQL, pass create_async_engine("mysql+asyncmy://…"), or use a BranchTable')
    # libpq has more keywords than `locate` knows.
    if kind == "sqlite" and "=" not in location:
        raise ValueError("for SQLite, use a BranchTable, which AsyncParticipants serves too")
    return AsyncPostgres(location)


def _open_store(database: object) -> Any:
    if isinstance(database, os.PathLike):
        return Sqlite(os.fspath(database))
    if not isinstance(database, str):
        raise TypeError(f"expected a path or a connection string, got {type(database).__name__}: the table connects by itself")
    if os.path.isfile(database):
        # An earlier release took a connection string for a path. The file may hold prepared branches.
        with contextlib.suppress(ValueError):
            if locate(database)[0] == "sqlite":
                return Sqlite(database)
        text = "opened an SQLite file whose name is this connection string: move the file away to use the server"
        warnings.warn(text, RuntimeWarning, stacklevel=3)
        return Sqlite(database)
    kind, location = locate(database)
    return {"postgres": Postgres, "mysql": MysqlStore, "sqlite": Sqlite}[kind](location)


class _Table:
    """What both branch tables do. It yields what it waits for: see _calls.py."""

    def __init__(self, store: Any, sleep: Callable[[float], Any], reserve: Any, confirm: Any, cancel: Any):
        self._store, self._sleep, self._reserve = store, sleep, reserve
        self._functions = {"confirm": confirm, "cancel": cancel}
        self._lock = threading.Lock()
        self.seen = Stamp(b"", 0, 0, 0)
        """The latest stamp."""
        self._purge_at = 0

    def close(self) -> Steps[None]:
        yield self._store.close()

    def recover(self, limit: int) -> Steps[list[tuple[uuid.UUID, int]]]:
        return [(uuid.UUID(bytes=bytes(xid)), number) for xid, number in (yield self._store.in_doubt(limit))]

    def commit_one_phase(self, branch: Branch) -> Steps[Done | None]:
        if _listing.is_listing(branch):
            return self.list_records(branch, self.read_records)
        return self.answer(_rules.on_one_phase, branch)

    def list_records(self, branch: Branch, read: Callable[[_listing.Key, int], Steps[list[_listing.Record]]]) -> Steps[Done]:
        # The fence stores the stamp, so the cluster from before the restore adds no record afterwards.
        with contextlib.suppress(Refusal):
            yield from self.answer(_rules.on_one_phase, branch)
        records = yield from read(*_listing.read_request(branch.payload))
        # Read last, the horizon covers each record that was deleted meanwhile.
        return Done(_listing.write_page((yield self._store.horizon()), records))

    def read_records(self, after: _listing.Key, limit: int) -> Steps[list[_listing.Record]]:
        return [(bytes(xid), number, state) for xid, number, state in (yield self._store.records(*after, limit))]

    def record_once(self, branch: Branch, new: Row | None, *, unless_expired: bool = False) -> Steps[Row | None]:
        """Writes `new` if the branch has no record. Returns the record that it has afterwards.

        With `unless_expired`, a branch behind the horizon has none: its records may be partly deleted.
        """

        def rule(row: Row | None, expired: bool, _: Branch) -> Plan:
            if expired and unless_expired:
                return Plan()
            return Plan(row) if row else Plan(new, new)

        return self.answer(rule, branch)

    def answer(self, rule: Callable[[Row | None, bool, Branch], Plan], branch: Branch) -> Steps[Any]:
        """Runs a call in a transaction, and again after a conflict. Nothing is answered before the commit."""
        vote_by = time.monotonic() + branch.vote_timeout if branch.vote_timeout else float("inf")
        can_refuse = rule in (_rules.on_prepare, _rules.on_one_phase) and not branch.retriable
        known: ReadOnly | Refusal | None = None
        retries = 0
        while True:
            try:
                answer = yield from self._attempt(rule, branch, known, vote_by)
                break
            except _RollBack as end:
                answer = end.answer
                if not end.record:
                    break
                known = end.answer
            except _NewStamp:
                yield from with_block(self._store.transaction(), lambda db: self._save_stamp(db, branch.stamp))
            except RolledBackError:
                yield from with_block(self._store.transaction(), lambda db: self._block(db, branch))
                raise
            except Refusal as refusal:
                if not can_refuse:
                    raise RuntimeError(f"it can't be refused any more, and is repeated: {refusal}") from refusal
                known = refusal
            except Exception as error:
                is_conflict = self._store.is_conflict(error)
                if is_conflict and retries < _MAX_RETRIES and time.monotonic() < vote_by:
                    retries += 1
                    yield self._sleep(min(0.002 * 2**retries, 0.1) * random.uniform(0.5, 1))
                    continue
                reason = self._store.refusal(error)
                # In a saga only a business reason refuses: after a timeout the step is repeated.
                if reason is None or known or not can_refuse or (branch.is_step and reason.retryable):
                    raise
                known = reason
        yield from self._purge()
        if isinstance(answer, Refusal):
            raise answer
        return answer

    def _attempt(self, rule: Any, branch: Branch, known: ReadOnly | Refusal | None, vote_by: float) -> Steps[Answer]:
        """`known` is the answer of the service's function, if its work was rolled back before."""

        def attempt(db: Any) -> Steps[Answer]:
            durable, row = yield self._store.lock(db, branch)
            horizon = self._admit(durable, branch.stamp, is_prepare=rule is _rules.on_prepare)
            born = int.from_bytes(branch.xid.bytes[:6], "big")
            _rules.require_owner(row, branch)
            plan = rule(row, born < horizon, branch)
            if plan.run == "reserve":
                if time.monotonic() > vote_by:
                    raise TimeoutError("the database was busy until the vote timeout had passed")
                plan = yield from self._work(db, branch, known, one_phase=rule is _rules.on_one_phase)
            if plan.row is None:
                raise _RollBack(plan.answer)
            if plan.run:
                # An outcome that the participant had to ask for comes without the payload.
                recorded = replace(branch, payload=row.payload) if row else branch
                if result := (row or plan.row).result:
                    recorded = replace(recorded, results={**branch.results, branch.number: result})
                with self._store.guard():
                    _rules.raise_if_error((yield self._functions[plan.run](db, recorded)))
            # The outcome may come again, and must not meet a record that was just deleted.
            yield self._store.save(db, branch, plan.row, horizon + _HOUR_MS if born < horizon else born)
            return plan.answer

        return with_block(self._store.transaction(), attempt)

    def _work(self, db: Any, branch: Branch, known: ReadOnly | Refusal | None, *, one_phase: bool) -> Steps[Plan]:
        if isinstance(known, Refusal):
            return Plan(known, Row(State.REFUSED, refusal=known))
        if known is not None:
            return Plan(known, Row(State.READ_ONLY))
        with self._store.guard():
            answer = yield self._reserve(db, branch)
        answer = _rules.read_answer(answer, branch)
        if isinstance(answer, ReadOnly) and not one_phase:
            raise _RollBack(answer, record=True)
        return _rules.after_reserve(answer, branch, one_phase=one_phase)

    def _admit(self, durable: Stamp, stamp: Stamp, *, is_prepare: bool) -> int:
        """Refuses to answer outdated senders. Returns the latest horizon."""
        if durable.cluster and durable.cluster != stamp.cluster:
            raise RuntimeError("the request is from another cluster than the one that this participant belongs to")
        if stamp.incarnation < durable.incarnation:
            raise RuntimeError("the request is from the time before the cluster was restored")
        if not durable.cluster or stamp.incarnation > durable.incarnation:
            raise _NewStamp
        with self._lock:
            seen = self.seen
            is_newer = stamp.incarnation > seen.incarnation
            if is_prepare and not is_newer and stamp.term < seen.term:
                raise RuntimeError("the request is from an earlier leader")
            # Any node may send an outcome, so only a prepare raises the term.
            term = max(stamp.term if is_prepare else 0, 0 if is_newer else seen.term)
            horizon = max(durable.horizon_ms, seen.horizon_ms, stamp.horizon_ms)
            self.seen = Stamp(stamp.cluster, stamp.incarnation, term, horizon)
            return horizon

    def _block(self, db: Any, branch: Branch) -> Steps[None]:
        """The lock marks the row, and the commit keeps that mark."""
        yield self._store.lock(db, branch)

    def _save_stamp(self, db: Any, stamp: Stamp) -> Steps[None]:
        durable = yield self._store.lock_stamp(db)
        # Another process may have saved it, or a newer one.
        if not durable.cluster or (durable.cluster == stamp.cluster and durable.incarnation < stamp.incarnation):
            yield self._store.save_stamp(db, stamp)

    def _purge(self) -> Steps[None]:
        """Deletes records that the cluster will not ask for any more, at most once a second."""
        with self._lock:
            horizon = self.seen.horizon_ms
            if horizon < self._purge_at:
                return
            self._purge_at = horizon + 1000
        try:
            if (yield self._store.purge(horizon)) >= PURGE_BATCH:
                self._purge_at = horizon
        except Exception as error:
            _log.warning("could not delete records of ended branches, will retry: %s", error)
