"""Changes to the application's objects that last while its connection is enlisted."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from .._rpc._calls import Steps

MUST_NOT_END = "the application must not end the transaction"
NOT_ENLISTED = "the connection is not enlisted yet: await `enlist_database` before you use it"


class EndHandler(Protocol):
    """What a branch does when the application calls its library's `commit`, `rollback` or `close`."""

    def is_enlisted(self) -> bool:
        """False once the application has dropped the transaction without ending it."""

    def refuse_commit(self) -> Exception:
        """The branch can no longer commit. Returns the error to raise."""

    def roll_back_early(self) -> Steps[None]:
        """The branch can no longer commit, and rolls back."""

    def restart(self) -> Steps[None]:
        """Begins a transaction that holds the application's later statements, and never commits."""


def _remove_attribute(target: Any, name: str) -> None:
    try:
        delattr(target, name)
    except AttributeError:
        # A connection of mysqlclient refuses `del`.
        del vars(target)[name]


class Patches:
    """`close` undoes them. An `ExitStack` would cost several times as much."""

    def __init__(self) -> None:
        self._undo: list[tuple[Callable[..., object], tuple[object, ...]]] = []

    def __enter__(self) -> Patches:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def callback(self, undo: Callable[..., object], *arguments: object) -> None:
        self._undo.append((undo, arguments))

    def close(self) -> None:
        while self._undo:
            undo, arguments = self._undo.pop()
            try:
                undo(*arguments)
            except BaseException:
                self.close()
                raise

    def replace(self, target: Any, name: str, value: object) -> None:
        """Sets an attribute of one instance, also over a method of its class."""
        if hasattr(target, "__dict__") and name not in vars(target):
            self.callback(_remove_attribute, target, name)
        else:
            self.callback(setattr, target, name, getattr(target, name))
        setattr(target, name, value)
