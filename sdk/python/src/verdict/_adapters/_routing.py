"""Sessions of SQLAlchemy whose `get_bind` sends reads to a replica. A branch is on the engine that takes the writes."""

from __future__ import annotations

import functools
from collections.abc import Callable
from importlib import import_module
from typing import Any

from .._db._patches import Patches

_WRITES_ELSEWHERE = (
    "the session reads {} from the enlisted engine, and would write it outside of the transaction: "
    "enlist a Session that is bound to the engine for writes"
)


def find_writer(session: Any) -> Any:
    """None unless the session has different default engines for reads and writes."""
    if not _has_router(session):
        return None
    reader, writer = (_ask(session, session.get_bind, None, writes=each) for each in (False, True))
    return None if reader is None or writer is reader else writer


def route_to_branch(session: Any, engine: Any, patches: Patches) -> None:
    """Reads join the branch: a replica would not see its writes, nor take its locks. Text may also be a write."""
    if not _has_router(session):
        return
    get_bind = session.get_bind
    reader = _ask(session, get_bind, None, writes=False)

    def route(*arguments: Any, **options: Any) -> Any:
        chosen, mapper = get_bind(*arguments, **options), arguments[0] if arguments else options.get("mapper")
        if chosen.engine is engine:
            return chosen
        if session._flushing or getattr(options.get("clause"), "is_dml", False):
            if mapper is not None and _ask(session, get_bind, mapper, writes=False) is engine:
                raise ValueError(_WRITES_ELSEWHERE.format(getattr(mapper, "class_", mapper).__name__))
        elif reader not in (None, engine) and chosen.engine.url.database == reader.engine.url.database:
            return engine if _ask(session, get_bind, mapper, writes=True) is engine else chosen
        return chosen

    patches.replace(session, "get_bind", route)


def _has_router(session: Any) -> bool:
    plain = import_module("sqlalchemy.orm").Session.get_bind
    return hasattr(session, "_flushing") and type(session).get_bind is not plain


def _ask(session: Any, get_bind: Callable[..., Any], mapper: Any, *, writes: bool) -> Any:
    """The engine for a read or a write. A router looks at the statement, or at whether the session is flushing."""
    with Patches() as patches:
        patches.replace(session, "_flushing", writes)
        try:
            return get_bind(mapper=mapper, clause=_statement(writes))
        except Exception:
            # It needs a mapper, or a table that it knows.
            return None


@functools.cache
def _statement(writes: bool) -> Any:
    sqlalchemy = import_module("sqlalchemy")
    table = sqlalchemy.Table("verdict", sqlalchemy.MetaData(), sqlalchemy.Column("id", sqlalchemy.Integer))
    return table.update() if writes else table.select()
