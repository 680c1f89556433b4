"""Recognizes what the application passes as its connection: that of a driver, or an object of a framework."""

from __future__ import annotations

import contextlib
from typing import Any

from .._core._proxies import is_for_asyncio
from .._db._drivers import libraries, type_name
from .._db._patches import Patches
from .._rpc._calls import Steps
from . import _sqlalchemy
from ._django import DjangoSession, find_owner
from ._libraries import driver_for
from ._psycopg import AdaptedPsycopg
from ._session import DatabaseSession
from ._sqlalchemy import SqlAlchemySession


def open_session(given: Any, *, is_async: bool, user: str) -> Steps[DatabaseSession]:
    """Raises `TypeError` if the connection can't be used. `user` is the name of the calling class, without `Async`."""

    def require(is_given_async: bool) -> None:
        if is_given_async and not is_async:
            raise TypeError(f"{type_name(given)} is for asyncio: use verdict.Async{user}, and await its methods")
        if is_async and not is_given_async:
            raise TypeError(f"{type_name(given)} is not for asyncio: use verdict.{user}")

    found = libraries(given)
    if "sqlalchemy" in found:
        given = resolve_scope(given)
        if hasattr(given, "begin_nested"):
            require(is_for_asyncio(given))
            session = yield from SqlAlchemySession.open(given, is_async)
            require(session.driver.is_async)
            return session
        pooled, given = given, getattr(given, "driver_connection", given)
        # Inside `run_sync`, a pooled connection makes psycopg's coroutines blocking. Elsewhere SQLAlchemy raises.
        if not is_async and hasattr(given, "pgconn") and driver_for(given).is_async:
            return DatabaseSession(AdaptedPsycopg(pooled))
    if "django" in found and hasattr(given, "in_atomic_block"):
        require(False)
        return DjangoSession(given)
    driver = driver_for(given)
    require(driver.is_async)
    owner = None if is_async else find_owner(given)
    return DatabaseSession(driver) if owner is None else DjangoSession(owner)


def resolve_scope(given: Any) -> Any:
    """The current session of a scoped session. Anything else stays as it is."""
    return given() if "sqlalchemy" in libraries(given) and hasattr(given, "session_factory") else given


def block_writes(given: Any) -> Patches:
    """Until the result is closed, nothing takes effect on this connection for asyncio."""
    patches = Patches()
    if "sqlalchemy" in libraries(given):
        _sqlalchemy.block_writes(given, patches)
    else:
        # `open_session` reports a wrong type, and a connection that its pool has taken back.
        with contextlib.suppress(Exception):
            if (driver := driver_for(given)).is_async:
                driver.block_writes(patches)
    return patches
