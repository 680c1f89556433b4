"""When `retrying` runs its work again."""

from __future__ import annotations

import random

from .._core._values import describe
from .._db._errors import conflict_code, is_interruption, is_lost_connection
from ..types import Aborted
from ._transaction import BaseTransaction, add_note

_FIRST_PAUSE, _MAX_PAUSE = 0.01, 1.0
_EARLIER_WORK = (
    "the work was not repeated: {} had an open transaction, unflushed objects or commit hooks before it was enlisted. "
    "That is rolled back too, and another attempt might not redo it. "
    "Commit it before `retrying`, or move it into the function, after `enlist_database`. "
    "With Django's ATOMIC_REQUESTS, mark the view with `non_atomic_requests`"
)
_CLOSED = (
    "the next attempt could not enlist a closed connection ({}). Take a new one in each attempt, "
    'with an ExitStack around `retrying`: see "Pools and sessions in retries" in the README'
)


class Retries:
    def __init__(self, attempts: int):
        if attempts < 1:
            raise ValueError(f"attempts is {attempts}: it includes the first run, so it must be at least 1")
        self._left, self._longest_pause = attempts, _FIRST_PAUSE
        self._last_error: Exception | None = None

    def allow(self, transaction: BaseTransaction, error: Exception) -> bool:
        """Counts a failed attempt. Returns whether another one follows.

        Raises the error of the attempt before, if that has left a closed connection.
        """
        adopted = ", ".join(each.message.resource for each in transaction._databases if each.has_earlier_work)
        if self._last_error is not None and is_interruption(error):
            is_undone = not (adopted or transaction._is_commit_sent or transaction._doubt())
            if is_undone and transaction._has_failed_enlist and is_lost_connection(error):
                add_note(self._last_error, _CLOSED.format(describe(error)))
                raise self._last_error
            add_note(error, f"the attempt before this one failed with: {describe(self._last_error)}")
        self._left, self._last_error = self._left - 1, error
        if self._left < 1 or not _is_retryable(transaction, error):
            return False
        if adopted:
            add_note(error, _EARLIER_WORK.format(adopted))
            return False
        for database in transaction._databases:
            database.prepare_retry()
        return True

    def next_pause(self) -> float:
        """In seconds."""
        self._longest_pause = min(2 * self._longest_pause, _MAX_PAUSE)
        return random.uniform(0, self._longest_pause)


def _is_retryable(transaction: BaseTransaction, error: Exception) -> bool:
    if isinstance(error, Aborted):
        return error.xid == transaction._hold.xid and error.decision.retryable
    # There is no decision after an unknown or a heuristic outcome.
    outcome = transaction.decision
    return outcome is not None and not outcome and outcome.retryable and bool(conflict_code(error))
