"""Branches that the application works on in its own database session. _postgres.py and _xa.py have their statements.

    open ── hooks, flushes ── end of the work ── check of the database ── vote ── outcome ── detached

All branches of a transaction pass each step before any takes the next. None ends before the outcome, unless it refuses.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import uuid
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from .._rpc import _api
from .._rpc._calls import Calls, Steps
from ._anyio import shield_from_anyio
from ._cancellation import Cancellation
from ._database_check import find_mismatch
from ._earlier_work import Setup
from .._db._drivers import error_code
from .._db._errors import is_lost_connection
from .._db._parallel import together
from .._db._patches import MUST_NOT_END, Patches
from .._adapters._session import DatabaseSession
from .._core._values import describe
from ..contract import Refusal

T = TypeVar("T")
_log = logging.getLogger("verdict")

MAY_BE_COMMITTED = "the application ended the transaction itself: its work may be committed"
UNCHECKED = "its session cannot tell: its work is rolled back, unless the application ran COMMIT or ROLLBACK as a statement"
NO_COMMIT_HOOKS = (
    "a hook would run after a commit that is not the outcome of the transaction: write an event to the outbox instead"
)
_ROLLED_BACK = "the application ended the transaction itself, or lost its connection: its work is rolled back"
_KEEP_OPEN = "Put a connection's `with` block, or an ExitStack for it, around `atomic` or `retrying`"
# The limit of SQLAlchemy's own commit.
_MAX_FLUSHES = 100
_REFUSED = _api.value("Vote", "REFUSED")
_SETTLED = _api.value("Vote", "PREPARED"), _api.value("Settlement", "DONE")

# By the id of the connection.
_enlisted: weakref.WeakValueDictionary[int, DatabaseBranch] = weakref.WeakValueDictionary()


def branch_on(connection: object) -> DatabaseBranch | None:
    """The branch that a driver's connection is in."""
    return _enlisted.get(id(connection))


def name_of(cluster: bytes, xid: uuid.UUID, number: int) -> str:
    """The name of a prepared transaction. The cluster finds the branch by it."""
    return f"verdict:{cluster.hex()}:{xid}:{number}"


def evidence(transaction: bytes, system: bytes, timeline: bytes, position: bytes = b"") -> bytes:
    """The payload of a prepared branch, from the decimal numbers that PostgreSQL returns."""
    return b"%s@%s/%s" % (transaction, system, timeline) + (position and b"+" + position)


