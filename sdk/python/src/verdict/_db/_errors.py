"""Recognizes conflicts and interrupted statements among the errors of an application's work."""

from __future__ import annotations

from collections.abc import Iterator

from ..types import Aborted, HeuristicOutcome, Refused, Unknown
from ._drivers import error_code, error_number, libraries

_DRIVERS = {"psycopg", "psycopg2", "asyncpg", "pymysql", "MySQLdb", "mysql"}
# Serialization failures, deadlocks within one database, lock timeouts and NOWAIT.
CONFLICTS = ("40001", "40P01", "55P03", 1213, 1205, 1020, 3572)
# A cancelled statement, and the statements after it.
_CANCELS = ("57014", "25P02", 1317)
_DISCONNECTS = ("57P01", "08000", "08003", "08006", "08P01", 1927, 3169)
# The classes with which drivers report a lost connection without a code.
_LOST = ("OperationalError", "InterfaceError", "DatabaseError", "InternalClientError")
# Django and SQLAlchemy raise these for the statements after a failed one.
_BROKEN = ("TransactionManagementError", "PendingRollbackError")
# Cleanup fails with these after the database has ended the transaction, and hides the first error.
_CONSEQUENCES = ("25P02", 1305, 1399)


def conflict_code(error: BaseException) -> str:
    """The database's code if the work has lost against another transaction. Otherwise empty."""
    return next((error_code(each) for each in _causes(error) if _code(each) in CONFLICTS), "")


def is_interruption(error: BaseException) -> bool:
    """Whether a cancelled statement or a lost connection can explain the error."""
    is_cancel = any(_code(each) in _CANCELS or type(each).__name__ in _BROKEN for each in _causes(error))
    return is_cancel or is_lost_connection(error)


def is_lost_connection(error: BaseException) -> bool:
    for each in _causes(error):
        code, kind = _code(each), type(each).__name__
        if code in _DISCONNECTS or (code in ("", "HY000") and kind in _LOST):
            return True
    return False


def _code(error: BaseException) -> int | str | None:
    """None unless a driver has raised it: the application's own errors may have numbers too."""
    return (error_number(error) or error_code(error)) if libraries(error) & _DRIVERS else None


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """The error and those that it wraps. An error of the SDK is about another transaction, and so are its causes."""
    seen = set()
    while isinstance(error, Exception) and id(error) not in seen:
        if isinstance(error, Aborted | HeuristicOutcome | Refused | Unknown):
            return
        seen.add(id(error))
        yield error
        members = getattr(error, "exceptions", None)
        if isinstance(members, tuple) and len(members) == 1:
            # The group of an `asyncio.TaskGroup`.
            error = members[0]
        else:
            error = error.__context__ if _code(error) in _CONSEQUENCES else error.__cause__
