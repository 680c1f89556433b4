"""The aliases of Django. A thread's connection joins at its first cursor, and an outermost `atomic` is a savepoint.

Each thread makes its own connection object at any time, so the hooks are on their base class.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from ..._adapters._libraries import driver_for
from ..._core._logs import log
from ..._core._proxies import unwrap
from ..._db._drivers import Driver
from ..._db._patches import Patches
from ..._rpc._calls import Calls, Steps, run
from ..._transaction._databases import NO_COMMIT_HOOKS, branch_on
from ..._transaction._scope import Failure, OwnScope, current_scope, in_scope
from ._sharing import TAKEN_OUTSIDE, UNFINISHED, SharedConnection

_SHARED = "_verdict_shared"


@dataclass(frozen=True)
class _Name:
    calls: Calls
    resource: str


_names: dict[str, _Name] = {}


def name_alias(calls: Calls, resource: str, alias: str) -> None:
    settings = import_module("django.db").connections.settings
    if alias not in settings:
        raise ValueError(f"{resource}: expected an alias in Django's DATABASES: {', '.join(settings)}")
    if not settings[alias]["AUTOCOMMIT"]:
        raise ValueError(f"{resource}: an alias without AUTOCOMMIT cannot join by itself: use `enlist_database`")
    _install_hooks()
    _names[alias] = _Name(calls, resource)


@functools.cache
def _install_hooks() -> None:
    base = import_module("django.db.backends.base.base").BaseDatabaseWrapper
    connect, cursor, set_autocommit, on_commit = base.connect, base._cursor, base.set_autocommit, base.on_commit

    def connect_outside(self: Any) -> None:
        # The statements that set a connection up are no use of it.
        with in_scope(None):
            connect(self)

    def join_and_open_cursor(self: Any, *arguments: Any, **options: Any) -> Any:
        _join(self)
        return cursor(self, *arguments, **options)

    def join_and_set_autocommit(self: Any, autocommit: bool, *arguments: Any, **options: Any) -> None:
        if not autocommit:
            _join(self)
        set_autocommit(self, autocommit, *arguments, **options)

    def join_and_add_hook(self: Any, func: Callable[[], object], *arguments: Any, **options: Any) -> None:
        shared = _join(self)
        on_commit(
            self, func if shared is None else shared.postponed(func, *arguments, **options), *arguments, **options
        )

    base.connect, base._cursor = connect_outside, join_and_open_cursor
    base.set_autocommit, base.on_commit = join_and_set_autocommit, join_and_add_hook


def _join(connection: Any) -> _Shared | None:
    scope, name = current_scope.get(), _names.get(connection.alias)
    if scope is None or name is None:
        return None
    if (shared := getattr(connection, _SHARED, None)) is not None:
        if shared.scope is not scope:
            raise scope.refuse(
                f"{name.resource}: this thread's connection is in an outer transaction: use another alias"
            )
        scope.require_open(f"work in {name.resource}")
        return shared  # type: ignore[no-any-return]
    if connection.connection is not None and branch_on(unwrap(connection.connection)):
        return None
    if connection.in_atomic_block or (connection.connection is not None and not connection.autocommit):
        raise scope.refuse(TAKEN_OUTSIDE.format(name.resource))
    return run(_Shared.of(scope, name.calls, name.resource, connection))


class _Shared(SharedConnection):
    """`pool` is Django's connection object."""

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._patches = Patches()
        self._savepoint = ""
        self._hooks: list[Callable[[], object]] = []
        self._has_missed_cleanup = False

    def _take(self) -> Steps[Driver]:
        yield from ()
        self.pool.close_if_health_check_failed()
        self.pool.ensure_connection()
        self._driver = driver_for(self.pool.connection)
        if not self._driver.can_prepare:
            raise TypeError(f"{self.resource}: the driver of the alias {self.pool.alias} cannot prepare a transaction")
        # With ASGI, another thread ends the request.
        self.pool.inc_thread_sharing()
        return self._driver

    def _begin_work(self) -> None:
        replace = functools.partial(self._patches.replace, self.pool)
        replace(_SHARED, self)
        replace("_set_autocommit", self._set_autocommit)
        replace("_commit", self._commit)
        replace("_rollback", self._roll_back)
        # Django does this when the response is closed, which is before the branch is prepared.
        replace("close_if_unusable_or_obsolete", lambda: setattr(self, "_has_missed_cleanup", True))
        # `execute_wrapper` removes the last one.
        self.pool.execute_wrappers.insert(0, self._execute)
        self._patches.callback(self.pool.execute_wrappers.remove, self._execute)

    def _execute(self, execute: Callable[..., Any], *arguments: Any) -> Any:
        def send() -> Steps[Any]:
            if not self.pool.autocommit and not self._savepoint:
                with self.pool.wrap_database_errors:
                    yield from self._driver.execute(f"SAVEPOINT {(name := self.next_savepoint())}")
                self._savepoint = name
            return execute(*arguments)

        try:
            return run(self.locked(send))
        except Exception as error:
            self.scope.database_error = error
            raise

    def _set_autocommit(self, autocommit: bool) -> None:
        if autocommit:
            self._roll_back()
        else:
            # `copy` and `callproc` go past `_execute`, so the first savepoint cannot wait for a statement.
            with self.pool.wrap_database_errors:
                run(self._driver.execute(f"SAVEPOINT {(name := self.next_savepoint())}"))
            self._savepoint = name

    def _commit(self) -> None:
        self._savepoint = ""

    def _roll_back(self) -> None:
        savepoint, self._savepoint = self._savepoint, ""
        if savepoint:
            try:
                run(self.locked(lambda: self._driver.execute(f"ROLLBACK TO SAVEPOINT {savepoint}")))
            except Exception as error:
                # A deadlock in MariaDB, or a lost connection, has ended the whole branch.
                self.scope.fail_with(self.scope.database_error or error)

    def postponed(self, hook: Callable[[], object], robust: bool = False) -> Callable[[], None]:
        """Django calls the result at its own commit. The hook then waits for the outcome."""
        if not isinstance(self.scope, OwnScope):
            raise self.scope.refuse(f"{self.resource}: {NO_COMMIT_HOOKS}")

        def run_robustly() -> None:
            try:
                hook()
            except Exception:
                log.exception("a hook of %s has failed after the commit", self.resource)

        return lambda: self._hooks.append(run_robustly if robust else hook)

    def run_commit_hooks(self) -> Steps[None]:
        while self._hooks:
            self._hooks.pop(0)()
        yield from ()

    def _end_work(self) -> Steps[None]:
        if not self.pool.autocommit:
            self.scope.fail(Failure(UNFINISHED.format(self.resource)))
        yield from ()

    def is_valid(self) -> bool:
        return self.pool.connection is self._driver.raw and not self.pool.closed_in_transaction

    def discard(self, driver: Driver) -> Steps[None]:
        try:
            yield from driver.close()
        finally:
            self.pool.close()

    def give_back(self) -> Steps[None]:
        self._patches.close()
        try:
            # In an unfinished `atomic`, later statements would find the driver's autocommit.
            if not self.pool.autocommit:
                self.pool.close()
            elif self._has_missed_cleanup:
                self.pool.close_if_unusable_or_obsolete()
        finally:
            self.pool.dec_thread_sharing()
        yield from ()
