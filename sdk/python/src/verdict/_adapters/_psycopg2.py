"""The connections of psycopg 2, through its public interface only."""

from __future__ import annotations

import contextlib
from typing import Any

from .._db._drivers import (
    LIBPQ_IDLE,
    Driver,
    begin_statement,
)
from .._db._patches import EndHandler, Patches
from .._rpc._calls import Steps, run

_READY = 1
_PSYCOPG2_LEVELS = {1: "READ COMMITTED", 2: "REPEATABLE READ", 3: "SERIALIZABLE", 4: "READ UNCOMMITTED"}
_DEFAULTS = [f"default_transaction_{name}" for name in ("isolation", "read_only", "deferrable")]


class Psycopg2(Driver):
    can_prepare = True
    is_two_phase = False
    """Whether `tpc_begin` has begun the transaction."""
    is_ended_by_framework = False
    """Whether a framework has called `tpc_begin`, and will call `tpc_commit` or `tpc_rollback`."""

    def intercept_end(self, branch: EndHandler, patches: Patches) -> bool:
        return _enter_two_phase_state(self, patches)

    def application_name(self) -> str:
        return self.raw.get_parameter_status("application_name") or ""

    def is_idle(self) -> bool:
        return bool(self.raw.status == _READY and self.raw.get_transaction_status() == LIBPQ_IDLE)

    def _begin_statement(self) -> str:
        return begin_statement(_PSYCOPG2_LEVELS.get(self.raw.isolation_level), self.raw.readonly, self.raw.deferrable)

    def is_released(self) -> bool:
        # It is 2 for a broken connection.
        return bool(self.raw.closed == 1)

    def commits_at_once(self) -> bool:
        if not self.raw.autocommit or self.raw.get_transaction_status() != LIBPQ_IDLE:
            return False
        # `with connection:` begins a transaction despite autocommit, but only with its first statement.
        with self.raw.cursor() as cursor:
            cursor.execute("SELECT 1")
        return bool(self.raw.get_transaction_status() == LIBPQ_IDLE)

    def reset(self) -> Steps[None]:
        # Otherwise psycopg2 sends no BEGIN before the next statement. The BEGIN here avoids a warning of the server.
        if self.raw.status != _READY:
            if self.raw.get_transaction_status() == LIBPQ_IDLE:
                yield from self.execute("BEGIN")
            if not self.is_ended_by_framework:
                (self.raw.tpc_rollback if self.is_two_phase else self.raw.rollback)()
            self.is_two_phase = False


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
