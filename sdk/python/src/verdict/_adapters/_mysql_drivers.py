"""PyMySQL, mysqlclient and Connector/Python. Each use of a private name has a fallback to the DB-API."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from .._core._proxies import unwrap
from .._db._drivers import (
    Driver,
    Result,
    error_number,
    is_unchanged,
    libraries,
)
from .._db._kept_writes import has_rollback_warning
from .._db._mysql import DEADLOCK, XAER_RMFAIL
from .._db._parallel import SENT
from .._db._patches import EndHandler, Patches
from .._guards._stray_calls import guard_commit_and_rollback
from .._rpc._calls import Steps, run, run_async
from ._internals import Internals, missing

# Two flags in each reply.
_IN_TRANSACTION, _AUTOCOMMIT = 1, 2
_DUPLICATE_ENTRY = 1062
_COM_QUERY = 3
_ENDS_TRANSACTION = (
    "A branch can't run a statement that ends a transaction, such as CREATE, ALTER, DROP, TRUNCATE or COMMIT, not even "
    "in a procedure. Run it outside of the branch, or use DELETE in place of TRUNCATE, and DROP TEMPORARY TABLE for a "
    "temporary table"
)
_PYMYSQL = Internals(
    "pymysql",
    "1.x",
    lambda raw: missing(raw, "_sock", "_rfile", _execute_command=2, _read_query_result=0, _force_close=0),
)


class Mysql(Driver):
    dialect = "mysql"
    can_prepare = True
    was_rollback_incomplete = False
    """Whether a deadlock has ended the branch with that warning. The next statement would clear it."""
    _sender: Any = None
    """The library's own connection, through which all cursors send, also for `callproc`."""

    def enter_branch(self, patches: Patches) -> None:
        self.was_rollback_incomplete = False
        self._sender = _find_owner(self.raw, "query")
        if self._sender is not None:
            _inspect_errors(self, self._sender, "query", patches)
        elif (connector := _find_owner(self.raw, "cmd_query")) is not None:
            _inspect_errors(self, connector, "cmd_query", patches)

    def inspect_error(self, error: Exception) -> Steps[None]:
        """The hint goes into the message: Django and SQLAlchemy would not copy a note into their own errors."""
        if error_number(error) == XAER_RMFAIL and "ACTIVE" in str(error):
            _add_hint(error)
        elif error_number(error) == DEADLOCK:
            self.was_rollback_incomplete |= yield from has_rollback_warning(self)

    def intercept_end(self, branch: EndHandler, patches: Patches) -> bool:
        is_guarded = guard_commit_and_rollback(self, branch, patches)
        if is_guarded and hasattr(self.raw, "server_status"):
            _wrap_reconnect(self, branch, patches)
        return is_guarded

    def watch_statements(self, see: Callable[[Any], None], patches: Patches) -> bool:
        """Shows each later statement of the branch to `see`. Returns False if the library offers no way."""

        def watch(method: str, parameter: str) -> None:
            send = getattr(self._sender, method)

            def watched(*arguments: Any, **options: Any) -> Any:
                see(arguments[0] if arguments else options.get(parameter, ""))
                return send(*arguments, **options)

            patches.replace(self._sender, method, watched)

        if self._sender is None:
            return False
        watch("query", "sql")
        if hasattr(self._sender, "send_query"):
            watch("send_query", "query")
        return True

    def first_database(self) -> str | bytes | None:
        """The database that was named when connecting, if the library tells."""
        return getattr(self.raw, "db", None)

    def socket(self) -> object:
        """A reconnect makes a new one. None if the library does not tell."""
        return getattr(self.raw, "_sock", None)

    def connect_another(self) -> Steps[Mysql | None]:
        """A new connection with the same settings, if the library allows it."""
        yield from ()
        return None

    def insert_new(self, sql: str, *values: object) -> Steps[bool]:
        # INSERT IGNORE would hide other errors too.
        try:
            yield from self.execute(sql, *values)
        except Exception as error:
            if error_number(error) == _DUPLICATE_ENTRY:
                return False
            raise
        return True

    def commits_at_once(self) -> bool:
        return getattr(self.raw, "server_status", 0) & (_IN_TRANSACTION | _AUTOCOMMIT) == _AUTOCOMMIT

    def may_hide_autocommit(self) -> bool:
        if hasattr(self.raw, "server_status"):
            return False
        if hasattr(self.raw, "get_autocommit"):
            return bool(self.raw.get_autocommit())
        return getattr(self.raw, "in_transaction", False) is not True

    def may_have_left_transaction(self) -> bool:
        """MySQL leaves one open without autocommit, if the end of a branch has made it start a new binary log."""
        if hasattr(self.raw, "server_status"):
            return bool(self.raw.server_status & _IN_TRANSACTION)
        if hasattr(self.raw, "get_autocommit"):
            # mysqlclient does not show the flag.
            return not self.raw.get_autocommit() and "MariaDB" not in self.raw.get_server_info()
        return getattr(self.raw, "in_transaction", False) is True

    def is_released(self) -> bool:
        return getattr(self.raw, "_closed", False) is True

    def close(self) -> Steps[None]:
        # After PyMySQL's `close`, the application's own `close` would raise.
        yield getattr(self.raw, "_force_close", self.raw.close)()


