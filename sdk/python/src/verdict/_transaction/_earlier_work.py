"""Whether `retrying` may drop the transaction that a PostgreSQL session had open before it was enlisted.

An abort rolls that transaction back too. Nothing is lost if it has only read, and the next attempt gets its settings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from .._core._values import as_text

_LEVELS = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
# The application's tables have numbers from 16384. pg_settings omits the roles, and settings such as app.tenant.
INSPECT = """SELECT upper(current_setting('transaction_isolation')),
    CASE WHEN pg_current_xact_id_if_assigned() IS NOT NULL OR bool_or(mode <> 'AccessShareLock') THEN 'wrote'
        WHEN count(*) > 0 AND current_setting('transaction_isolation') !~ '^read' THEN 'snapshot'
        WHEN EXISTS (SELECT FROM pg_catalog.pg_policy) THEN 'policy'
        WHEN EXISTS (SELECT FROM pg_catalog.pg_proc WHERE oid >= 16384 AND prosrc ~* 'current_setting')
            OR EXISTS (SELECT FROM pg_catalog.pg_attrdef WHERE pg_get_expr(adbin, adrelid) ~ 'current_setting')
            THEN 'trigger' ELSE '' END AS obstacle,
    concat_ws('; ', format('SET LOCAL transaction_read_only = %L', current_setting('transaction_read_only')),
        (SELECT 'SELECT ' || string_agg(format('set_config(%L, %L, true)', name, current_setting(name)), ', ')
            FROM pg_catalog.pg_settings WHERE source = 'session'
            AND name !~ '^(application_name|transaction_(isolation|read_only|deferrable))$'),
        format('SET LOCAL session_authorization = %L; SET LOCAL role = %L', session_user, current_setting('role')))
    FROM pg_catalog.pg_locks WHERE pid = pg_backend_pid() AND mode <> 'SIReadLock'
    AND (locktype = 'advisory' OR relation >= 16384)"""
_OBSTACLES = {
    "wrote": "had written or taken locks",
    "snapshot": "had read at REPEATABLE READ or SERIALIZABLE, which protects what it has read,",
    "policy": "had an open transaction, whose settings for row-level security cannot be read,",
    "trigger": "had an open transaction, whose settings for triggers and defaults cannot be read,",
    "": "",
}


class Setup(NamedTuple):
    """How a branch begins."""

    isolation: str = ""
    statements: str = ""


def isolation_level(name: str) -> str:
    """As SQL writes it."""
    if (level := str(name).upper().replace("_", " ")) not in _LEVELS:
        raise ValueError(f"isolation is {name!r}: use one of {', '.join(map(repr, _LEVELS)).lower()}")
    return level


def read_inspection(row: Sequence[object]) -> tuple[str, Setup]:
    """What the session did that a retry would lose, if anything, and the setup of later attempts."""
    isolation, obstacle, statements = map(as_text, row)
    return _OBSTACLES[obstacle], Setup(isolation, statements)