class DatabaseBranch(ABC):
    """A branch in a session of the application. A subclass has the statements of its database."""

    holds_connection = False
    """Whether the connection can do nothing else while the branch is prepared."""
    is_forgotten = False
    """Whether its connection is given back once it is prepared, and the cluster settles it."""

    def __init__(self, number: int, resource: str, session: DatabaseSession, calls: Calls):
        self.message = _api.message("Branch")(number=number, resource=resource)
        self.may_be_committed = False
        """Whether the application has ended the transaction in a way that could not be stopped."""
        self.damage = ""
        """What its rollback has not undone. The outcome is heuristic then."""
        self.earlier_work = session.held_work()
        """What the session did before it was enlisted, if a rollback undoes that too and no retry may follow."""
        self.setup = Setup()
        self.inspects_transaction = False
        """Whether `enlist` looks at the open transaction. It then sets `earlier_work`, and `setup` for later attempts."""
        self.may_check_late = False
        """Whether no later branch has deferred triggers, so that its own may run while the others prepare."""
        self.prepares_in_turn = False
        """Whether its PREPARE may run deferred triggers, for which later branches have to wait."""
        self.error: Exception | None = None
        """What made the branch refuse."""
        self.is_own_error = False
        """Whether `error` comes from the application's flush, hook or signal, and not from a statement of the branch."""
        self.is_lost = False
        """Whether its connection was gone when it refused."""
        self.is_missing = self.may_be_missing = False
        """What is known of a prepared branch that its session could not end."""
        self.settlement = ""
        """How it has ended, if that was found out."""
        self._session, self._driver, self._calls = session, session.driver, calls
        self._name = self._rollback_reason = ""
        self._location = "", ""
        """The connection's database and server."""
        self._login = ""
        """In PostgreSQL: the role that prepares."""
        self._is_open = self._is_prepared = self._is_doomed = self._is_closed = self._is_detached = False

    @abstractmethod
    def _begin(self, cluster: bytes, xid: uuid.UUID) -> Steps[None]: ...

    @abstractmethod
    def _start(self) -> Steps[None]:
        """The part of `_begin` that opens the transaction."""

    def _end_work(self) -> Steps[None]:
        """Afterwards `_location` is known."""
        yield from ()

    @abstractmethod
    def _prepare(self) -> Steps[bool]:
        """Returns False if the branch has only read, and stays open. Sets `may_be_prepared` before it prepares."""

    @abstractmethod
    def _roll_back(self) -> Steps[None]: ...

    @abstractmethod
    def _end_unprepared(self, verb: str) -> Steps[None]:
        """Ends the branch that has only read with COMMIT or ROLLBACK."""

    @abstractmethod
    def _finish(self, verb: str) -> Steps[None]:
        """Ends the prepared branch with COMMIT or ROLLBACK."""

    @abstractmethod
    def _record_release(self) -> None:
        """The application has closed the connection or returned it, so the branch can't ask what it did before."""

    @abstractmethod
    def _is_retryable(self, error: Exception) -> bool:
        """By the database's code."""

    @abstractmethod
    def _means_missing(self, error: Exception) -> bool:
        """Whether an error of `_finish` shows that somebody else has ended the branch."""

    @abstractmethod
    def _was_committed(self) -> Steps[bool]:
        """Reads the evidence of a missing branch."""

    @property
    def is_unchecked(self) -> bool:
        """After a refusal: whether the session could not show that no statement had ended the transaction."""
        return False

    @property
    def failed_work(self) -> str:
        return self._session.failed_work

    def uses(self, session: DatabaseSession) -> bool:
        return self._driver.identity() is session.driver.identity()

    def _has_connection(self) -> bool:
        return not self._is_closed and not self._is_detached and self._session.has_connection()

    def _has_voted(self, vote: str) -> bool:
        return bool(self.message.vote == _api.value("Vote", vote))

    def enlist(self, cluster: bytes, transaction: Any) -> Steps[None]:
        """All that the session's open transaction has done and will do belongs to the branch."""
        self._transaction = weakref.ref(transaction)
        try:
            _enlisted[key := id(self._driver.identity())] = self
            self._session._patches.callback(_enlisted.pop, key, None)
            self._driver.enter_branch(self._session._patches)
            self._session.join(self)
            yield from self._begin(cluster, transaction._hold.xid)
        except BaseException as error:
            self._session.cancel_join()
            # asyncmy has closed the connection. Unless the framework learns that, its rollback hides the cancellation.
            if isinstance(error, asyncio.CancelledError) and self._driver.is_released():
                with shield_from_anyio():
                    yield from self._close()
            raise

    # The four methods of `EndHandler`.

    def is_enlisted(self) -> bool:
        return self._transaction() is not None

    def refuse_commit(self) -> Exception:
        self._is_doomed = True
        return RuntimeError(
            f"an enlisted session can't commit by itself, so its work is rolled back: {MUST_NOT_END}. {_KEEP_OPEN}"
        )

    def roll_back_early(self) -> Steps[None]:
        if self.message.vote:
            return
        self._is_doomed = True
        if self._has_connection():
            try:
                yield from self._driver.wait_until_free()
                yield from self._roll_back()
                yield from self._driver.reset()
            except Exception:
                # The library's own rollback would fail too, and hide the error that the application is handling.
                if self._session.has_framework():
                    yield from self._close()

    def restart(self) -> Steps[None]:
        if not self.message.vote:
            yield from self._start()

    def attempt(self, step: Callable[[DatabaseBranch], Steps[None]]) -> Steps[None]:
        """Takes a step towards the vote. After an error the branch has refused."""
        try:
            if self._is_doomed or not self._has_connection():
                raise Refusal(f"{_ROLLED_BACK}. {_KEEP_OPEN}", "25000")
            yield from self._driver.wait_until_free()
            yield from step(self)
        except Refusal as refusal:
            yield from self.refuse(refusal)
        except Exception as error:
            self.error = error
            # SQLAlchemy wraps the driver's error.
            cause = getattr(error, "orig", None) or error
            self.is_own_error = step in (*_HOOKS, _flush) or not error_code(cause)
            text = f"{self.failed_work}: {describe(cause)}" if self.failed_work else describe(cause)
            yield from self.refuse(Refusal(text, error_code(cause), retryable=self._is_retryable(cause)))
            self.message.reason.retryable |= self.is_lost and is_lost_connection(error) and not self.may_be_committed

    def check_database(self) -> Steps[None]:
        try:
            yield from self._require_database()
        except Refusal as refusal:
            yield from self.refuse(refusal)

    def _require_database(self) -> Steps[None]:
        if mismatch := (yield from find_mismatch(self._calls, self.message.resource, *self._location, self._login)):
            raise Refusal(mismatch)

    def vote(self) -> Steps[None]:
        self._is_prepared = yield from self._prepare()
        self.message.may_be_prepared = False
        self.message.vote = _api.value("Vote", "PREPARED" if self._is_prepared else "READ_ONLY")
        self.message.forgotten = self.is_forgotten and self._is_prepared

    def refuse(self, refusal: Refusal) -> Steps[None]:
        self.message.vote = _api.value("Vote", "REFUSED")
        if self._has_connection():
            try:
                yield from self._driver.wait_until_free()
                yield from self._roll_back()
                # Only an error that the database has sent in a working session shows that nothing is prepared.
                if refusal.code:
                    self.message.may_be_prepared = False
            except Exception:
                yield from self._close()
        else:
            self._record_release()
        self.is_lost = not self._has_connection()
        if self.may_be_committed:
            refusal = Refusal(MAY_BE_COMMITTED, "25000")
        reason = self.message.reason
        reason.code, reason.text = "REFUSED", describe(f"{self.message.resource}: {refusal.text}")
        reason.source_code, reason.retryable = refusal.code, refusal.retryable

    def _close(self) -> Steps[None]:
        """The database then rolls back a branch that is not prepared."""
        self._is_closed = True
        with contextlib.suppress(Exception):
            yield from self._session.discard()

    def drop_connection(self) -> Steps[None]:
        """Keeps the connection of an ended branch from being used again."""
        if self._has_connection():
            yield from self._close()

    def abandon(self, reason: str = "") -> Steps[None]:
        """Rolls back work that has not voted."""
        if not self.message.vote:
            self._rollback_reason = reason
            yield from self.refuse(Refusal("the application rolled it back", retryable=True))

    def notice_settlement(self, branches: Iterable[Any]) -> None:
        """Takes the branches in the reply to Commit. Behind a full pooler, the cluster has settled this one already."""
        if any(each.number == self.message.number and (each.vote, each.settlement) == _SETTLED for each in branches):
            self._is_prepared &= self.holds_connection

    def settle(self, committed: bool, *, is_presumed: bool = False) -> Steps[bool]:
        """Ends the branch as decided. Returns whether it was prepared, and the cluster need not settle it."""
        if not self._has_connection():
            self.may_be_missing = self._is_prepared
            return False
        verb = "COMMIT" if committed else "ROLLBACK"
        if self._is_prepared:
            try:
                yield from self._finish(verb)
                self._is_prepared = False
            except Exception as error:
                # The cluster rolls back the branches of a silent application, and ends a session that holds one.
                is_expected = is_presumed and (self.holds_connection or self._means_missing(error))
                level = logging.DEBUG if is_expected else logging.WARNING
                _log.log(level, "could not %s branch %s, which is left to the cluster: %s", verb, self._name, error)
                yield from self._record_failed_end(error, committed)
            return not self._is_prepared
        if self._is_open and self._has_voted("READ_ONLY"):
            try:
                yield from self._end_unprepared(verb)
            except Exception as error:
                _log.warning("could not %s branch %s, which has only read: %s", verb, self._name, error)
                yield from self._close()
        return False

    def _record_failed_end(self, error: Exception, committed: bool) -> Steps[None]:
        self.is_missing = self._means_missing(error)
        # After a lost session, the branch may have been ended by hand.
        self.may_be_missing = True
        # The cluster has no record of a branch whose vote came after the abort.
        with contextlib.suppress(Exception):
            if self.is_missing and not committed and (yield from self._was_committed()):
                self.settlement = "HEURISTIC_COMMIT"
        if self.holds_connection:
            yield from self._close()

    def detach(self, committed: bool | None) -> Steps[None]:
        """Gives the session back, without a transaction. The cluster settles a branch that is still prepared.

        `committed` is None if the outcome is unknown.
        """
        if self._is_detached:
            return
        yield from self.abandon()
        if not self._is_prepared:
            yield from self.settle(False)
        if self._has_connection():
            try:
                yield from self._close() if self._is_prepared and self.holds_connection else self._driver.reset()
            except Exception:
                yield from self._close()
        self._is_detached = True
        try:
            yield from self._session.leave(False if self._has_voted("REFUSED") else committed)
        except Exception as error:
            _log.warning("could not end the session of branch %s: %s", self._name, error)

    def prepare_retry(self, patches: Patches) -> Setup:
        """Returns how the branch begins in the next attempt."""
        self._session.prepare_retry(patches)
        return self.setup._replace(isolation=self.setup.isolation or self._session.isolation())

    def run_commit_hooks(self) -> Steps[None]:
        if not self._has_voted("REFUSED"):
            yield from self._session.run_commit_hooks()


