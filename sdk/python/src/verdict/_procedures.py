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
# The text is NULL for a user who may only call the procedure.
_FIND_PROCEDURE = """SELECT 1 FROM information_schema.routines
    WHERE routine_type = 'PROCEDURE' AND routine_schema NOT IN ('sys', 'mysql')
    AND (routine_definition IS NULL OR UPPER(routine_definition) LIKE '%ROLLBACK%') LIMIT 1"""
_DATA_STATEMENT = re.compile(r"\s*(?:select|insert|update|delete|with)\s", re.IGNORECASE)
# Quoted text and comments. The server runs what is within /*! */.
_NOT_CODE = re.compile(
    r"""'[^'\\]*(?:\\.[^'\\]*)*'|"[^"\\]*(?:\\.[^"\\]*)*"|`[^`]*`|(?:#|--(?=\s))[^\n]*|/\*m?!\d*|/\*.*?\*/""", re.DOTALL
)
# CALL is a reserved word, but EXECUTE can be a name.
_CALL = re.compile(r"(?<![\w$.@])call(?![\w$])|(?:^|;)\s*execute\s|\bbegin\s+not\s+atomic\b")
_READS_COUNT = re.compile(r"\b(?:row_count|found_rows)\s*\(")


def _code_with_call(sql: str | bytes | bytearray) -> str:
    """The text without quotes and comments. Empty unless it may call a procedure, or has a compound statement."""
    text = sql if isinstance(sql, str) else sql.decode("latin-1")
    if ";" not in text and _DATA_STATEMENT.match(text):
        return ""
    text = text.lower()
    if "call" not in text and "execute" not in text and "atomic" not in text:
        return ""
    code = _NOT_CODE.sub(" ", text)
    return code if _CALL.search(code) else ""


class ProcedureWatch:
    def __init__(self, driver: Driver, patches: Patches):
        self._driver, self._patches = driver, patches
        self._rollbacks_before: int | None = None
        # A call was sent without that count, which would have changed its arguments.
        self._has_uncounted_call = False
        if hasattr(driver.raw, "cmd_query"):
            # A pool of MySQL Connector/Python hands out a wrapper, which cursors bypass.
            self._watch_connector(getattr(driver.raw, "_cnx", driver.raw))
        elif hasattr(driver.raw, "query") and hasattr(driver.raw, "__dict__"):
            # All cursors of PyMySQL and mysqlclient send through this method, also for `callproc`.
            self._watch(driver.raw, "query", "sql")

    def check(self) -> Steps[None]:
        if self._rollbacks_before is None and not self._has_uncounted_call:
            return
        now = yield from self._count_rollbacks()
        if self._rollbacks_before is not None and now > self._rollbacks_before:
            raise Refusal(_REASON, "25000")
        if self._has_uncounted_call and now > 0 and (yield from self._driver.execute(_FIND_PROCEDURE)).rows:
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
        self._patches.replace(raw, "cmd_stmt_prepare", watched_prepare)
        self._patches.replace(raw, "cmd_stmt_execute", watched_execute)

    def _observe(self, sql: str | bytes | bytearray) -> None:
        if self._rollbacks_before is not None or not (code := _code_with_call(sql)):
            return
        if _READS_COUNT.search(code.partition(";")[0]):
            self._has_uncounted_call = True
        else:
            self._rollbacks_before = run(self._count_rollbacks())

    def _count_rollbacks(self) -> Steps[int]:
        rows = (yield from self._driver.execute("SHOW SESSION STATUS LIKE 'Com_rollback'")).rows
        return int(rows[0][1]) if rows else 0
