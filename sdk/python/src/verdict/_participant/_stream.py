"""The stream of a participant to the leader, through which the cluster sends its requests (Branches.Attach).

    find the leader ─▶ hello ─▶ welcome ─▶ requests, replies … ─▶ the stream ends ─┐
         ▲              └─ not the leader, refused, disconnected ──────────────────┤
         └─────────────────────────── after a pause ───────────────────────────────┘

If a stream breaks, its requests run to their end, but their replies are lost. The cluster repeats them, and a repeat
joins the running call.
"""

from __future__ import annotations

import functools
import logging
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import grpc

from .._rpc import _api
from .._rpc._balancer import DIAL_PAUSE, BalancerSearch
from .._rpc._calls import Calls, Retry, read_error, run
from .._core._values import describe
from ..types import Refused

_log = logging.getLogger("verdict")

# The stream is broken if nothing arrives for this many heartbeats.
_MISSED_HEARTBEATS = 4
_CHECK_EVERY = 0.1
# The time for the welcome. It doubles each time that it passes.
_OPEN_TIMEOUT, _MAX_OPEN_TIMEOUT = 0.5, 4.0
# A leader that participants do not reach hands over if they keep trying at other nodes.
_MAX_PAUSE = 0.4
# So a leader that has been silent for `_SILENT_AFTER` gets only this long, or twice as long as the redirect to it took.
_SILENT_LEADER_TIMEOUT, _SILENT_AFTER = 1.0, 3.0
_FRAME_REPLIES = 256
_FRAME_BYTES = 1_000_000
# The most that a node accepts.
_CREDIT = 4096


class Attachment:
    """Keeps a stream open in a thread of its own."""

    def __init__(self, calls: Calls, resources: list[str], submit: Callable[[str, Any], tuple[Future[Any], bool]]):
        self._calls, self._resources, self._submit = calls, resources, submit
        self._stopping = threading.Event()
        self._frames: _Frames | None = None
        self._attached_at: str | None = None
        self._open_timeout = _OPEN_TIMEOUT
        self._search = BalancerSearch(calls.router)
        self._thread = threading.Thread(target=self._run, name="verdict-stream", daemon=True)
        self._thread.start()
        threading.Thread(target=self._refresh_members, name="verdict-members", daemon=True).start()

    def stop(self) -> None:
        """Announces the end, and waits until all replies are sent."""
        self._stopping.set()
        if self._frames is not None:
            self._frames.leave()
        self._thread.join(timeout=10)

    def _refresh_members(self) -> None:
        """Not in the stream's thread, where it would delay requests."""
        while not self._stopping.wait(1):
            if node := self._attached_at:
                run(self._calls.refresh_members(node))

    def _run(self) -> None:
        pause, leader, took = 0.01, "", 0.0
        while not self._stopping.is_set():
            node, started = self._calls.probes.pick(), time.monotonic()
            if self._search.is_dialing:
                node, leader = self._search.address, ""
            # Even a suspected leader: no other node can serve the stream.
            node, timeout = leader or node, self._open_timeout
            if leader and not self._calls.router.has_answered(leader, started - _SILENT_AFTER):
                timeout = min(timeout, max(_SILENT_LEADER_TIMEOUT, 2 * took))
            at_least, error, leader = 0.0, "the stream ended", ""
            kind, detail = None, None
            try:
                if node == self._search.address:
                    with self._calls.channels.dial(node) as channel:
                        self._serve(node, channel, timeout)
                else:
                    self._serve(node, self._calls.channels.get(node, "streams"), timeout)
            except grpc.RpcError as failure:
                error = failure.details() or str(failure)
                kind, detail = read_error(failure)
                if detail and detail.leader_address != node:
                    leader = detail.leader_address
                try:
                    retry, at_least = self._calls.router.record_failure(node, failure, time.monotonic())
                    if retry is not Retry.LATER:
                        at_least = min(at_least, _MAX_PAUSE)
                except Refused as refused:
                    # Somebody has to change a configuration first.
                    _log.error("the cluster refuses the stream: %s", refused)
                    at_least = 1.0
            except Exception as failure:
                # Such as a certificate that is being replaced.
                error = repr(failure)
                _log.warning("could not open the stream, will retry: %s", error)
            took = time.monotonic() - started
            if took > 1:
                pause = 0.01
            _log.info("not attached to the cluster, will retry: %s: %s", node, error)
            self._search.record_failure(node, leader if kind is Retry.AT_LEADER else "", is_reply=bool(detail))
            if self._search.is_dialing:
                self._stopping.wait(DIAL_PAUSE * random.uniform(0.5, 1))
                continue
            self._stopping.wait(max(at_least, pause * random.uniform(0.5, 1)))
            pause = min(pause * 2, _MAX_PAUSE)

    def _serve(self, node: str, channel: Any, open_timeout: float) -> None:
        """One stream, from opening to closing."""
        path, up, down = _api.method("Branches", "Attach")
        open_stream = channel.stream_stream(
            path, request_serializer=up.SerializeToString, response_deserializer=down.FromString
        )
        frames = self._frames = _Frames(up(hello={"resources": self._resources}, credit=_CREDIT))
        if self._stopping.is_set():
            return
        call = open_stream(frames, metadata=self._calls.channels.metadata)
        watchdog = _Watchdog(call, open_timeout)
        try:
            threading.Thread(target=watchdog.run, name="verdict-watchdog", daemon=True).start()
            for frame in call:
                watchdog.silence = 0
                frames.receive(frame)
                if frame.HasField("welcome"):
                    watchdog.limit, self._open_timeout = _MISSED_HEARTBEATS * frames.heartbeat, _OPEN_TIMEOUT
                    self._calls.router.record_answer(node)
                    self._calls.router.learn(dict(call.initial_metadata()))
                    self._search.record_open(node)
                    self._attached_at = node
                    _log.info("attached to the cluster at %s", node)
                for ask in frame.asks:
                    self._accept(frames, ask)
                    watchdog.silence = 0
        finally:
            watchdog.ended.set()
            if self._attached_at is None and watchdog.silence >= watchdog.limit:
                self._open_timeout = min(self._open_timeout * 2, _MAX_OPEN_TIMEOUT)
            self._attached_at = None
            frames.end()

    def _accept(self, frames: _Frames, ask: Any) -> None:
        kind = ask.WhichOneof("body") or ""
        answer, has_joined = self._submit(kind, getattr(ask, kind, None))
        if has_joined:
            frames.return_credit()
        answer.add_done_callback(functools.partial(self._reply, frames, ask.id, kind, has_joined))

    def _reply(self, frames: _Frames, number: int, kind: str, has_joined: bool, answer: Future[Any]) -> None:
        reply = _api.message("Reply")(id=number)
        if error := answer.exception():
            reply.not_answered.code = grpc.StatusCode.UNAVAILABLE.value[0]
            reply.not_answered.text = describe(error)
        else:
            getattr(reply, "settle" if kind in ("commit", "rollback") else kind).CopyFrom(answer.result())
        frames.add(reply, credit=0 if has_joined else 1)


