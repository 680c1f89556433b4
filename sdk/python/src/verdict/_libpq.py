"""Sends statements on a connection of psycopg 3 without a cursor. That costs less, and adds no BEGIN."""

from __future__ import annotations

from typing import Any

import psycopg
from psycopg import generators, pq

from ._calls import Steps
from ._parallel import SENT


def exchange(connection: Any, sql: str, *, is_async: bool) -> Steps[tuple[list[tuple[Any, ...]], str]]:
    """Returns the rows of the last statement as text, and its command tag. `sql` is ASCII."""
    pgconn = connection.pgconn
    yield connection.lock.acquire()
    try:
        pgconn.send_query(sql.encode())
        if not is_async:
            yield SENT
        results = yield connection.wait(generators.execute(pgconn))
    except BaseException:
        # After a signal's exception, the unread reply would make each later statement fail.
        if pgconn.transaction_status == pq.TransactionStatus.ACTIVE:
            pgconn.finish()
        raise
    finally:
        connection.lock.release()
    for result in results:
        if result.status == pq.ExecStatus.FATAL_ERROR:
            raise psycopg.errors.error_from_result(result, encoding=connection.info.encoding)
    last = results[-1]

    def read(row: int, column: int) -> str | bytes | None:
        value: bytes | None = last.get_value(row, column)
        if value is None or value.isascii():
            return value if value is None else value.decode()
        # SQL_ASCII leaves the bytes as they are.
        return value if connection.info.encoding == "ascii" else value.decode(connection.info.encoding)

    rows = [tuple([read(row, column) for column in range(last.nfields)]) for row in range(last.ntuples)]
    return rows, last.command_status.decode()
