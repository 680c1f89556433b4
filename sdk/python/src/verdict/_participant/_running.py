"""The calls that a participant has accepted and not yet answered.

    request ─▶ joins an equal call ───────────────────────────────────────┐
       └─▶ waits for its gates ─▶ runs in a thread, or in the event loop ─┴─▶ reply

Only a running call of a blocking resource manager has a thread. Nothing cancels a call.
"""

from __future__ import annotations

import asyncio
import functools
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from .._rpc._calls import Steps, run, run_async
from ._parking import reply_text

# Less than the credit of a stream, so that repeats and Recover always arrive.
MAX_CALLS = 4000
# A stream does not tell which repeats the cluster has given up, so the older ones are dropped.
_MAX_REPLIES = 64


class NotAnswered(Exception):
    """The cluster repeats the request."""


class Gate(NamedTuple):
    """At most `width` calls are past it at a time. The others wait in the order of their arrival."""

    name: Hashable
    width: int


@dataclass(eq=False)
class Call:
    kind: str
    request: Any
    answer: Callable[[Any], Steps[Any]]
    loop: asyncio.AbstractEventLoop | None
    gates: list[Gate]
    passed: int = 0
    """How many of its gates it has passed."""
    arrived: float = field(default_factory=time.monotonic)
    replies: list[Future[Any]] = field(default_factory=list)
    task: Future[None] | None = None
    """An event loop has only weak references to its tasks."""

    def key(self) -> Hashable:
        request = self.request
        if self.kind == "recover":
            return self.kind, request.resource
        step, stamp = getattr(request, "step", None), request.stamp
        flags = getattr(request, "fence", False), step and step.by_hand, step and step.retriable
        branch = request.resource, request.branch.xid, request.branch.number
        return self.kind, branch, stamp.cluster, stamp.incarnation, flags


class RunningCalls:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._calls: set[Call] = set()
        self._joinable: dict[Hashable, Call] = {}
        self._past: Counter[Gate] = Counter()
        self._queues: dict[Gate, dict[Call, None]] = {}
        self._newest: dict[tuple[str, bytes], tuple[int, int]] = {}
        self._is_stopping = False
        # It starts threads as they are needed, and never has to queue a call.
        self._threads = ThreadPoolExecutor(2 * MAX_CALLS, "verdict-participant")

    def submit(self, new: Call) -> tuple[Future[Any], bool]:
        """Returns the reply, and whether the request has joined an earlier one. Raises `NotAnswered`.

        The reply is `running` if this request has started the call.
        """
        reply: Future[Any] = Future()
        with self._changed:
            self._admit(new)
            call = self._joinable.get(new.key(), new)
            if call is new:
                if self._is_stopping:
                    raise NotAnswered("the participant is stopping")
                if len(self._calls) >= MAX_CALLS and new.kind != "recover":
                    raise NotAnswered(f"the participant has {MAX_CALLS} unfinished calls")
                self._calls.add(new)
                self._joinable[new.key()] = new
            elif call.kind == "prepare":
                # If it still waits, it starts with the latest term and vote timeout.
                call.request, call.arrived = new.request, new.arrived
            is_ready = self._advance(call) if call is new else self._drop_gates(call, len(new.gates))
            call.replies.append(reply)
            dropped = call.replies.pop(1) if len(call.replies) > _MAX_REPLIES else None
        if dropped:
            dropped.set_exception(NotAnswered("the call is still running, and a later repeat gets its reply"))
        if is_ready:
            reply.set_running_or_notify_cancel()
            self._start([call])
        return reply, call is not new

    def stop(self) -> None:
        """Waits for the end of all calls."""
        with self._changed:
            self._is_stopping = True
            self._changed.wait_for(lambda: not self._calls)
        self._threads.shutdown()

    def _admit(self, call: Call) -> None:
        """A resource manager does not see the stamp of a repeat, so the order of stamps is also checked here."""
        if call.kind == "recover":
            return
        stamp, is_prepare = call.request.stamp, call.kind == "prepare"
        sender = call.request.resource, stamp.cluster
        newest, own = self._newest.get(sender, (0, 0)), (stamp.incarnation, stamp.term if is_prepare else 0)
        if stamp.incarnation < newest[0]:
            raise NotAnswered("the request is from the time before the cluster was restored")
        if is_prepare and own < newest:
            raise NotAnswered("the request is from an earlier leader")
        self._newest[sender] = max(newest, own)

    def _advance(self, call: Call) -> bool:
        """Whether the call has passed all gates. Otherwise it waits at the first one that is full."""
        for gate in call.gates[call.passed :]:
            if self._past[gate] >= gate.width:
                self._queues.setdefault(gate, {})[call] = None
                return False
            self._past[gate] += 1
            call.passed += 1
        if call.kind == "recover":
            # Its list may lack a branch that is prepared from now on.
            del self._joinable[call.key()]
        return True

    def _drop_gates(self, call: Call, needed: int) -> bool:
        """A repeat that needs fewer gates frees the call from the others. Returns whether it can start now."""
        if not needed <= call.passed < len(call.gates):
            return False
        self._dequeue(call)
        del call.gates[call.passed :]
        return True

    def _dequeue(self, call: Call) -> None:
        gate = call.gates[call.passed]
        del self._queues[gate][call]
        if not self._queues[gate]:
            del self._queues[gate]

    def _start(self, ready: list[Call]) -> None:
        while ready:
            call = ready.pop()
            claim = threading.Lock()
            steps = self._run(call, claim)
            try:
                if call.loop:
                    call.task = asyncio.run_coroutine_threadsafe(run_async(steps), call.loop)
                    call.task.add_done_callback(functools.partial(self._end_unstarted, call, claim))
                else:
                    self._threads.submit(run, steps)
            except RuntimeError as error:
                # An executor that cannot start a thread keeps the work in its queue.
                if claim.acquire(blocking=False):
                    ready += self._finish(call, NotAnswered(f"could not start the call: {error}"))

    def _end_unstarted(self, call: Call, claim: threading.Lock, _: object) -> None:
        """The application may cancel all tasks of its event loop."""
        if claim.acquire(blocking=False):
            self._start(self._finish(call, NotAnswered("the call was cancelled before it started")))

    def _run(self, call: Call, claim: threading.Lock) -> Steps[None]:
        if not claim.acquire(blocking=False):
            return
        try:
            result = yield from call.answer(self._take_request(call))
        except BaseException as error:
            result = NotAnswered(reply_text(error))
        self._start(self._finish(call, result))

    def _take_request(self, call: Call) -> Any:
        with self._changed:
            self._admit(call)
            if call.kind == "prepare" and call.request.vote_timeout_ms:
                waited_ms = math.floor((time.monotonic() - call.arrived) * 1000)
                if waited_ms >= call.request.vote_timeout_ms:
                    raise NotAnswered("the participant was busy until the vote timeout had passed")
                call.request.vote_timeout_ms -= waited_ms
            return call.request

    def _finish(self, call: Call, result: object) -> list[Call]:
        """Returns the calls that can start now."""
        ready = []
        with self._changed:
            self._calls.remove(call)
            if call.kind != "recover":
                del self._joinable[call.key()]
            for gate in reversed(call.gates):
                self._past[gate] -= 1
                if not self._past[gate]:
                    del self._past[gate]
                if following := next(iter(self._queues.get(gate, ())), None):
                    self._dequeue(following)
                    if self._advance(following):
                        ready.append(following)
            self._changed.notify_all()
        for reply in call.replies:
            if isinstance(result, NotAnswered):
                reply.set_exception(result)
            else:
                reply.set_result(result)
        return ready
