"""Takes an object of SQLAlchemy back to before its flush, even if its session has committed or closed since."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import Any

_NEVER_LOADED = ("dynamic", "write_only")


def is_unflushed(state: Any) -> bool:
    session = state.session
    if state.key is None:
        return session is not None
    return bool(state.modified) or (session is not None and state in session._deleted)


def expire(state: Any) -> None:
    """Unlike the session's method, this does not cascade, and accepts a detached object."""
    session = state.session
    state._expire(state.dict, set() if session is None else session.identity_map._modified)


def expire_flushed(session: Any) -> None:
    """Any object may have got its values from aborted work. A change that the work has not touched stays."""
    for state in session.identity_map.all_states():
        if not is_unflushed(state):
            expire(state)


def restore_all(snapshots: dict[Any, Snapshot]) -> None:
    # A new object may have the key of a deleted one, so it leaves the session first.
    for state, snapshot in sorted(snapshots.items(), key=lambda each: each[1].key is not None):
        snapshot.restore(state)


def plan_undo(session: Any) -> Callable[[], None]:
    """For a session that has flushed, and is about to commit. The result does what its rollback would do now."""
    root = session.get_transaction()
    keys = {state: state.key for state in (*root._dirty, *root._deleted)}
    keys |= {state: first for state, (first, _) in root._key_switches.items()}
    keys |= dict.fromkeys(root._new)
    snapshots = {state: Snapshot.take(session, state, key) for state, key in keys.items()}

    def undo() -> None:
        restore_all(snapshots)
        expire_flushed(session)

    return undo


@dataclass(frozen=True)
class Snapshot:
    key: Any
    """None for a new object."""
    values: dict[str, Any]
    """Those of a new object. A commit expires them, and after an abort no row has them."""
    session: weakref.ref[Any]
    identity_map: weakref.ref[Any]
    """A session gets another one when it closes."""

    @classmethod
    def take(cls, session: Any, state: Any, key: Any) -> Snapshot:
        values = _loaded_values(state) if key is None else {}
        return cls(key, values, weakref.ref(session), weakref.ref(session.identity_map))

    def restore(self, state: Any) -> None:
        instance = state.obj()
        # Without a key, its session's own rollback has restored it.
        if instance is None or state.key is None:
            return
        if self.key is None:
            self._make_transient(state, instance)
        else:
            self._make_stored(state, instance)

    def _make_transient(self, state: Any, instance: object) -> None:
        attributes = import_module("sqlalchemy.orm.attributes")
        expire(state)
        import_module("sqlalchemy.orm").make_transient(instance)
        for name, value in self.values.items():
            attributes.set_committed_value(instance, name, value)
            # A flush writes only the links that it takes for new.
            state.committed_state[name] = attributes.NO_VALUE
        state.modified = True

    def _make_stored(self, state: Any, instance: object) -> None:
        session = self._open_session() if state._deleted else state.session
        if session is not None:
            session.identity_map.safe_discard(state)
        state.key = self.key
        if state._deleted:
            state._deleted, state.session_id = False, None
            if session is not None:
                session._after_attach(state, instance)
        if session is not None:
            session.identity_map.replace(state)
        expire(state)

    def _open_session(self) -> Any:
        session = self.session()
        return session if session is not None and session.identity_map is self.identity_map() else None


def _loaded_values(state: Any) -> dict[str, Any]:
    loaded, mapper = state.dict, state.mapper
    values = {each.key: loaded[each.key] for each in mapper.column_attrs if each.key in loaded}
    for link in mapper.relationships:
        if link.key in loaded and link.lazy not in _NEVER_LOADED:
            value = loaded[link.key]
            values[link.key] = list(value._sa_adapter) if link.uselist else value
    return values