class Pymysql(Mysql):
    def skips_cursor(self) -> bool:
        return _PYMYSQL.exist(self.raw) and is_unchanged(self.raw.cursorclass)

    def connect_another(self) -> Steps[Mysql | None]:
        if not _PYMYSQL.exist(raw := unwrap(self.raw)):
            return None
        other = object.__new__(raw.__class__)
        # The settings, without the socket and without the methods that guard the branch.
        vars(other).update({name: value for name, value in vars(raw).items() if not inspect.isfunction(value)})
        other._sock = other._rfile = None
        yield other.connect()
        return Mysql(other)

    def control(self, *statements: str) -> Steps[Result]:
        if not self.skips_cursor():
            return (yield from self.execute_all(*statements))
        try:
            # The two halves of its `query`.
            self.raw._execute_command(_COM_QUERY, *statements)
            yield SENT
            return Result([], self.raw._read_query_result())
        except BaseException as error:
            # The next statement would get the unread reply.
            if not error_number(error):
                self.raw._force_close()
            raise


def _find_owner(raw: Any, method: str) -> Any:
    """The library's own connection: cursors bypass the wrapper of a pool or a tracer. None if it is hidden."""
    owner = getattr(getattr(raw, method, None), "__self__", None)
    is_own = any(kind.__module__.startswith(("pymysql.", "MySQLdb.", "mysql.")) for kind in type(owner).__mro__)
    return owner if is_own and hasattr(owner, "__dict__") else None


def _inspect_errors(driver: Mysql, owner: Any, method: str, patches: Patches) -> None:
    send = getattr(owner, method)

    def explained(*arguments: Any, **options: Any) -> Any:
        try:
            return send(*arguments, **options)
        except Exception as error:
            run(driver.inspect_error(error))
            raise

    patches.replace(owner, method, explained)


def _add_hint(error: Any) -> None:
    if "mysql" in libraries(error):
        # Connector/Python formats the message in the constructor.
        error.__init__(f"{error.msg}. {_ENDS_TRANSACTION}", error.errno, sqlstate=error.sqlstate)
    else:
        number, text, *more = error.args
        error.args = (number, f"{text}. {_ENDS_TRANSACTION}", *more)


def _wrap_reconnect(driver: Mysql, branch: EndHandler, patches: Patches) -> None:
    """After `ping` has replaced a lost connection, autocommit would commit the rest of the work."""
    raw, play = unwrap(driver.raw), run_async if driver.is_async else run
    original = raw.connect

    def skip_commit() -> Steps[None]:
        yield from ()

    def connect(*arguments: Any, **options: Any) -> Steps[None]:
        # Some versions call `commit` after their `init_command`.
        with Patches() as meanwhile:
            meanwhile.replace(raw, "commit", lambda: play(skip_commit()))
            yield original(*arguments, **options)
        if branch.is_enlisted():
            yield from driver.begin()

    patches.replace(raw, "connect", lambda *arguments, **options: play(connect(*arguments, **options)))
