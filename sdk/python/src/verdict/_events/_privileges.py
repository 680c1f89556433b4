"""Whether a database user may mark the events of an inbox."""

from __future__ import annotations

from dataclasses import dataclass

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
    """Those of one inbox. Each is checked when it is needed, until it is found."""

    def __init__(self) -> None:
        self._granted: set[Grant] = set()

    def require(self, driver: Driver, grant: Grant) -> Steps[None]:
        if driver.dialect == "sqlite" or grant in self._granted:
            return
        if not (yield from _check_grant(driver, grant)):
            raise PermissionError(
                f"the inbox could not block an event whose handler ends the transaction: grant its user {grant.text}"
            )
        self._granted.add(grant)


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
