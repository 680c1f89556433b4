"""Notices a ROLLBACK in a stored procedure of MariaDB or MySQL.

The server refuses it in a branch, but the procedure's handler can swallow that error, and the work would then commit.
The session's counter includes refused statements. It is slow to read, so branches read it only where calls occur.
They do that at their start: right before a call, it would reset the ROW_COUNT() that the procedure reads.
"""

from __future__ import annotations

import re

from .._db._drivers import Driver
from .._rpc._calls import Steps
from ..contract import Refusal

_REASON = "a procedure has run ROLLBACK, which the database refuses in a branch: raise an error instead"
_UNCOUNTED_REASON = "can't tell whether this first call has run ROLLBACK: run the transaction again"
# The text is NULL for a user who may only call the procedure. A listed procedure can call one that is not listed,
# and with sql_mode=ORACLE it needs no CALL for that.
_FIND_PROCEDURE = """SELECT 1 FROM information_schema.routines
    WHERE routine_type <> 'FUNCTION' AND routine_schema NOT IN ('sys', 'mysql')
    AND (routine_definition IS NULL OR UPPER(routine_definition) REGEXP 'ROLLBACK|CALL|EXECUTE'
        OR sql_mode LIKE '%ORACLE%') LIMIT 1"""
_DATA_STATEMENT = re.compile(r"[\s(]*(?:select|insert|replace|update|delete|with)\b", re.IGNORECASE)
# Quoted text and comments. The server runs what is within /*! */.
_NOT_CODE = re.compile(
    r"""'[^'\\]*(?:\\.[^'\\]*)*'|"[^"\\]*(?:\\.[^"\\]*)*"|`[^`]*`|(?:#|--(?=\s))[^\n]*|/\*m?!\d*|/\*.*?\*/""", re.DOTALL
)
_CALL = re.compile(r"(?<![\w$.@])(?:call|execute)(?![\w$])")
_END = re.compile(r"(?<![\w$.@])end(?![\w$])")
_MAY_ROLL_BACK = re.compile(r"(?<![\w$.@])(?:rollback(?!\s+(?:work\s+)?to\b)|execute)(?![\w$])")

# By the location of a database: whether it has a suspect procedure, or a branch there has had a call.
_counts_at_start: dict[tuple[str, str], bool] = {}


def _code_with_call(sql: str | bytes | bytearray) -> str:
    """The text without quotes and comments. Empty unless it may call a procedure, or has a compound statement."""
    text = sql if isinstance(sql, str) else sql.decode("latin-1")
    if _is_data_statement(text):
        return ""
    text = text.lower()
    if "call" not in text and "execute" not in text and "end" not in text.partition(";")[2]:
        return ""
    # The second reading is that of NO_BACKSLASH_ESCAPES. A server refuses one that leaves a quote open.
    for reading in (text, text.replace("\\", " ")):
        code = _NOT_CODE.sub(" ", reading).rstrip("; \t\r\n")
        is_valid = reading is text or not {"'", '"'} & set(code)
        if is_valid and not _is_data_statement(code) and (_CALL.search(code) or _is_compound(code)):
            return code
    return ""


def _is_data_statement(text: str) -> bool:
    """EXECUTE can be a name in one."""
    return ";" not in text and bool(_DATA_STATEMENT.match(text))


def _is_compound(code: str) -> bool:
    """Each compound statement that runs anything has END after a semicolon, in any sql_mode."""
    return bool(_END.search(code.partition(";")[2]))


class ProcedureWatch:
    def __init__(self, driver: Driver, location: tuple[str, str]):
        self._driver, self._location = driver, location
        self._rollbacks_before: int | None = None
        self._has_call = self._has_suspect_text = False

    def start(self, *, sees_statements: bool) -> Steps[None]:
        self._has_call = not sees_statements
        if self._has_call or _counts_at_start.get(self._location, True):
            self._rollbacks_before = yield from self._count_rollbacks()

    def check(self) -> Steps[None]:
        # At the start, the search would take the branch's snapshot in MySQL.
        if self._location not in _counts_at_start:
            _counts_at_start.setdefault(self._location, (yield from self._find_suspect()))
        if not self._has_call or (yield from self._count_rollbacks()) <= (self._rollbacks_before or 0):
            return
        if self._rollbacks_before is not None:
            raise Refusal(_REASON, "25000")
        if self._has_suspect_text or (yield from self._find_suspect()):
            raise Refusal(_UNCOUNTED_REASON, "25000", retryable=True)

    def see(self, sql: str | bytes | bytearray) -> None:
        if code := _code_with_call(sql):
            self._has_call = _counts_at_start[self._location] = True
            self._has_suspect_text |= bool(_MAY_ROLL_BACK.search(code))

    def _find_suspect(self) -> Steps[bool]:
        return bool((yield from self._driver.execute(_FIND_PROCEDURE)).rows)

    def _count_rollbacks(self) -> Steps[int]:
        rows = (yield from self._driver.execute("SHOW SESSION STATUS LIKE 'Com_rollback'")).rows
        return int(rows[0][1]) if rows else 0
