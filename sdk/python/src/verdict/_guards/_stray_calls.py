"""Stops the calls with which an application would end a branch's transaction in its driver.

SQLAlchemy, psycopg 2 and asyncpg need other means, which are in their adapters.
"""

from __future__ import annotations

import sys
from typing import Any

from .._core._proxies import unwrap
from .._db._drivers import Driver
from .._db._patches import NOT_ENLISTED, EndHandler, Patches
from .._rpc._calls import Steps, run, run_async


def guard_commit_and_rollback(driver: Driver, branch: EndHandler, patches: Patches) -> bool:
    """Returns False if the connection's methods can't be replaced."""
    raw, play = unwrap(driver.raw), run_async if driver.is_async else run
    if not hasattr(raw, "__dict__"):
        return False
    commit, rollback = raw.commit, raw.rollback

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
        is_by_pool = driver.is_pool(sys._getframe(1))
        return play(roll_back(is_by_pool)) if branch.is_enlisted() else rollback()

    patches.replace(raw, "commit", lambda: play(refuse_commit()) if branch.is_enlisted() else commit())
    patches.replace(raw, "rollback", wrapped_rollback)
    return True


def guard_close(driver: Driver, branch: EndHandler, patches: Patches) -> None:
    raw, play = unwrap(driver.raw), run_async if driver.is_async else run
    close = raw.close

    def roll_back_and_close() -> Steps[None]:
        # The branch first finds out whether a statement has committed it.
        yield from branch.roll_back_early()
        yield close()

    patches.replace(raw, "close", lambda: play(roll_back_and_close()))


def refuse_use(*_: object, **__: object) -> None:
    raise RuntimeError(NOT_ENLISTED)
