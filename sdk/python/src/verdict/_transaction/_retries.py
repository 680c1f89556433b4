"""When `retrying` runs its work again."""

from __future__ import annotations

import math
import random
import sys
import time

from .._core._values import describe
from .._db._errors import hidden_error, is_interruption, is_late_isolation, is_lost_connection
from .._db._patches import Patches
from .._rpc._calls import millis
from ..types import Aborted
from ._earlier_work import Setup
from ._transaction import BaseTransaction, add_note

_FIRST_PAUSE, _MAX_PAUSE = 0.01, 1.0
# A shorter one would be sent as 0, which means none.
_MIN_TIMEOUT = 0.001
_NOT_REPEATED = "the work was not repeated: {}"
_NO_TIME = "its `total_timeout` leaves no time for another attempt"
_EARLIER_WORK = (
    "{} before it was enlisted. That is rolled back too, and another attempt might not redo it. "
    "Commit it before `retrying`, or move it into the function, after `enlist_database`. "
    "With Django's ATOMIC_REQUESTS, mark the view with `non_atomic_requests`"
)
_EARLIER_CHANGES = (
    "a session of {} had unflushed changes from before `retrying`. They are undone too, and another attempt might not "
    "redo them. Commit them before `retrying`, or make them in the function"
)
_CLOSED = (
    "the next attempt could not enlist a closed connection ({}). Take a new one in each attempt, "
    "with an ExitStack around `retrying`. Django reconnects only outside of `atomic()`. "
    'See "Pools and sessions in retries" in the README'
)


class Retries:
    """The attempts of one call of `retrying`."""

    def __init__(self, attempts: int, timeout: float, total_timeout: float):
        if attempts < 1:
            raise ValueError(f"attempts is {attempts}: it includes the first run, so it must be at least 1")
        if millis(total_timeout) < 0:
            raise ValueError(f"total_timeout is {total_timeout}: give seconds, or 0 for no limit")
        self._timeout, self._deadline = timeout, time.monotonic() + (total_timeout or math.inf)
        self._left, self._longest_pause = attempts, _FIRST_PAUSE
        self._last_error: Exception | None = None
        self._outer_error = sys.exc_info()[1]
        self._setups: dict[tuple[int, str], Setup] = {}
        self._patches = Patches()

    def __enter__(self) -> Retries:
        return self

    def __exit__(self, *_: object) -> None:
        self._patches.close()

    def begin(self, transaction: BaseTransaction) -> float:
        """Returns the timeout of the next attempt. Raises the last error if the pause has taken all the time."""
        transaction._setups = self._setups
        left = self._deadline - time.monotonic()
        if left <= 0 and self._last_error is not None:
            add_note(self._last_error, _NOT_REPEATED.format(_NO_TIME))
            raise self._last_error
        return self._timeout if left == math.inf else max(min(self._timeout or left, left), _MIN_TIMEOUT)

    def pause_after(self, transaction: BaseTransaction, error: Exception) -> float:
        """Returns the seconds until the next attempt. If none follows, raises the error for the caller.

        Call it outside of an `except` block, which would become the context of that error.
        """
        if (own := _own_error(transaction, error)) is not None:
            if doubt := transaction._doubt():
                add_note(own, doubt)
            raise own
        self._check_connections(transaction, error)
        self._left, self._last_error = self._left - 1, error
        if not _is_retryable(transaction, error):
            raise error
        if obstacle := self._obstacle(transaction, error):
            add_note(error, _NOT_REPEATED.format(obstacle))
            raise error
        for database in transaction._databases:
            self._setups[database.message.number, database.message.resource] = database.prepare_retry(self._patches)
        self._longest_pause = min(2 * self._longest_pause, _MAX_PAUSE)
        return min(random.uniform(0, self._longest_pause), max(self._deadline - time.monotonic(), 0))

    def _check_connections(self, transaction: BaseTransaction, error: Exception) -> None:
        """Raises the error of the attempt before, if that has left a closed connection."""
        if self._last_error is None or not is_interruption(error):
            return
        is_undone = not (_adopted(transaction) or transaction._is_commit_sent or transaction._doubt())
        if is_undone and transaction._has_failed_enlist and is_lost_connection(error):
            add_note(self._last_error, _CLOSED.format(describe(error)))
            raise self._last_error
        add_note(error, f"the attempt before this one failed with: {describe(self._last_error)}")

    def _obstacle(self, transaction: BaseTransaction, error: Exception) -> str:
        """Why no attempt may follow a retryable error. Empty if one may."""
        if transaction.decision is None:
            return "the cluster has not confirmed the abort"
        cause = error.__cause__ if isinstance(error, Aborted) else error
        if cause is not None and (hidden := hidden_error(cause, self._outer_error)) is not None:
            return f"the connection was lost during {type(hidden).__name__}: {describe(hidden)}"
        if adopted := _adopted(transaction):
            return _EARLIER_WORK.format(adopted)
        if resource := transaction._scope.earlier_work:
            return _EARLIER_CHANGES.format(resource)
        return "it has used all its `attempts`" if self._left < 1 else ""


def _own_error(transaction: BaseTransaction, error: Exception) -> Exception | None:
    """The exception of a flush, a hook or a signal, which `atomic` has turned into an abort."""
    if not isinstance(error, Aborted) or error.xid != transaction._hold.xid:
        return None
    for own in [each.error for each in transaction._databases if each.error is not None and each.is_own_error]:
        if not transaction._is_transient(own) and not (transaction._was_aborted_before and is_interruption(own)):
            return own
    return None


def _adopted(transaction: BaseTransaction) -> str:
    return " and ".join(
        f"{each.message.resource} {each.earlier_work}" for each in transaction._databases if each.earlier_work
    )


def _is_retryable(transaction: BaseTransaction, error: Exception) -> bool:
    if isinstance(error, Aborted):
        return error.xid == transaction._hold.xid and error.decision.retryable
    if is_late_isolation(error) and not transaction._is_commit_sent and not transaction._doubt():
        # The inspection has taken a snapshot. The next attempt has none.
        return any(each.inspects_transaction for each in transaction._databases)
    outcome = transaction.decision
    # There is no decision if the cluster has not answered, or after a heuristic outcome.
    may_be_retryable = not transaction._is_commit_sent if outcome is None else not outcome and outcome.retryable
    return may_be_retryable and transaction._is_transient(error)
