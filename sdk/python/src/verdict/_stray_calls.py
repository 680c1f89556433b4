"""Stops the calls with which an application would end a branch's transaction in its driver.

SQLAlchemy has its own: see _sqlalchemy.py.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from typing import Any

from ._calls import Steps, run, run_async
from ._drivers import Asyncpg, Driver, Mysql, Psycopg, Psycopg2
from ._patches import MUST_NOT_END, NOT_ENLISTED, EndHandler, Patches

_DEFAULTS = [f"default_transaction_{name}" for name in ("isolation", "read_only", "deferrable")]


def intercept_end(driver: Driver, branch: EndHandler, patches: Patches) -> bool:
    """Call it before the branch begins. Returns whether the library's `commit` is stopped."""
    if isinstance(driver, Psycopg2):
        return _enter_two_phase_state(driver, patches)
    if isinstance(driver, Asyncpg):
        _disarm_transaction(driver.raw._top_xact, patches)
        return True
    if not hasattr(driver.raw, "__dict__"):
        return False
    _wrap_methods(driver, branch, patches)
    if isinstance(driver, Mysql) and hasattr(driver.raw, "server_status"):
        _wrap_reconnect(driver, branch, patches)
    return True


def _wrap_methods(driver: Driver, branch: EndHandler, patches: Patches) -> None:
    raw, play = driver.raw, run_async if driver.is_async else run
    commit, rollback, close = raw.commit, raw.rollback, raw.close

    def refuse_commit() -> Steps[None]:
        yield from ()
        raise branch.refuse_commit()

    def roll_back(is_by_pool: bool) -> Steps[None]:
        # It raises nothing: the application may be handling an error that matters more.
        yield from branch.roll_back_early()
        if is_by_pool or driver.is_released():
            driver.is_returned = is_by_pool
            patches.close()
            yield rollback()
        else:
            yield from branch.restart()

    def wrapped_rollback() -> Any:
        # Nothing else shows that the connection is on its way to the pool's next user.
        is_by_pool = sys._getframe(1).f_globals.get("__name__", "").startswith("psycopg_pool.")
        return play(roll_back(is_by_pool)) if branch.is_enlisted() else rollback()

    def roll_back_and_close() -> Steps[None]:
        # The branch first finds out whether a statement has committed it.
        yield from branch.roll_back_early()
        yield close()

    patches.replace(raw, "commit", lambda: play(refuse_commit()) if branch.is_enlisted() else commit())
    patches.replace(raw, "rollback", wrapped_rollback)
    # A pool may take its connection back on `close`, and then has to find the transaction.
    if isinstance(driver, Psycopg) and not getattr(getattr(raw, "_pool", None), "close_returns", False):
        patches.replace(raw, "close", lambda: play(roll_back_and_close()))


def _wrap_reconnect(driver: Mysql, branch: EndHandler, patches: Patches) -> None:
    """After PyMySQL's `ping` has replaced a lost connection, autocommit would commit the rest of the work."""
    original = driver.raw.connect

    def connect(*arguments: Any, **options: Any) -> None:
        # Some versions call `commit` after their `init_command`.
        with Patches() as meanwhile:
            meanwhile.replace(driver.raw, "commit", lambda: None)
            original(*arguments, **options)
        if branch.is_enlisted():
            run(driver.begin())

    patches.replace(driver.raw, "connect", connect)


def _disarm_transaction(transaction: Any, patches: Patches) -> None:
    """The application's own transaction object then ends a savepoint that does not exist, and the branch fails."""
    if transaction is not None:
        patches.replace(transaction, "_nested", True)
        patches.replace(transaction, "_id", f'"{MUST_NOT_END}"')


def _enter_two_phase_state(driver: Psycopg2, patches: Patches) -> bool:
    """psycopg2's methods can't be replaced, but in this state it refuses `commit` and `rollback` itself."""
    raw = driver.raw
    if not driver.is_idle():
        return False
    if raw.autocommit:
        # When autocommit ends, psycopg2 resets the session's defaults for which it has a value of its own.
        has_values = (raw.isolation_level, raw.readonly, raw.deferrable) != (None, None, None)
        query = "SELECT name, setting FROM pg_settings WHERE name = ANY(?) AND source = 'session'"
        defaults = run(driver.execute(query, _DEFAULTS)).rows if has_values else []
        # Inside `with connection:` that query has begun a transaction.
        raw.rollback()
        raw.autocommit = False
        patches.callback(_restore_autocommit, driver, defaults)
    raw.tpc_begin("verdict")
    driver.is_two_phase = True
    patches.callback(_leave_two_phase_state, driver)
    return True


def _leave_two_phase_state(driver: Psycopg2) -> None:
    with contextlib.suppress(driver.raw.Error):
        run(driver.reset())


def _restore_autocommit(driver: Psycopg2, defaults: list[tuple[Any, ...]]) -> None:
    raw = driver.raw
    if not raw.closed:
        for name, value in defaults:
            run(driver.execute("SELECT set_config(?, ?, false)", name, value))
        raw.commit()
        raw.autocommit = True


def block_writes(driver: Driver, patches: Patches) -> None:
    """Makes a connection for asyncio refuse whatever would take effect: a commit, and statements with autocommit."""
    if isinstance(driver, Psycopg):
        patches.replace(driver.raw, "commit", _refuse_use)
        if driver.commits_at_once():
            patches.replace(driver.raw, "wait", _refuse_use)
    elif isinstance(driver, Asyncpg) and driver.commits_at_once():
        # It has slots, so only another class can replace a method.
        connection: Any = driver.identity()
        patches.callback(setattr, connection, "__class__", kind := connection.__class__)
        connection.__class__ = _blocked_class(kind)
    elif isinstance(driver, Asyncpg):
        _disarm_transaction(driver.raw._top_xact, patches)


@functools.cache
def _blocked_class(kind: type) -> type:
    return type(kind)(kind.__name__, (kind,), {"__slots__": (), "_check_open": _refuse_use})


def _refuse_use(*_: object, **__: object) -> None:
    raise RuntimeError(NOT_ENLISTED)
