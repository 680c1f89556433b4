"""Selects the adapter for a driver's connection."""

from __future__ import annotations

import inspect
from typing import Any

from .._core._proxies import is_for_asyncio
from .._db._drivers import (
    Driver,
    Sqlite,
    libraries,
    type_name,
)
from ._asyncmy import Asyncmy
from ._asyncpg import Asyncpg
from ._mysql_drivers import Mysql, Pymysql
from ._psycopg import Psycopg
from ._psycopg2 import Psycopg2

_BLOCKING: dict[str, type[Driver]] = {
    "psycopg2": Psycopg2,
    "pymysql": Pymysql,
    "MySQLdb": Mysql,
    "mysql": Mysql,
    "sqlite3": Sqlite,
}
USE_ASYNCMY = "For MariaDB and MySQL with asyncio, use asyncmy, whose URLs in SQLAlchemy begin with mysql+asyncmy://"


def driver_for(raw: Any) -> Driver:
    """Raises `TypeError` for a pool, an engine, a cursor, a URL, or an unknown library for asyncio."""
    if callable(getattr(raw, "cursor", None)):
        found = libraries(raw)
        if hasattr(raw, "pgconn"):
            return Psycopg(raw)
        if "asyncpg" in found:
            return Asyncpg(raw)
        if "asyncmy" in found:
            return Asyncmy(raw)
        is_async = is_for_asyncio(raw) or inspect.iscoroutinefunction(getattr(raw, "commit", None))
        if not is_async and not getattr(raw, "async_", False):
            return next((kind for name, kind in _BLOCKING.items() if name in found), Driver)(raw)
    hint = f". {USE_ASYNCMY}" if _is_other_async_mysql(raw) else ""
    raise TypeError(
        "expected one connection of psycopg 3 or 2, asyncpg, PyMySQL, asyncmy or sqlite3, or over one of these a "
        f"Session or Connection of SQLAlchemy or Django's `connection`; got {type_name(raw)}{hint}"
    )


def _is_other_async_mysql(raw: object) -> bool:
    found = libraries(raw)
    if found & {"mysql", "mariadb"}:
        # These packages have blocking connections too.
        return is_for_asyncio(raw)
    return "aiomysql" in found