def _run_hooks_before_flush(branch: DatabaseBranch) -> Steps[None]:
    return branch._session.run_hooks_before_flush()


def _flush(branch: DatabaseBranch) -> Steps[None]:
    return branch._session.flush()


def _run_hooks_after_flush(branch: DatabaseBranch) -> Steps[None]:
    return branch._session.run_hooks_after_flush()


def _end_work(branch: DatabaseBranch) -> Steps[None]:
    if branch._session.needs_flush():
        raise Refusal(f"the session still has changes after {_MAX_FLUSHES} flushes: does a hook always add more?")
    if branch.is_forgotten and branch._session.has_commit_hooks():
        raise Refusal(NO_COMMIT_HOOKS)
    yield from branch._session.check_local_work()
    yield from branch._end_work()


_HOOKS = (_run_hooks_before_flush, _run_hooks_after_flush)


def in_parallel(branches: list[DatabaseBranch], step: Callable[[DatabaseBranch], Steps[T]]) -> Steps[dict[int, T]]:
    """Returns the results by the branches' numbers. Drivers that block the others send last."""
    if not branches:
        return {}
    ordered = sorted(branches, key=lambda branch: not branch._driver.skips_cursor())
    results = yield from together([step(branch) for branch in ordered], is_async=ordered[0]._driver.is_async)
    return {branch.message.number: result for branch, result in zip(ordered, results, strict=True)}


