"""anyio cancels a task again at each wait, until the task has left the cancelled scope."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import sys
from typing import Any

from ..types import CancelledAfterCommit


def shield_from_anyio() -> contextlib.AbstractContextManager[object]:
    anyio = sys.modules.get("anyio")
    return contextlib.nullcontext() if anyio is None else anyio.CancelScope(shield=True)


def pass_commit_through_scopes() -> None:
    """Call it before the task gets `CancelledAfterCommit`.

    The exit of a session or another `async with` block waits, so a new cancellation replaces that error. The scope
    would swallow the cancellation, and report a timeout of committed work. So it raises the replaced error instead.
    """
    backend = sys.modules.get("anyio._backends._asyncio")
    state = getattr(backend, "_task_states", {}).get(asyncio.current_task())
    scope = getattr(state, "cancel_scope", None)
    while scope is not None:
        # `with` has looked up `__exit__` already, and the scope accepts no attributes.
        if vars(type(scope)).get("__setattr__") is not _set_or_report:
            scope.__class__ = _reporting(scope.__class__)
        scope = getattr(scope, "_parent_scope", None)


def _set_or_report(scope: object, name: str, value: object) -> None:
    # A scope sets this last in its exit, if it swallows the cancellation.
    if name == "_cancelled_caught" and (replaced := _replaced_commit()) is not None:
        raise replaced
    object.__setattr__(scope, name, value)


@functools.cache
def _reporting(kind: Any) -> type:
    return type(kind.__name__, (kind,), {"__slots__": (), "__setattr__": _set_or_report})


def _replaced_commit() -> CancelledAfterCommit | None:
    error = sys.exception()
    while isinstance(error, asyncio.CancelledError):
        error = error.__context__
    return error if isinstance(error, CancelledAfterCommit) else None
