"""Finds out whether a node still serves. A frozen node, or one behind a broken link, keeps its connections open."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import grpc

from . import _api
from ._channels import Channels
from ._redials import Redials

if TYPE_CHECKING:
    from ._calls import Router

# How long an attempt waits before its node is probed, and the time between two probes.
_PROBE_EVERY = 0.6
_MAX_DOUBLINGS = 5
# A client that has been idle for this long stops probing suspected nodes.
_IDLE_AFTER = 2.0
# A probe that takes this multiple of its timeout shows that this process was blocked.
_BLOCKED = 1.4
SILENT = "the node does not answer"
UNANSWERED = (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


@dataclass(eq=False)
class Attempt:
    node: str
    needs_service: bool
    silences: int
    """How many attempts of the call were interrupted as `SILENT` since its last reply."""
    since: float = field(default_factory=time.monotonic)
    failure: str = ""
    """Why it was interrupted: `SILENT`, or why the node does not serve."""

    @property
    def doublings(self) -> int:
        """One silent node has failed. If the next is silent too, the cluster may be merely slow."""
        return min(max(self.silences - 1, 0), _MAX_DOUBLINGS)

    @property
    def patience(self) -> float:
        """Probes that are sent within this time do not interrupt it."""
        return _PROBE_EVERY * (1 << self.doublings) if self.doublings else 0


class Probes:
    """Probes nodes at which attempts wait, and suspected ones."""

    def __init__(self, channels: Channels, router: Router):
        self._channels, self.router = channels, router
        self._attempts: dict[Attempt, int] = {}
        """Each with its process, because of forks."""
        self._sent_at: dict[str, float] = {}
        self._used_at = 0.0
        self._redials, self._async_redials = Redials(router, channels), Redials(router, channels)
        self._async_probes: dict[tuple[object, str], asyncio.Task[None]] = {}
        channels.background.add(self._send_due)

    def pick(self) -> str:
        """The node for the next attempt. Suspected nodes are probed meanwhile."""
        self._used_at = time.monotonic()
        self._channels.background.start()
        return self.router.preferred

    @contextlib.contextmanager
    def watching(self, attempt: Attempt) -> Iterator[None]:
        self._attempts[attempt] = os.getpid()
        try:
            yield
        finally:
            del self._attempts[attempt]

    def _waiting(self) -> list[Attempt]:
        own = os.getpid()
        return [attempt for attempt, process in self._attempts.copy().items() if process == own]

    def _send_due(self, now: float) -> float:
        starts = [(each.since + max(each.patience - _PROBE_EVERY, 0), each.node) for each in self._waiting()]
        since = {node: start for start, node in sorted(starts, reverse=True) if start <= now}
        if now - self._used_at < _IDLE_AFTER:
            spared = {node for node in self.router.spared.copy() if not self._redials.is_due(node)}
            since |= dict.fromkeys(self.router.suspects.intersection(self.router.known()) - spared, 0.0)
        self._sent_at = {node: max(first, self._sent_at.get(node, 0.0)) for node, first in since.items()}
        for node, sent_at in self._sent_at.items():
            if now >= sent_at + _PROBE_EVERY:
                self._sent_at[node] = now
                self._channels.background.submit(functools.partial(self._probe, node))
        return min(self._sent_at.values(), default=now) + _PROBE_EVERY

    def _probe(self, node: str) -> None:
        sent_at = time.monotonic()
        failure = self._ask(node)
        if failure != SILENT and self._async_redials.is_due(node):
            for loop in self._channels.waiting_loops(node):
                with contextlib.suppress(RuntimeError):  # The loop is closed.
                    loop.call_soon_threadsafe(self._start_async_probe, node)
        if not failure or (failure == SILENT and not self.router.suspect(node, sent_at)):
            return
        if failure == SILENT:
            self.router.spared.add(node)
        waiting = [attempt for attempt in self._waiting() if attempt.node == node]
        due = [attempt for attempt in waiting if attempt.since + attempt.patience <= sent_at]
        # In groups, so that a new call does not take the more patient ones with it.
        groups = {attempt.doublings for attempt in due if attempt.needs_service or failure == SILENT}
        for attempt in waiting:
            if attempt.doublings in groups:
                attempt.failure = failure
        for group in groups:
            self._channels.interrupt(node, group)
        if failure == SILENT:
            self._redial(node, sent_at)

    def _redial(self, node: str, since: float) -> None:
        def is_better(fresh: Any) -> bool:
            try:
                self._send(fresh, self._channels.background.call_timeout())
            except grpc.RpcError as error:
                if error.code() in UNANSWERED:
                    return False
            if self.router.has_answered(node, since):
                return False
            self.router.record_answer(node)
            return True

        with contextlib.suppress(OSError):  # The files for TLS are being replaced.
            for _ in self._redials.turns(node):
                if self._channels.redial(node, "probes", is_better) or self.router.has_answered(node, since):
                    break

    def _start_async_probe(self, node: str) -> None:
        """gRPC gives asyncio a connection of its own, which a balancer may have passed to another node."""
        loop = asyncio.get_running_loop()
        if (loop, node) not in self._async_probes and loop in self._channels.waiting_loops(node):
            task = self._async_probes[loop, node] = loop.create_task(self._probe_async(node))
            task.add_done_callback(lambda _: self._async_probes.pop((loop, node)))

    async def _probe_async(self, node: str) -> None:
        channels = self._channels
        timeout, sent_at = channels.background.call_timeout(), time.monotonic()

        async def answers(channel: Any) -> bool:
            try:
                await self._send(channel, timeout)
            except grpc.RpcError as error:
                return error.code() not in UNANSWERED
            return True

        # The files for TLS are being replaced, or the client was closed meanwhile.
        with contextlib.suppress(OSError, grpc.aio.UsageError):
            if await answers(channels.get(node)) or time.monotonic() - sent_at >= timeout * _BLOCKED:
                return
            for _ in self._async_redials.turns(node):
                if await channels.redial_async(node, answers):
                    break

    def _send(self, channel: Any, timeout: float) -> Any:
        send, request = self._channels.stub(channel, "Operator", "ClusterStatus"), _api.message("ClusterStatusRequest")
        return send(request(), timeout=timeout, metadata=self._channels.metadata, wait_for_ready=True)

    def _ask(self, node: str) -> str:
        """What is wrong with the node, as far as that is known."""
        channels = self._channels
        timeout, sent_at, failure = channels.background.call_timeout(), time.monotonic(), ""
        try:
            failure = self._send(channels.get(node, "probes"), timeout).not_serving
        except grpc.RpcError as error:
            if error.code() in UNANSWERED:
                return SILENT if time.monotonic() - sent_at < timeout * _BLOCKED else ""
        except OSError, ValueError:
            # The files for TLS are being replaced, or the client was closed meanwhile.
            return ""
        self.router.record_answer(node)
        return failure
