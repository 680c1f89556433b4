"""Watching transactions. A watch survives the loss of nodes.

    node 2 ── 17 18 ✗        the stream breaks, or nothing arrives
    node 3 ───── 18 21 22 ─▶ the watch resumes after the last complete index, and drops repeated events
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
import uuid
import weakref
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio

from ._rpc import _api
from ._rpc._calls import Calls, Retry, Steps, read_error, refusal, run, run_async
from ._transaction._transaction import decision
from .types import Decision, Refused, Unknown

# A node sends at least a mark every second.
_EVENT_TIMEOUT = 2.0
_MAX_EXTRA_TIME = 6.0
_STEPS, _SETTLEMENTS = _api.enum("Transition.Step"), _api.enum("Settlement")


@dataclass(frozen=True)
class Transition:
    """A change of a transaction."""

    index: int
    """The index in the cluster's log. Several transitions may have the same one."""
    number: int
    """Its number among those with the same index, from 1. Filtered ones are counted, too."""
    at_ms: int
    """When it happened, in milliseconds since the epoch."""
    xid: uuid.UUID
    step: str
    """BEGUN, VOTING, DELEGATED, REFUSED, DECIDED, SETTLED, PROMISE_BROKEN or ENDED: see `Transition.Step` in verdict.proto."""
    resources: tuple[str, ...]
    """Those of the transaction's branches known at that time. For a change of one branch, only its resource."""
    branch: int | None
    """The number of the branch, with DELEGATED, REFUSED, SETTLED and PROMISE_BROKEN."""
    decision: Decision | None
    """The outcome, with DECIDED."""
    settlement: str
    """How the branch ended, with SETTLED: DONE, or as in `Settled`. Otherwise it is empty."""
    is_saga: bool


@dataclass(frozen=True)
class Gap:
    """The events from index `first` to `last` are no longer available. Some of those at `first` may have been delivered."""

    first: int
    last: int


@dataclass(frozen=True)
class Mark:
    """All events up to this index were delivered. Without `after`, the first event is a mark."""

    index: int


WatchEvent = Transition | Gap | Mark


class BaseWatch:
    """Which events were delivered, and which node sends the next ones."""

    _stream_type: Any

    def __init__(self, calls: Calls, xid: uuid.UUID | None, resource: str, outcome: str, after: int | None):
        self._calls = calls
        outcome_number = _api.value("Outcome", outcome or "OUTCOME_UNSPECIFIED")
        self._filter = _api.message("WatchFilter")(xid=xid.bytes if xid else b"", resource=resource, outcome=outcome_number)
        self._index, self._number = after, 0
        """All events up to this index were delivered, and of the next index, all transitions up to this number."""
        self._stream: Any = None
        self._node = random.randrange(len(calls.router.nodes))
        self._address = ""
        """Of the node that was called last."""
        self._failures = 0
        """Since the last new event."""
        self._failing_since: float | None = None
        """When the first attempt failed since a node last sent anything."""

    @property
    def last_index(self) -> int | None:
        """The last index whose events were all delivered. To resume later, pass it as `after`."""
        return self._index

    def close(self) -> None:
        """Ends the connection to the node. The next event opens another one."""
        if self._stream is not None:
            self._stream.call.cancel()
            self._stream = None

    def _next_steps(self) -> Steps[WatchEvent]:
        """Waits for the next event that was not delivered before."""
        while True:
            error = None
            try:
                if is_new := self._stream is None:
                    self._stream = self._stream_type(self._open())
                stream = self._stream
                if not is_new:
                    yield from self._calls.refresh_members(self._address)
                message = yield stream.read(self._read_timeout())
                if message is not None:
                    if is_new:
                        self._calls.router.learn(dict((yield stream.call.initial_metadata())))
                    if event := self._accept(message):
                        return event
                    continue
            except grpc.RpcError as failure:
                error = failure
            except BaseException:
                # An event that has arrived meanwhile is sent again.
                self.close()
                raise
            self.close()
            yield from self._move_on(error)

    def _read_timeout(self) -> float:
        """Grows while one node after the other fails: the cluster may be merely slow."""
        waited = time.monotonic() - self._failing_since if self._failing_since else 0
        return _EVENT_TIMEOUT + max(0, min(waited, self._calls.deadline - waited, _MAX_EXTRA_TIME))

    def _open(self) -> Any:
        path, request, reply = _api.method("Transactions", "Watch")
        channels = self._calls.channels
        nodes = self._calls.router.known()
        # Only in the first round, because a watch does not probe.
        for _ in range(len(nodes) - self._failures):
            self._node += nodes[self._node % len(nodes)] in self._calls.router.suspects
        self._address = nodes[self._node % len(nodes)]
        stub = channels.get(self._address, "streams").unary_stream(
            path, request_serializer=request.SerializeToString, response_deserializer=reply.FromString
        )
        return stub(request(filter=self._filter, after_index=self._index), metadata=channels.metadata)

    def _move_on(self, error: grpc.RpcError | None) -> Steps[None]:
        """Selects the next node after a pause. Raises an exception if no node was reachable until the deadline."""
        retry: Retry | str = Retry.ANYWHERE
        last = f"the stream ended, or nothing arrived for {_EVENT_TIMEOUT:.0f} s"
        if error is not None:
            self._calls.router.learn_from_error(error)
            retry, _ = read_error(error)
            if isinstance(retry, str):
                raise refusal(retry, error)
            last = error.details() or str(error)
        last = f"{self._address}: {last}"
        self._node = (self._node + 1) % len(self._calls.router.known())
        pause = min(0.01 * 2 ** min(self._failures, 16), 1) * random.uniform(0.5, 1)
        self._failures += 1
        now = time.monotonic()
        self._failing_since = self._failing_since or now
        waited = now - self._failing_since
        if waited + pause >= self._calls.deadline:
            self._failing_since = None
            if retry is Retry.LATER:
                raise Refused("OVERLOADED", last)
            raise Unknown(f"no node was reachable for {waited:.1f} s; last error: {last}")
        yield self._calls.channels.sleep(pause)

    def _accept(self, message: Any) -> WatchEvent | None:
        """Records an event as delivered. Returns None if it was delivered before, or if this version does not know it."""
        self._failing_since = None
        index, number, seen = message.index, message.number, self._index or 0
        if self._index is not None and index <= seen:
            return None
        event: WatchEvent | None = None
        match message.WhichOneof("event"):
            case "mark":
                event = Mark(index)
            case "gap":
                event = Gap(max(message.gap.first, seen + 1), index)
            case "transition" if index > seen + 1 or number > self._number:
                event = _transition(index, number, message.transition)
        if event or not message.more:
            self._index, self._number = (index - 1, number) if message.more else (index, 0)
        if event:
            self._failures = 0
        return event


