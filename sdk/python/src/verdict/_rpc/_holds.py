"""Tells the cluster that this application is alive, while transactions may have prepared branches and take long."""

from __future__ import annotations

import contextlib
import functools
import os
import time
import uuid
import weakref
from collections.abc import Callable
from typing import Any

import grpc

from .._core._logs import log
from ..types import new_xid
from . import _api
from ._channels import Channels
from ._dating import XidClock
from ._redials import Redials

# The time before the first hold, and between two.
_HOLD_EVERY = 0.4
_XIDS_PER_CALL = 4096
# How long a dropped transaction is held if other code may commit it: the default of `timeouts.grace`.
_LINGER = 90.0
_MAX_LINGERING = 1024
# If threads wait this long for the GIL, holds may come too late, and each retry would be aborted as well.
_MAX_LAG = 0.1
_MARK = bytes([0x7F, 0xD1])


def marked_xid(now_ms: int, random: bytes) -> uuid.UUID:
    """The mark lets the cluster abort the transaction if its holds stop. `random` has 7 bytes."""
    return uuid.UUID(bytes=now_ms.to_bytes(6, "big") + _MARK + bytes([0xB0, 0x1C | random[0] & 3]) + random[1:])


class Holds:
    """The transactions that one client holds."""

    def __init__(self, channels: Channels, members: Callable[[], list[str]], clock: XidClock, redials: Redials):
        self._channels, self._members, self._clock = channels, members, clock
        self._held: dict[Hold, int] = {}
        """Each with its process: a forked one must not hold the transactions of its parent."""
        self._next_at = 0.0
        self._redials = redials
        self._unanswered: set[str] = set()
        """Nodes that have not replied since their last hold."""
        self._pauses: dict[str, float] = {}
        """Until when overloaded nodes want no holds."""
        self._has_warned = False
        channels.background.add(self._send_due)

    def new_xid(self) -> uuid.UUID:
        is_busy = self._channels.background.lag() > _MAX_LAG
        if not is_busy and self._channels.background.start():
            self._has_warned = False
            return marked_xid(self._clock.now_ms(), os.urandom(7))
        if not self._has_warned:
            self._has_warned = True
            why = "the interpreter is too busy" if is_busy else "could not start the thread"
            log.warning("%s for holds: if this process dies, locks stay for timeouts.grace", why)
        return new_xid(self._clock.now_ms())

    def add(self, hold: Hold) -> None:
        self._held[hold] = os.getpid()
        self._channels.background.start()

    def remove(self, hold: Hold) -> None:
        self._held.pop(hold, None)

    def _send_due(self, now: float) -> float:
        for hold, process in self._held.copy().items():
            is_for_others = not hold.has_sessions and not hold.has_key
            may_linger = is_for_others and now - hold.since < _LINGER and len(self._held) <= _MAX_LINGERING
            if process != os.getpid() or (hold.owner() is None and not may_linger):
                self.remove(hold)
        held = self._held.copy()
        due = max(min((hold.since for hold in held), default=now) + _HOLD_EVERY, self._next_at)
        if now < due:
            return due
        xids = [hold.xid.bytes for hold in held]
        # All members get it: a silent leader would swallow it, and the next one would abort the transactions.
        for node in self._members():
            if now < self._pauses.get(node, 0):
                continue
            if node in self._unanswered and self._redials.is_due(node):
                self._channels.background.submit(functools.partial(self._redial, node, xids[:_XIDS_PER_CALL]))
            self._unanswered.add(node)
            for first in range(0, len(xids), _XIDS_PER_CALL):
                part = xids[first : first + _XIDS_PER_CALL]
                self._channels.background.submit(functools.partial(self._send, node, part))
        self._next_at = now + _HOLD_EVERY
        return self._next_at

    def _send(self, node: str, xids: list[bytes]) -> None:
        # OSError: the files for TLS are being replaced. ValueError: the client was closed meanwhile.
        with contextlib.suppress(OSError, ValueError):
            if self._call(self._channels.get(node, "holds"), node, xids):
                self._unanswered.discard(node)

    def _redial(self, node: str, xids: list[bytes]) -> None:
        def is_better(fresh: Any) -> bool:
            return self._call(fresh, node, xids) and node in self._unanswered

        with contextlib.suppress(OSError):
            for _ in self._redials.turns(node):
                if self._channels.redial(node, "holds", is_better) or node not in self._unanswered:
                    self._unanswered.discard(node)
                    break

    def _call(self, channel: Any, node: str, xids: list[bytes]) -> bool:
        """Returns whether the node has replied, perhaps with an error."""
        channels, sent_at = self._channels, time.monotonic()
        send, request = channels.stub(channel, "Holds", "Hold"), _api.message("HoldRequest")(xids=xids)
        try:
            reply = send(request, timeout=channels.background.call_timeout(), metadata=channels.metadata)
        except grpc.RpcError as error:
            return bool(error.trailing_metadata())
        if reply.pause_ms:
            self._pauses[node] = sent_at + reply.pause_ms / 1000
        return True


class Hold:
    """The xid of a transaction, and whether it is held."""

    def __init__(self, holds: Holds, owner: object):
        self.xid, self.owner = holds.new_xid(), weakref.ref(owner)
        self.since = 0.0
        self.has_sessions = False
        """Then only the owner can commit."""
        self.has_key = False
        self._holds, self._has_ended = holds, False

    def cover_key(self) -> bool:
        """Holds the transaction until it ends or is dropped. Returns False if holds cannot be relied on."""
        self.has_key = self.xid.bytes[6:8] == _MARK
        if self.has_key:
            self._start()
        return self.has_key

    def hand_out(self) -> None:
        """Other code gets the xid, and may prepare a branch at any time."""
        if not self._has_ended:
            self._start()

    def begin_commit(self) -> None:
        if self.has_sessions or self.since:
            self._start()

    def end(self) -> None:
        self._has_ended = True
        self._holds.remove(self)

    def _start(self) -> None:
        self.since = self.since or time.monotonic()
        self._holds.add(self)
