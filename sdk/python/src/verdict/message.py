"""Messages that are sent if, and only if, a local transaction commits."""

from __future__ import annotations

import time
import uuid
from collections.abc import Coroutine
from typing import Any

from ._adapters._sessions import open_session, resolve_scope
from ._participant._rules import State
from ._rpc._calls import Calls, Steps, run, run_async
from ._saga._saga import BaseSaga
from ._transaction._awaiting import PendingCall, must_be_awaited, returns_coroutine
from .types import Existing

_INSERT = "INSERT INTO verdict_branch (xid, number, state, payload, keep_until_ms) VALUES (?, 1, ?, ?, ?)"


class _BaseMessage:
    def __init__(self, calls: Calls, key: str, sender: str, time_limit: float):
        self._saga = BaseSaga(calls, key, time_limit)
        self._saga._sender_commits = True
        self._saga.pivot(sender, b"")
        self._time_limit = time_limit or 60
        self._record_by = 0.0
        self._is_prepared = False

    @property
    def xid(self) -> uuid.UUID:
        """The id of the message's saga."""
        return self._saga.xid

    def to(self, resource: str, payload: object) -> None:
        """Adds a receiver. The payload is its step, which is repeated until it is done."""
        if self._record_by:
            raise ValueError("add all receivers before `prepare`")
        self._saga.retriable(resource, payload, after=[])

    def _prepare(self) -> Steps[None]:
        self._record_by = self._record_by or time.time() + self._time_limit
        found = yield from self._saga._send("SUBMITTED")
        if found.xid != self.xid:
            raise Existing(found)
        self._is_prepared = True

    def _record(self, connection: Any, *, is_async: bool) -> Steps[None]:
        if not self._is_prepared:
            raise ValueError("the message is not prepared, so it would never be sent: call `prepare` first")
        driver = (yield from open_session(connection, is_async=is_async, user="Client")).driver
        if (yield from driver.lacks_transaction()):
            raise ValueError("the connection has no transaction: record the message in the one that does the work")
        xid = self.xid.bytes
        yield from driver.execute(_INSERT, xid, int(State.COMMITTED), b"", int.from_bytes(xid[:6], "big"))
        # The row that bars a late record is not kept for ever.
        if time.time() > self._record_by:
            raise TimeoutError("the time limit of the message has passed: roll back")

    def _send(self) -> Steps[bool]:
        return self._is_prepared and bool((yield from self._saga._send("DECISION", needs_outcome=True)).decision)


class Message(_BaseMessage):
    """Call `prepare`, then `record` in the local transaction, and `send` after its commit or rollback."""

    def prepare(self) -> None:
        """Registers the message. Raises `Existing` if another one has the key: then do not repeat the work."""
        run(self._prepare())

    def record(self, connection: Any) -> None:
        """Makes the connection's transaction decide the message. After an error, roll back.

        The connection is one that `Outbox` takes, to the database of the sender's branch table.
        """
        run(self._record(connection, is_async=False))

    def send(self) -> bool:
        """Returns whether the local transaction has committed, without waiting for the receivers.

        Without this call, or after `Unknown`, the cluster finds that out at the time limit.
        """
        return run(self._send())


class AsyncMessage(_BaseMessage):
    """A `Message` for asyncio."""

    _recording: PendingCall | None = None

    async def prepare(self) -> None:
        """Like `Message.prepare`."""
        await run_async(self._prepare())

    @returns_coroutine
    def record(self, connection: Any) -> Coroutine[Any, Any, None]:
        """Like `Message.record`. If it is not awaited, `send` raises `RuntimeError`."""
        self._recording = PendingCall("AsyncMessage.record")
        return self._recording.coroutine(self._record(resolve_scope(connection), is_async=True))

    @must_be_awaited
    async def send(self) -> bool:
        """Like `Message.send`."""
        is_sent = await run_async(self._send())
        if not is_sent and self._recording and not self._recording.has_started:
            raise RuntimeError("the message is not sent, because AsyncMessage.record was not awaited")
        return is_sent