class _Stream:
    """A stream that is cancelled if a read takes too long. gRPC has no timeout for a single message."""

    def __init__(self, call: Any):
        self.call = call
        self.read_by: float | None = None
        # The thread must not keep a watch alive that the application has dropped.
        threading.Thread(target=_cancel_if_silent, args=[weakref.ref(self)], name="verdict-watch", daemon=True).start()

    def read(self, timeout: float) -> Any:
        """Returns None at the end of the stream."""
        self.read_by = time.monotonic() + timeout
        try:
            return next(self.call, None)
        finally:
            self.read_by = None


def _cancel_if_silent(reference: weakref.ref[_Stream]) -> None:
    while (stream := reference()) is not None and stream.call.is_active():
        by = stream.read_by
        if by is not None and time.monotonic() > by:
            stream.call.cancel()
        del stream
        time.sleep(0.2)


class _AsyncStream:
    def __init__(self, call: Any):
        self.call = call

    async def read(self, timeout: float) -> Any:
        """Returns None at the end of the stream, or if the read takes too long."""
        try:
            message = await asyncio.wait_for(self.call.read(), timeout)
        except asyncio.TimeoutError:
            return None
        return None if message is grpc.aio.EOF else message


class Watch(BaseWatch):
    """An iterator over events of transactions, in the order of the log. It never ends, and delivers no transition twice.

    It raises `Unknown` if no node was reachable until the client's deadline, and `Refused` with OVERLOADED if none can take
    another watch. Continue with the same watch then: it goes on where it was.
    """

    _stream_type = _Stream

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> WatchEvent:
        return run(self._next_steps())


class AsyncWatch(BaseWatch):
    """A `Watch` for asyncio. If a task is cancelled while it waits for an event, no event is lost."""

    _stream_type = _AsyncStream

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> WatchEvent:
        return await run_async(self._next_steps())


def _transition(index: int, number: int, message: Any) -> Transition:
    return Transition(
        index=index,
        number=number,
        at_ms=message.at_ms,
        xid=uuid.UUID(bytes=message.xid),
        step=_STEPS[message.step],
        resources=tuple(message.resources),
        branch=message.branch or None,
        decision=decision(message) if message.outcome else None,
        settlement=_SETTLEMENTS[message.settlement] if message.settlement else "",
        is_saga=message.saga,
    )
