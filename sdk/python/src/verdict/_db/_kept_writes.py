"""Notices a rollback that a table without transactions has ignored. The server reports that only with a warning."""

from __future__ import annotations

from .._rpc._calls import Steps
from ._drivers import Driver

KEPT_WRITES = (
    "the rollback did not undo its changes to a table without transactions, such as MyISAM or Aria. "
    "Convert the tables that `verdict resource check` lists to InnoDB"
)
_INCOMPLETE_ROLLBACK = 1196
# A temporary table causes the same warning. This has a row if no other table can be the cause. It fails in MySQL.
_ONLY_TEMPORARY = """SELECT 1 FROM information_schema.SESSION_STATUS
    WHERE VARIABLE_NAME = 'COM_CREATE_TEMPORARY_TABLE'
    AND VARIABLE_VALUE > 0 AND NOT EXISTS (SELECT 1 FROM information_schema.TABLES
    JOIN information_schema.ENGINES USING (ENGINE) WHERE TRANSACTIONS = 'NO' AND TABLE_TYPE <> 'TEMPORARY'
    AND TABLE_SCHEMA NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema'))"""


def has_rollback_warning(driver: Driver) -> Steps[bool]:
    """Whether the last statement has that warning."""
    try:
        return any(
            int(code) == _INCOMPLETE_ROLLBACK for _, code, _ in (yield from driver.execute("SHOW WARNINGS")).rows
        )
    except Exception:
        return False


def is_only_temporary(driver: Driver) -> Steps[bool]:
    try:
        return bool((yield from driver.execute(_ONLY_TEMPORARY)).rows)
    except Exception:
        return False
