"""Watches SQLAlchemy's objects up to their flush. No connection shows them, and a later flush commits alone."""

from __future__ import annotations

import functools
import weakref
from importlib import import_module
from typing import Any

from ..._adapters._internals import Internals, missing
from ..._rpc._calls import Steps
from ..._transaction._scope import Failure, Scope, current_scope
from ._objects import Objects, resources

_UNFLUSHED = "{}: a session has unflushed changes at the end of the transaction: commit or roll back before that"
_INTERNALS = Internals(
    "sqlalchemy",
    "2.1",
    lambda orm: [
        *missing(orm.Session, _before_attach=3, _after_attach=3, _expunge_states=3),
        *missing(orm.InstanceState, "_deleted", _modified_event=4, _expire=3),
    ],
)

_watchers: weakref.WeakKeyDictionary[Any, weakref.ref[Scope]] = weakref.WeakKeyDictionary()
"""For each session, the transaction in which it was last changed."""


@functools.cache
def watch_sessions() -> None:
    """SQLAlchemy has no event for a deletion, or for a change of any attribute, before the flush."""
    orm = import_module("sqlalchemy.orm")
    _INTERNALS.require(orm)
    before_attach, modified_event = orm.Session._before_attach, orm.InstanceState._modified_event

    @functools.wraps(before_attach)
    def attach(session: Any, state: Any, *arguments: Any, **options: Any) -> Any:
        _before_change(session, state)
        return before_attach(session, state, *arguments, **options)

    @functools.wraps(modified_event)
    def modify(state: Any, *arguments: Any, **options: Any) -> Any:
        _before_change(None, state)
        return modified_event(state, *arguments, **options)

    orm.Session._before_attach, orm.InstanceState._modified_event = attach, modify
    listen = import_module("sqlalchemy.event").listen
    listen(orm.Session, "before_flush", _before_flush)
    listen(orm.Session, "after_flush", _after_flush)
    listen(orm.Session, "before_commit", _refuse_late_commit)


def _open_scope() -> Scope | None:
    scope = current_scope.get()
    return None if scope is None or scope.is_closed else scope


def _before_change(new_session: Any, state: Any) -> None:
    if (scope := _open_scope()) is not None:
        Objects.of(scope).record_change(state)
        _watch(scope, state.session if new_session is None else new_session)


def _before_flush(session: Any, *_: object) -> None:
    if (scope := _open_scope()) is not None:
        Objects.of(scope).record_unflushed(session)


def _after_flush(session: Any, flush: Any) -> None:
    if (scope := _open_scope()) is not None:
        Objects.of(scope).record_flush(session, list(flush.states))


def _refuse_late_commit(session: Any) -> None:
    """A task that has outlived the transaction would take the commit of its emptied session for a success."""
    scope = current_scope.get()
    if scope is not None and scope.is_closed and Objects.of(scope).has_rolled_back(session):
        scope.require_open("the commit of a session")


def _watch(scope: Scope, session: Any) -> None:
    if session is None or _watchers.get(session) == weakref.ref(scope):
        return
    _watchers[session] = weakref.ref(scope)
    scope.closers.append(functools.partial(_refuse_unflushed, scope, session))


def _refuse_unflushed(scope: Scope, session: Any) -> Steps[None]:
    for changed in (*session.new, *session.deleted, *filter(session.is_modified, session.dirty)):
        if resource := resources.get(session.get_bind(type(changed)).dialect):
            scope.fail(Failure(_UNFLUSHED.format(resource)))
    yield from ()
