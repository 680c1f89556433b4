"""Objects that a SQLAlchemy session has not flushed. No connection shows them, and a later flush commits alone."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from importlib import import_module
from typing import Any

from ..._adapters._internals import Internals, missing
from ..._rpc._calls import Steps
from ..._transaction._scope import Failure, Scope, current_scope

_UNFLUSHED = "{}: a session has unflushed changes at the end of the transaction: commit or roll back before that"
_INTERNALS = Internals(
    "sqlalchemy",
    "2.0 to 2.1",
    lambda orm: [*missing(orm.Session, _before_attach=3), *missing(orm.InstanceState, _modified_event=4)],
)

resources: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
"""By the dialect of a named engine."""
_watchers: weakref.WeakKeyDictionary[Any, weakref.ref[Scope]] = weakref.WeakKeyDictionary()
"""For each session, the transaction in which it was last changed."""


@functools.cache
def watch_sessions() -> None:
    """SQLAlchemy has no event for a deletion, or for a change of any attribute, before the flush."""
    orm = import_module("sqlalchemy.orm")
    _INTERNALS.require(orm)
    orm.Session._before_attach = _watching(orm.Session._before_attach, lambda session: session)
    orm.InstanceState._modified_event = _watching(orm.InstanceState._modified_event, lambda state: state.session)


def _watching(method: Callable[..., Any], session_of: Callable[[Any], Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def watched(owner: Any, *arguments: Any, **options: Any) -> Any:
        if (scope := current_scope.get()) is not None:
            _watch(scope, session_of(owner))
        return method(owner, *arguments, **options)

    return watched


def _watch(scope: Scope, session: Any) -> None:
    if session is None or scope.is_closed or _watchers.get(session) == weakref.ref(scope):
        return
    _watchers[session] = weakref.ref(scope)
    scope.closers.append(functools.partial(_refuse_unflushed, scope, session))


def _refuse_unflushed(scope: Scope, session: Any) -> Steps[None]:
    for changed in (*session.new, *session.deleted, *filter(session.is_modified, session.dirty)):
        if resource := resources.get(session.get_bind(type(changed)).dialect):
            scope.fail(Failure(_UNFLUSHED.format(resource)))
    yield from ()
