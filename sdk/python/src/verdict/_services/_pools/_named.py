"""Selects the adapter for the engine, pool or alias that the application names."""

from __future__ import annotations

from typing import Any

from ..._db._drivers import libraries, type_name
from ..._rpc._calls import Calls
from ..._transaction._executors import follow_into_executors
from ..._transaction._scope import is_for_async
from ._asyncpg import name_asyncpg_pool
from ._django import name_alias
from ._psycopg import name_psycopg_pool
from ._sqlalchemy import name_engine


def name_database(calls: Calls, resource: str, database: Any) -> None:
    def require(*, is_async: bool) -> None:
        if is_async != is_for_async(calls):
            raise TypeError(f"name {type_name(database)} with a verdict.{'AsyncClient' if is_async else 'Client'}")

    follow_into_executors()
    found = libraries(database)
    if isinstance(database, str):
        require(is_async=False)
        name_alias(calls, resource, database)
    elif "sqlalchemy" in found and hasattr(database, "dispose") and hasattr(database, "dialect"):
        require(is_async=database.dialect.is_async)
        name_engine(calls, resource, getattr(database, "sync_engine", database))
    elif "psycopg_pool" in found:
        require(is_async=hasattr(database, "__aenter__"))
        name_psycopg_pool(calls, resource, database)
    elif "asyncpg" in found and hasattr(database, "acquire"):
        require(is_async=True)
        name_asyncpg_pool(calls, resource, database)
    else:
        raise TypeError(
            "expected an engine of SQLAlchemy, a pool of psycopg or asyncpg, or an alias of Django; "
            f"got {type_name(database)}"
        )
