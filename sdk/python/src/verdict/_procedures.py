"""Notices a ROLLBACK in a stored procedure of MariaDB or MySQL.

The server refuses it in a branch, but the procedure's handler can swallow that error, and the work would then commit.
The session's counter includes refused statements. It is slow to read, so only a branch that calls a procedure does.
"""

from __future__ import annotations

import re
from typing import Any

from ._calls import Steps, run
from ._drivers import Driver
from ._patches import Patches
from .contract import Refusal

_REASON = "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead"
_UNCOUNTED_REASON = (
    "a procedure may have run ROLLBACK, which cannot be checked for a call with ROW_COUNT() or FOUND_ROWS(): "
    "read that function in a statement of its own"
)
# The text is NULL for a user who may only call the procedure. A listed procedure can call one that is not listed,
# and with sql_mode=ORACLE it needs no CALL for that.
_FIND_PROCEDURE = """SELECT 1 FROM information_schema.routines
    WHERE routine_type <> 'FUNCTION' AND routine_schema NOT IN ('sys', 'mysql')
    AND (routine_definition IS NULL OR UPPER(routine_definition) REGEXP 'ROLLBACK|CALL|EXECUTE'
        OR sql_mode LIKE '%ORACLE%') LIMIT 1"""
_DATA_WORD = re.compile(r"\b(?:select|insert|replace|update|delete|with)\b")
_DATA_STATEMENT = re.compile(rf"[\s(]*{_DATA_WORD.pattern}", re.IGNORECASE)
# Quoted text and comments. The server runs what is within /*! */.
_NOT_CODE = re.compile(
    r"""'[^'\\]*(?:\\.[^'\\]*)*'|"[^"\\]*(?:\\.[^"\\]*)*"|`[^`]*`|(?:#|--(?=\s))[^\n]*|/\*m?!\d*|/\*.*?\*/""", re.DOTALL
)
_CALL = re.compile(r"(?<![\w$.@])(?:call|execute)(?![\w$])")
_END = re.compile(r"(?<![\w$.@])end(?![\w$])")
_MAY_ROLL_BACK = re.compile(r"(?<![\w$.@])(?:rollback(?!\s+(?:work\s+)?to\b)|execute)(?![\w$])")
_READS_COUNT = re.compile(r"\b(?:row_count|found_rows)\s*\(")


def _code_with_call(sql: str | bytes | bytearray) -> str:
    """The text without quotes and comments. Empty unless it may call a procedure, or has a compound statement."""
    text = sql if isinstance(sql, str) else sql.decode("latin-1")
    if _is_data_statement(text):
        return ""
    text = text.lower()
    if "call" not in text and "execute" not in text and "end" not in text.partition(";")[2]:
        return ""
    code = _NOT_CODE.sub(" ", text).rstrip("; \t\r\n")
    return code if not _is_data_statement(code) and (_CALL.search(code) or _is_compound(code)) else ""


def _is_data_statement(text: str) -> bool:
    """EXECUTE can be a name in one."""
    return ";" not in text and bool(_DATA_STATEMENT.match(text))


def _is_compound(code: str) -> bool:
    """Each compound statement that runs anything has END after a semicolon, in any sql_mode."""
    return bool(_END.search(code.partition(";")[2]))


def _reads_earlier_count(code: str) -> bool:
    """Whether ROW_COUNT() or FOUND_ROWS() may refer to a statement that was sent before."""
    for part in code.split(";") if _is_compound(code) else code.split(";", 1)[:1]:
        if _READS_COUNT.search(part):
            return True
        # Declarations and conditions keep the counts.
        if _DATA_WORD.search(part):
            break
    return False


def _find_owner(raw: Any, method: str) -> Any:
    """The library's own connection: cursors bypass the wrapper of a pool or a tracer. None if it is hidden."""
    owner = getattr(getattr(raw, method, None), "__self__", None)
    is_own = any(kind.__module__.startswith(("pymysql.", "MySQLdb.", "mysql.")) for kind in type(owner).__mro__)
    return owner if is_own and hasattr(owner, "__dict__") else None


class ProcedureWatch:
    def __init__(self, driver: Driver, patches: Patches):
        self._driver, self._patches = driver, patches
        self._rollbacks_before: int | None = None
        # A call was sent without that count, which would have changed its arguments.
        self._has_uncounted_call = self._has_suspect_text = False

    def start(self) -> Steps[None]:
        if (raw := _find_owner(self._driver.raw, "cmd_query")) is not None:
            self._watch_connector(raw)
        elif (raw := _find_owner(self._driver.raw, "query")) is not None:
            # All cursors of PyMySQL and mysqlclient send through this method, also for `callproc`.
            self._watch(raw, "query", "sql")
            if hasattr(raw, "send_query"):
                self._watch(raw, "send_query", "query")
        else:
            self._rollbacks_before = yield from self._count_rollbacks()

    def check(self) -> Steps[None]:
        if self._rollbacks_before is None and not self._has_uncounted_call:
            return
        now = yield from self._count_rollbacks()
        if self._rollbacks_before is not None and now > self._rollbacks_before:
            raise Refusal(_REASON, "25000")
        if not self._has_uncounted_call or now == 0:
            return
        if self._has_suspect_text or (yield from self._driver.execute(_FIND_PROCEDURE)).rows:
            raise Refusal(_UNCOUNTED_REASON, "25000")

    def _watch(self, raw: Any, method: str, parameter: str) -> None:
        send = getattr(raw, method)

        def watched(*arguments: Any, **options: Any) -> Any:
            self._observe(arguments[0] if arguments else options.get(parameter, ""))
            return send(*arguments, **options)

        self._patches.replace(raw, method, watched)

    def _watch_connector(self, raw: Any) -> None:
        prepare, execute = raw.cmd_stmt_prepare, raw.cmd_stmt_execute
        observed: set[int] = set()

        def watched_prepare(statement: bytes, **options: Any) -> Any:
            self._observe(statement)
            prepared = prepare(statement, **options)
            # The C extension has an object for a statement, and pure Python a number.
            observed.add(prepared["statement_id"] if isinstance(prepared, dict) else id(prepared))
            return prepared

        def watched_execute(statement_id: Any, *arguments: Any, **options: Any) -> Any:
            key = statement_id if isinstance(statement_id, int) else id(statement_id)
            # The text of a statement that was prepared before the branch is unknown.
            if self._rollbacks_before is None and key not in observed:
                self._rollbacks_before = run(self._count_rollbacks())
            return execute(statement_id, *arguments, **options)

        self._watch(raw, "cmd_query", "query")
        self._watch(raw, "cmd_query_iter", "statements")
        self._watch(raw, "info_query", "query")
        self._patches.replace(raw, "cmd_stmt_prepare", watched_prepare)
        self._patches.replace(raw, "cmd_stmt_execute", watched_execute)

    def _observe(self, sql: str | bytes | bytearray) -> None:
        if self._rollbacks_before is not None or not (code := _code_with_call(sql)):
            return
        if _reads_earlier_count(code):
            self._has_uncounted_call = True
            self._has_suspect_text |= bool(_MAY_ROLL_BACK.search(code))
        else:
            self._rollbacks_before = run(self._count_rollbacks())

    def _count_rollbacks(self) -> Steps[int]:
        rows = (yield from self._driver.execute("SHOW SESSION STATUS LIKE 'Com_rollback'")).rows
        return int(rows[0][1]) if rows else 0
