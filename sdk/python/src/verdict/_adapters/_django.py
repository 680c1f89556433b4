"""The connections of Django."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

from .._core._proxies import unwrap
from .._db._patches import EndHandler, Patches
from .._rpc._calls import Steps, with_block
from ._internals import Internals, missing
from ._libraries import driver_for
from ._session import DatabaseSession

_STATE = ("savepoint_ids", "run_on_commit", "commit_on_exit", "closed_in_transaction")
_INTERNALS = Internals("django", "6.1", lambda each: missing(each, *_STATE, validate_no_broken_transaction=0))


class DjangoSession(DatabaseSession):
    """A branch is an `atomic` block, so that the application's own blocks become savepoints and its hooks wait."""

    def __init__(self, connection: Any):
        _INTERNALS.require(connection)
        # Django connects, and checks the connection's health, when it makes a cursor.
        connection.cursor().close()
        super().__init__(driver_for(connection.connection))
        self._connection = connection
        self._block: Any = None
        self._has_outer_block = False
        self._hooks: list[Any] = []

    def _atomic(self) -> Any:
        return import_module("django.db.transaction").atomic(self._connection.alias)

    def flush(self) -> Steps[None]:
        self._connection.validate_no_broken_transaction()
        yield from ()

    def in_savepoint(self, work: Callable[[Any], Steps[None]]) -> Steps[None]:
        return with_block(self._atomic(), work)

    def held_work(self) -> str:
        if self._connection.needs_rollback:
            return "had a failed `atomic()` block"
        return "had `on_commit` hooks" if self._connection.run_on_commit else ""

    def join(self, branch: EndHandler) -> None:
        if any(self._connection.savepoint_ids):
            raise ValueError(
                "enlist the connection outside of nested `atomic()` blocks: a branch is a whole transaction. "
                "In tests, use TransactionTestCase"
            )
        if self._connection.get_autocommit():
            self._block = self._atomic()
            self._block.__enter__()
        else:
            self._has_outer_block = self._connection.in_atomic_block and self._connection.commit_on_exit
        super().join(branch)

    def has_connection(self) -> bool:
        is_current = self._connection.connection is self.driver.raw and not self._connection.closed_in_transaction
        return is_current and super().has_connection()

    def has_commit_hooks(self) -> bool:
        return bool(self._connection.run_on_commit)

    def _take_hooks(self) -> None:
        self._hooks += self._connection.run_on_commit
        self._connection.run_on_commit = []

    def discard(self) -> Steps[None]:
        self._take_hooks()
        yield from super().discard()
        self._connection.close()

    def leave(self, committed: bool | None) -> Steps[None]:
        # They are kept: after an unknown outcome, a repeated commit may still report COMMITTED.
        self._take_hooks()
        self.cancel_join()
        # The application's block has ended inside the branch, where Django could not turn autocommit on again.
        if self._has_outer_block and not self._connection.in_atomic_block:
            self._hooks.clear()
            self._connection.close()
        yield from ()

    def cancel_join(self) -> None:
        super().cancel_join()
        if self._block is not None:
            self._connection.set_rollback(True)
            self._block.__exit__(None, None, None)

    def prepare_retry(self, patches: Patches) -> None:
        # A failed `save` has marked the application's own block as broken.
        if self._connection.in_atomic_block and self.has_connection():
            self._connection.set_rollback(False)

    def run_commit_hooks(self) -> Steps[None]:
        while self._hooks:
            self._connection.on_commit(*self._hooks.pop(0)[1:])
        yield from ()


def find_owner(raw: object) -> Any:
    """For `connection.connection`, whose commit hooks must follow the outcome too."""
    if "django.db" not in sys.modules or not import_module("django.conf").settings.configured:
        return None
    if import_module("django").VERSION < (4, 1):
        return None
    connections = import_module("django.db").connections.all(initialized_only=True)
    return next((each for each in connections if unwrap(each.connection) is unwrap(raw)), None)