class _Watchdog:
    """Cancels a silent stream. The thread that sends the frames can't: it may wait for the node."""

    def __init__(self, call: Any, limit: float):
        self._call, self.limit = call, limit
        self.silence = 0.0
        """Counted in steps, so that a pause of this process adds only one."""
        self.ended = threading.Event()

    def run(self) -> None:
        while not self.ended.wait(_CHECK_EVERY):
            self.silence += _CHECK_EVERY
            if self.silence >= self.limit:
                self._call.cancel()


class _Frames:
    """The frames of the participant. gRPC iterates over them in a thread of its own."""

    def __init__(self, hello: Any):
        self._hello = hello
        self._changed = threading.Condition()
        self._replies: list[tuple[Any, int]] = []
        """Each with the credit that it returns."""
        self._returned = 0
        """The credit of repeats, for the next frame."""
        self._running = 0
        self._credit = 0
        """How many replies may still be sent."""
        self.heartbeat = 0.4
        self._is_leaving = self._is_announced = self._has_ended = False

    def receive(self, frame: Any) -> None:
        with self._changed:
            self._credit += frame.credit
            self._running += len(frame.asks)
            if frame.HasField("welcome"):
                self.heartbeat = max(frame.welcome.heartbeat_ms, 1) / 1000
            self._changed.notify()

    def return_credit(self) -> None:
        with self._changed:
            self._returned += 1
            self._changed.notify()

    def add(self, reply: Any, credit: int) -> None:
        with self._changed:
            self._running -= 1
            self._replies.append((reply, credit))
            self._changed.notify()

    def leave(self) -> None:
        with self._changed:
            self._is_leaving = True
            self._changed.notify()

    def end(self) -> None:
        with self._changed:
            self._has_ended = True
            self._changed.notify()

    def _has_news(self) -> bool:
        is_done = self._is_announced and not self._running and not self._replies
        must_announce = self._is_leaving and not self._is_announced
        return self._has_ended or is_done or must_announce or bool(self._returned or (self._replies and self._credit))

    def _count_next_replies(self) -> int:
        """How many fit into a frame. A reply that is longer than a frame goes alone."""
        allowed = self._replies[: min(self._credit, _FRAME_REPLIES)]
        size = 0
        for count, (reply, _) in enumerate(allowed):
            size += reply.ByteSize()
            if count and size > _FRAME_BYTES:
                return count
        return len(allowed)

    def __iter__(self) -> _Frames:
        return self

    def __next__(self) -> Any:
        with self._changed:
            if self._hello is not None:
                hello, self._hello = self._hello, None
                return hello
            self._changed.wait_for(self._has_news, timeout=self.heartbeat)
            # The end of these frames closes the stream.
            if self._has_ended or (self._is_announced and not self._running and not self._replies):
                raise StopIteration
            count = self._count_next_replies()
            replies, self._replies = self._replies[:count], self._replies[count:]
            self._credit -= len(replies)
            self._is_announced = self._is_leaving
            credit = 0 if self._is_leaving else self._returned + sum(returned for _, returned in replies)
            self._returned = 0
            return _api.message("Up")(replies=[reply for reply, _ in replies], credit=credit, leaving=self._is_leaving)
