"""A connection as the application passes it. _sqlalchemy.py and _django.py have those of the frameworks.

Statements go to the driver. A framework has state of its own, such as unflushed objects and commit hooks, which has to
follow the transaction. A branch calls these methods in the order in which they stand here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .._db._drivers import Driver
from .._db._patches import EndHandler, Patches
from .._rpc._calls import Steps
from ..contract import Refusal

HANDLER_ENDED = "a handler ended the transaction with DDL, COMMIT or ROLLBACK: see docs/outbox.md#blocked-messages"


class DatabaseSession:
    """A connection without a framework."""

    stops_commit = False
    """Whether the library's `commit` is stopped while the connection is enlisted."""
    failed_work = ""
    """Explains the last error, if it may come from work outside of the branch."""
    may_write_elsewhere = False
    """Whether the application accepts that the framework commits writes to other databases locally."""

    def __init__(self, driver: Driver):
        self.driver = driver
        self._patches = Patches()

    def in_savepoint(self, work: Callable[[Any], Steps[None]]) -> Steps[None]:
        """Undoes the work if it raises `Refusal`."""
        yield from self.driver.execute("SAVEPOINT verdict_inbox")
        try:
            yield from work(None)
        except Refusal:
            yield from self.driver.execute("ROLLBACK TO SAVEPOINT verdict_inbox")
            raise
        yield from self.driver.execute("RELEASE SAVEPOINT verdict_inbox")

    def undo_failed_work(self) -> Steps[None]:
        """After any other error of `in_savepoint`. Raises if the work has ended the transaction."""
        if not self.has_framework():
            yield from self.driver.execute("ROLLBACK TO SAVEPOINT verdict_inbox")

    def run_deferred_commit(self) -> Steps[None]:
        """Commits if work in a savepoint has asked for it."""
        yield from ()

    def held_work(self) -> str:
        """What the framework holds that a rollback would drop, such as "had commit hooks". Otherwise empty."""
        return ""

    def isolation(self) -> str:
        """A level that the framework has set, and may forget after a rollback. Otherwise empty."""
        return ""

    def has_transaction(self) -> bool:
        """Whether a branch that begins now may take over statements. It takes no round trip."""
        # XA START refuses an open transaction.
        return self.driver.dialect == "postgres" and not self.driver.is_idle()

    def join(self, branch: EndHandler) -> None:
        """A branch begins."""
        self.stops_commit = self.driver.intercept_end(branch, self._patches)

    def cancel_join(self) -> None:
        """Undoes `join`. A transaction of the application stays as it is."""
        self._patches.close()

    def has_connection(self) -> bool:
        """False if the connection was closed or returned to a pool."""
        return not self.driver.is_released()

    def has_framework(self) -> bool:
        return type(self) is not DatabaseSession

    def run_hooks_before_flush(self) -> Steps[None]:
        """The first thing that the framework's own commit does."""
        yield from ()

    def flush(self) -> Steps[None]:
        """Sends the changes that the framework holds back. Raises if the framework will not commit."""
        yield from ()

    def needs_flush(self) -> bool:
        return False

    def run_hooks_after_flush(self) -> Steps[None]:
        """The last thing that the framework does before it sends COMMIT."""
        yield from ()

    def has_commit_hooks(self) -> bool:
        """Whether the framework would run code of the application after its commit."""
        return False

    def check_local_work(self) -> Steps[None]:
        """Raises if work that the framework commits outside of the branch is known to fail."""
        yield from ()

    def discard(self) -> Steps[None]:
        """Closes a connection that must not be used again."""
        yield from self.driver.close()

    def plan_undo(self) -> Callable[[], None] | None:
        """The connection leaves before the outcome. After an abort, the result restores what the framework holds."""
        return None

    def leave(self, committed: bool | None) -> Steps[None]:
        """The connection is no longer in the branch. None: the outcome is unknown."""
        self.cancel_join()
        yield from ()

    def prepare_retry(self, patches: Patches) -> None:
        """The branch had no earlier work and is rolled back. The patches last until the last attempt has ended."""

    def run_commit_hooks(self) -> Steps[None]:
        """The transaction has committed, and all its sessions have left it. A repeated commit calls it again."""
        yield from ()
