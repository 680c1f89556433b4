"""Finds a statement that ends the transaction in a text for PostgreSQL, outside of its strings, names and comments."""

from __future__ import annotations

import re
from collections.abc import Iterator

_SINGLE_DATA_STATEMENT = re.compile(r"\s*(?:select|insert|update|delete|with)\s[^;]*;?\s*", re.IGNORECASE)
_TOKEN = re.compile(
    r"""--[^\n\r]* | /\* | e'(?:[^'\\]|\\.|'')*' | '[^']*' | "[^"]*" | (\$(?:[^\W\d]\w*)?\$).*?\1 | [\w$]+ | \S""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
_COMMENT_MARK = re.compile(r"/\*|\*/")
_ENDS = re.compile(r"(commit|end|abort|prepare transaction|rollback(?!( work| transaction)? to ))( |$)")
# These first tokens of a statement show what it does.
_ENOUGH_TOKENS = 4


def ends_transaction(sql: str) -> bool:
    if _SINGLE_DATA_STATEMENT.fullmatch(sql):
        return False
    return any(_ENDS.match(" ".join(tokens[:_ENOUGH_TOKENS])) for tokens in _statements(sql))


def _statements(sql: str) -> Iterator[list[str]]:
    tokens: list[str] = []
    # The body of a function, from BEGIN ATOMIC to END, has semicolons of its own.
    is_in_function = False
    for token in _tokens(sql):
        if token == ";" and not is_in_function:
            yield tokens
            tokens = []
            continue
        tokens.append(token)
        if tokens[0] == "create" and tokens[-2:] == ["begin", "atomic"]:
            is_in_function = True
        elif tokens[-2:] in ([";", "end"], ["atomic", "end"]):
            is_in_function = False
    yield tokens


def _tokens(sql: str) -> Iterator[str]:
    position = 0
    while found := _TOKEN.search(sql, position):
        position = found.end()
        if found[0] == "/*":
            position = _end_of_comment(sql, position)
        elif not found[0].startswith("--"):
            yield found[0].lower()


def _end_of_comment(sql: str, start: int) -> int:
    """Comments nest."""
    depth = 1
    for mark in _COMMENT_MARK.finditer(sql, start):
        depth += 1 if mark[0] == "/*" else -1
        if depth == 0:
            return mark.end()
    return len(sql)
