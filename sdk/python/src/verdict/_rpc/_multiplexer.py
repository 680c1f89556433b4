"""A busy client sends its calls through one stream to each node. That costs both sides less than a gRPC call each."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from queue import Empty, SimpleQueue
from typing import Any

import grpc
import grpc.aio

from . import _api

METHODS = {"Begin": "BEGIN", "Enlist": "ENLIST", "Commit": "COMMIT", "RunSaga": "RUN_SAGA"}
"""Those of the service Transactions."""
_OPEN_AFTER_CALLS = 32
_IDLE_SECONDS = 0.2
_REQUEST_BYTES, _FRAME_CALLS, _OPEN_CALLS = 8 << 10, 32, 1024
_STATUSES = {status.value[0]: status for status in grpc.StatusCode}

Reply = tuple[bytes, dict[str, str]]
"""The encoded message, and what a single call has as metadata."""


def failure(status: grpc.StatusCode, text: str, details: bytes = b"") -> grpc.RpcError:
    trailers = grpc.aio.Metadata(*[("grpc-status-details-bin", details)] * bool(details))
    return grpc.aio.AioRpcError(status, grpc.aio.Metadata(), trailers, text)


class CallStream:
    """It ends when it is idle, and closes its channel then."""

    def __init__(self, channel: Any, metadata: object):
        self.is_retired = False
        # A proxy may hold a stream back, so calls wait for none that has not answered.
        self._has_answered = False
        self._open: dict[int, Callable[[Reply | grpc.RpcError], object]] = {}
        self._unsent: SimpleQueue[dict[str, object] | int | None] = SimpleQueue()
        """Calls, the ids of calls that were given up, and None at the end."""
        self._ids = itertools.count(1)
        self._channel, self._end_status = channel, grpc.StatusCode.UNAVAILABLE
        self.threads = [threading.Thread(target=self._read, args=[metadata], name="verdict-calls", daemon=True)]
        self.threads[0].start()

    def takes(self, request: Any) -> bool:
        has_room = len(self._open) < _OPEN_CALLS and request.ByteSize() <= _REQUEST_BYTES
        return self._has_answered and not self.is_retired and has_room

    def call(self, name: str, request: Any, timeout: float) -> Reply:
        replies: SimpleQueue[Reply | grpc.RpcError] = SimpleQueue()
        number = self._start(name, request, replies.put)
        try:
            reply = replies.get(timeout=min(timeout, threading.TIMEOUT_MAX))
        except Empty:
            reply = self._time_out()
        finally:
            self._forget(number)
        if isinstance(reply, grpc.RpcError):
            raise reply
        return reply

    async def call_async(self, name: str, request: Any, timeout: float) -> Reply:
        loop = asyncio.get_running_loop()
        replies: asyncio.Queue[Reply | grpc.RpcError] = asyncio.Queue()

        def receive(reply: Reply | grpc.RpcError) -> None:
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(replies.put_nowait, reply)

        number = self._start(name, request, receive)
        timer = loop.call_later(timeout, lambda: replies.put_nowait(self._time_out()))
        try:
            reply = await replies.get()
        finally:
            timer.cancel()
            self._forget(number)
        if isinstance(reply, grpc.RpcError):
            raise reply
        return reply

    def close(self) -> None:
        """Open calls fail with CANCELLED."""
        self.is_retired, self._end_status = True, grpc.StatusCode.CANCELLED
        self._channel.close()

    def _start(self, name: str, request: Any, receive: Callable[[Reply | grpc.RpcError], object]) -> int:
        number = next(self._ids)
        self._open[number] = receive
        # Checked after the call is listed: the reader sets the flag before it fails the listed calls.
        if self.is_retired:
            receive(failure(grpc.StatusCode.ABORTED, "the stream of calls has ended"))
        else:
            self._unsent.put({"id": number, "method": METHODS[name], "request": request.SerializeToString()})
        return number

    def _time_out(self) -> grpc.RpcError:
        # The stream may be stuck, so the repeat takes another way.
        self.is_retired = True
        return failure(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")

    def _forget(self, number: int) -> None:
        if self._open.pop(number, None):
            self._unsent.put(number)

    def _frames(self) -> Iterator[Any]:
        """gRPC runs it in a thread of its own."""
        self.threads.append(threading.current_thread())
        while True:
            try:
                batch = [self._unsent.get(timeout=_IDLE_SECONDS)]
            except Empty:
                self.is_retired |= not self._open
                if self.is_retired and not self._open:
                    self.close()
                    return
                continue
            while len(batch) < _FRAME_CALLS and not self._unsent.empty():
                batch.append(self._unsent.get())
            if None in batch:
                return
            cancelled = [each for each in batch if isinstance(each, int)]
            calls = [each for each in batch if isinstance(each, dict)]
            yield _api.message("CallFrame")(calls=calls, cancelled=cancelled)

    def _read(self, metadata: object) -> None:
        path, request, reply = _api.method("Multiplexer", "Exchange")
        why = "the node has closed it"
        try:
            exchange = self._channel.stream_stream(path, request.SerializeToString, reply.FromString)
            for frame in exchange(self._frames(), metadata=metadata):
                self._has_answered = True
                self._deliver(frame)
        # ValueError: the channel is closed. RuntimeError: gRPC could not start a thread.
        except (grpc.RpcError, ValueError, RuntimeError) as error:
            why = str(error.details() if isinstance(error, grpc.RpcError) else error)
        finally:
            self.is_retired = True
            self._unsent.put(None)
            # Whatever the stream's own status says, its calls may have taken effect.
            for receive in self._open.copy().values():
                receive(failure(self._end_status, f"the stream of calls has ended: {why}"))
            self._channel.close()

    def _deliver(self, frame: Any) -> None:
        headers = {"verdict-members": frame.members, "verdict-leader-address": frame.leader_address}
        headers["verdict-multiplexer"] = ""
        for reply in frame.replies:
            if receive := self._open.pop(reply.id, None):
                status = _STATUSES.get(reply.code, grpc.StatusCode.UNKNOWN)
                receive(failure(status, reply.message, reply.body) if reply.code else (reply.body, headers))


_running: dict[CallStream, tuple[Multiplexer, str]] = {}
"""The streams of this process, each with its client and node."""


def _end_all() -> None:
    """No thread may be in gRPC during a fork, or while the interpreter shuts down."""
    for stream in _running.copy():
        stream.close()
        for thread in stream.threads:
            thread.join(1)


atexit.register(_end_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_end_all, after_in_child=_running.clear)


def _is_possible() -> bool:
    """A greenlet must not wait for a thread. A tracing library adds a header, for which a frame has no place."""
    is_traced = any(hasattr(library.insecure_channel, "__wrapped__") for library in (grpc, grpc.aio))
    return not (is_traced or "gevent.monkey" in sys.modules or "eventlet.patcher" in sys.modules)


class Multiplexer:
    """The streams of one client."""

    def __init__(self) -> None:
        self._latest: dict[str, CallStream] = {}
        self._singles, self._last_single_at = 0, 0.0

    def find(self, node: str) -> CallStream | None:
        stream = self._latest.get(node)
        return stream if stream in _running and not stream.is_retired else None

    def count_single(self, node: str) -> bool:
        """Counts a single call at a node that offers the stream. Returns whether to open one."""
        now = time.monotonic()
        self._singles = self._singles + 1 if now - self._last_single_at < _IDLE_SECONDS else 1
        self._last_single_at = now
        return self._singles % _OPEN_AFTER_CALLS == 0 and not self.find(node) and _is_possible()

    def open(self, node: str, channel: Any, metadata: object) -> None:
        for old in _running.copy():
            if not any(thread.is_alive() for thread in old.threads):
                _running.pop(old, None)
        self._latest[node] = stream = CallStream(channel, metadata)
        _running[stream] = self, node

    def close(self, node: str | None = None) -> None:
        for stream, (owner, its_node) in _running.copy().items():
            if owner is self and node in (None, its_node):
                stream.close()
