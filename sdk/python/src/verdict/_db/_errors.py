"""Recognizes conflicts, interrupted statements and lost connections among the errors of an application's work."""

from __future__ import annotations

from collections.abc import Iterator

from ..types import Aborted, HeuristicOutcome, Refused, Unknown
from ._drivers import error_code, error_number, libraries

_DRIVERS = {"psycopg", "psycopg2", "asyncpg", "pymysql", "asyncmy", "MySQLdb", "mysql"}
_LIBRARIES = {*_DRIVERS, "_mysql_connector", "sqlalchemy", "django", "verdict"}
# Serialization failures, deadlocks within one database, lock timeouts and NOWAIT.
CONFLICTS = ("40001", "40P01", "55P03", 1213, 1205, 1020, 3572)
# SET TRANSACTION after a query.
TOO_LATE_FOR_ISOLATION = "25001"
# A cancelled statement, and the statements after it.
_CANCELS = ("57014", "25P02", 1317)
# With 25P03 and 4031, the server ends a session that was idle for too long.
_DISCONNECTS = ("57P01", "57P02", "25P03", "08000", "08003", "08006", "08P01", 1053, 1927, 3169, 4031)
# The classes with which drivers report a lost connection without a code.
_LOST = ("OperationalError", "InterfaceError", "DatabaseError", "InternalClientError")
# Django has no class or code for a connection that was lost within `atomic()`.
_LOST_IN_DJANGO = "Cannot open a new connection in an atomic block."
# Django and SQLAlchemy raise these for the statements after a failed one.
_BROKEN = ("TransactionManagementError", "PendingRollbackError")
# Cleanup fails with these after the database has ended the transaction, and hides the first error.
_CONSEQUENCES = ("25P02", 1305, 1399)


def is_from_driver(error: BaseException) -> bool:
    """The application's own errors may have numbers too."""
    return bool(libraries(error) & _DRIVERS)


def conflict_code(error: BaseException) -> str:
    """The database's code if the work has lost against another transaction. Otherwise empty."""
    return next((error_code(each) for each in _database_errors(error) if _code(each) in CONFLICTS), "")


def is_interruption(error: BaseException) -> bool:
    """Whether a cancelled statement or a lost connection can explain the error."""
    return any(_is_cancel(each) or _is_loss(each) for each in _database_errors(error))


def is_lost_connection(error: BaseException) -> bool:
    """Some drivers raise the same classes for other faults, so also look at the connection."""
    return any(_is_loss(each) for each in _database_errors(error))


def is_late_isolation(error: BaseException) -> bool:
    return any(_code(each) == TOO_LATE_FOR_ISOLATION for each in _causes(error))


def hidden_error(error: BaseException, outer: BaseException | None) -> BaseException | None:
    """The application's own exception, if a library has lost its connection while it handled that.

    A signal's exception in the middle of a statement does so. `outer` was being handled before the work began.
    """
    for each in filter(_is_loss, _database_errors(error)):
        context = each.__context__
        while isinstance(context, Exception) and context is not outer:
            is_from_socket = isinstance(context, OSError) and context.errno is not None
            if not is_from_socket and not libraries(context) & _LIBRARIES:
                return context
            context = context.__context__
    return None


def _is_cancel(error: BaseException) -> bool:
    return _code(error) in _CANCELS or type(error).__name__ in _BROKEN


def _is_loss(error: BaseException) -> bool:
    if "django" in libraries(error):
        return str(error) == _LOST_IN_DJANGO
    code = _code(error)
    return code in _DISCONNECTS or (code in ("", "HY000") and type(error).__name__ in _LOST)


def _database_errors(error: BaseException) -> list[BaseException]:
    """The conflicts, cancels and losses behind an error. None of a group's count if it has any other error too."""
    found: list[BaseException] = []
    for each in _causes(error):
        if isinstance(members := getattr(each, "exceptions", None), tuple):
            # The group of an `asyncio.TaskGroup`.
            lists = [_database_errors(member) for member in members]
            return [one for part in lists for one in part] if all(lists) else []
        if _code(each) in CONFLICTS or _is_cancel(each) or _is_loss(each):
            found.append(each)
    return found


def _code(error: BaseException) -> int | str | None:
    return (error_number(error) or error_code(error)) if is_from_driver(error) else None


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """The error and those that it wraps. An error of the SDK is about another transaction, and so are its causes."""
    seen = set()
    while isinstance(error, Exception) and id(error) not in seen:
        if isinstance(error, Aborted | HeuristicOutcome | Refused | Unknown):
            return
        seen.add(id(error))
        yield error
        error = error.__context__ if _code(error) in _CONSEQUENCES else error.__cause__
