"""Whether a database user may mark the events of an inbox. The grants of a released program need not allow it."""

from __future__ import annotations

from dataclasses import dataclass

from .._core._logs import log
from .._db._drivers import Driver, error_number
from .._db._mysql import ACCESS_DENIED
from .._rpc._calls import Steps


@dataclass(frozen=True)
class Grant:
    text: str
    columns: tuple[tuple[str, str, str], ...]
    """For PostgreSQL, where an error would abort the caller's transaction: a privilege, a table and its columns."""
    statements: tuple[str, ...]
    """For MariaDB and MySQL. They lock no row, and take no snapshot."""


MARK_ID = Grant(
    "SELECT and UPDATE on verdict_inbox, and SELECT on verdict_inbox_parked",
    (
        ("SELECT", "verdict_inbox", "consumer id finished"),
        ("UPDATE", "verdict_inbox", "finished"),
        ("SELECT", "verdict_inbox_parked", "consumer id reason"),
    ),
    (
        "SELECT consumer, id, finished FROM verdict_inbox WHERE FALSE FOR UPDATE",
        "UPDATE verdict_inbox SET finished = 1 WHERE FALSE",
        "SELECT consumer, id, reason FROM verdict_inbox_parked WHERE FALSE",
    ),
)
MARK_PARKED = Grant(
    "UPDATE on verdict_inbox_parked",
    (("UPDATE", "verdict_inbox_parked", "reason released"),),
    ("UPDATE verdict_inbox_parked SET reason = '', released = 0 WHERE FALSE",),
)


class Privileges:
    """Those of one inbox. Each is checked once, when it is first needed."""

    def __init__(self, consumer: str):
        self._consumer = consumer
        self._known: dict[Grant, bool] = {}

    def has(self, driver: Driver, grant: Grant) -> Steps[bool]:
        if driver.dialect == "sqlite":
            return True
        if grant not in self._known:
            is_granted = yield from _check_grant(driver, grant)
            # Another thread or task may have checked meanwhile.
            if not is_granted and grant not in self._known:
                text = "found that the inbox %r cannot block an event whose handler ends the transaction"
                log.warning(f"{text}: grant its user %s, and restart the process", self._consumer, grant.text)
            self._known[grant] = is_granted
        return self._known[grant]


def _check_grant(driver: Driver, grant: Grant) -> Steps[bool]:
    if driver.dialect == "postgres":
        checks = [
            f"has_column_privilege('{table}', '{column}', '{privilege}')"
            for privilege, table, columns in grant.columns
            for column in columns.split()
        ]
        return bool((yield from driver.value(f"SELECT {' AND '.join(checks)}")))
    try:
        for statement in grant.statements:
            yield from driver.execute(statement)
    except Exception as error:
        if error_number(error) not in ACCESS_DENIED:
            raise
        return False
    return True
