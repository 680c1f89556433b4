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
_DATA_STATEMENT = re.compile(r"\s*(?:select|insert|update|delete|with)\s", re.IGNORECASE)
# Quoted text and comments. The server runs what is within /*! */.
_NOT_CODE = re.compile(
    r"""'[^'\\]*(?:\\.[^'\\]*)*'|"[^"\\]*(?:\\.[^"\\]*)*"|`[^`]*`|(?:#|--(?=\s))[^\n]*|/\*m?!\d*|/\*.*?\*/""", re.DOTALL
)
# CALL is a reserved word, but EXECUTE can be a name.
_CALL = re.compile(r"(?<![\w$.@])call(?![\w$])|(?:^|;)\s*execute\s")
_READS_COUNT = re.compile(r"\b(?:row_count|found_rows)\s*\(")


def may_call_procedure(sql: str | bytes | bytearray) -> bool:
    """False also if the first statement uses ROW_COUNT() or FOUND_ROWS(), which a query before it would change."""
    text = sql if isinstance(sql, str) else sql.decode("latin-1")
    if ";" not in text and _DATA_STATEMENT.match(text):
        return False
    text = text.lower()
    if "call" not in text and "execute" not in text:
        return False
    code = _NOT_CODE.sub(" ", text)
    return bool(_CALL.search(code)) and not _READS_COUNT.search(code.partition(";")[0])


class ProcedureWatch:
    def __init__(self, driver: Driver, patches: Patches):
        self._driver = driver
        self._rollbacks_before: int | None = None
        # All cursors of PyMySQL and mysqlclient send through this method, also for `callproc`.
        send = getattr(driver.raw, "query", None)
        if send is None or not hasattr(driver.raw, "__dict__"):
            return

        def query(sql: Any, *arguments: Any, **options: Any) -> Any:
            if self._rollbacks_before is None and may_call_procedure(sql):
                self._rollbacks_before = run(self._count_rollbacks())
            return send(sql, *arguments, **options)

        patches.replace(driver.raw, "query", query)

    def check(self) -> Steps[None]:
        if self._rollbacks_before is not None and (yield from self._count_rollbacks()) > self._rollbacks_before:
            raise Refusal(_REASON, "25000")

    def _count_rollbacks(self) -> Steps[int]:
        rows = (yield from self._driver.execute("SHOW SESSION STATUS LIKE 'Com_rollback'")).rows
        return int(rows[0][1]) if rows else 0