def collect_votes(branches: list[DatabaseBranch], cancellation: Cancellation) -> Steps[None]:
    """After a refusal no further step begins. Raises if the cluster does not answer the check of a database."""

    def refused() -> DatabaseBranch | None:
        for branch in branches:
            if branch.message.vote == _REFUSED:
                return branch
        return None

    def attempt(branch: DatabaseBranch, step: Callable[[DatabaseBranch], Steps[None]]) -> Steps[None]:
        if not branch.message.vote and not refused():
            yield from branch.attempt(step)

    with_hooks = [branch for branch in branches if branch._session.has_framework()]
    with cancellation.interruptible():
        for hooks in _HOOKS if with_hooks else ():
            for branch in branches:
                yield from attempt(branch, hooks)
            # The hook of one session may add objects to another.
            for _ in range(_MAX_FLUSHES):
                for branch in with_hooks:
                    yield from attempt(branch, _flush)
                if not any(branch._session.needs_flush() for branch in with_hooks if not branch.message.vote):
                    break
    if in_postgres := [branch for branch in branches if branch._driver.dialect == "postgres"]:
        in_postgres[-1].may_check_late = True
    for branch in branches:
        yield from attempt(branch, _end_work)
    for branch in branches:
        if not branch.message.vote and not refused():
            yield from branch.check_database()
    cancellation.check()
    # Deferred triggers may lock rows. In another order, two transactions could wait for each other in two databases.
    for branch in branches:
        if branch.prepares_in_turn:
            yield from in_parallel([branch], lambda each: attempt(each, DatabaseBranch.vote))
    yield from in_parallel(branches, lambda branch: attempt(branch, DatabaseBranch.vote))
    if first := refused():
        for branch in branches:
            if not branch.message.vote:
                yield from branch.abandon()
                # The cluster may report the reason of either.
                branch.message.reason.CopyFrom(first.message.reason)
