"""Participants: serves the resource managers of this process to a cluster.

Requests come through a stream that the participant opens to the leader, or to a port where it listens. _running.py
runs them. Threads ask the cluster about branches that have been prepared for a while without an outcome.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, NamedTuple

from ._rpc import _api
from ._rpc._calls import Steps, branch_id, millis, run
from ._participant._endpoint import Endpoint
from ._participant._rules import encode_result, read_answer
from ._participant._running import Call, Gate, NotAnswered, RunningCalls
from ._participant._stream import Attachment
from ._core._values import describe
from .branch_table import AsyncBranchTable, BranchTable
from .client import Client
from .contract import Branch, Done, ReadOnly, Refusal, ResourceManager, Settled, Stamp
from .external_step import AsyncExternalStep, ExternalStep
from .types import Unknown

_log = logging.getLogger("verdict")

_SWEEP_EVERY = 1.0
# Longer than most transactions take, to avoid unnecessary calls.
_INQUIRE_AFTER = 3.0
_RECOVER_LIMIT = 50_000
# Each running call of a branch table has a connection.
_TABLE_CALLS = 16


class InLoop(NamedTuple):
    """A resource manager, and the event loop of its coroutines. A blocking one has none."""

    manager: Any
    loop: asyncio.AbstractEventLoop | None


class Participants:
    """Serves participants to a cluster: `Participants(client, {"seats": table})`, then `attach` or `listen`.

    The names are those of the resources in the cluster's configuration. `threads` is how many requests run at the same time:
    by default 16 for each branch table, and all for other resource managers. A repeat of a request joins it.
    Start it after a fork, not before. Branches in doubt are settled from the start on.
    """

    def __init__(self, client: Client, managers: Mapping[str, ResourceManager], *, threads: int | None = None):
        if client._calls.channels._is_async:
            raise TypeError("the client is for asyncio: use verdict.AsyncParticipants")
        for name, manager in managers.items():
            if any(inspect.iscoroutinefunction(getattr(manager, method, None)) for method in _ANSWERS):
                raise TypeError(f"{name} has coroutines: serve an AsyncResourceManager with verdict.AsyncParticipants")
        if threads is not None and threads < 1:
            raise ValueError("threads must be at least 1")
        self._running = RunningCalls()
        self._client, self._threads = client, threads
        self._managers = {name: one if isinstance(one, InLoop) else InLoop(one, None) for name, one in managers.items()}
        self._stopping = threading.Event()
        self._attachment: Attachment | None = None
        self._server: Endpoint | None = None
        self._inquiries = [
            threading.Thread(target=self._inquire, args=[resource], name="verdict-inquiry", daemon=True)
            for resource in self._managers
        ]
        for thread in self._inquiries:
            thread.start()

    def attach(self) -> None:
        """Opens a stream to the leader of the cluster, which needs no port and no address here.

        It is opened again if it breaks, or if the leader changes. In the cluster's configuration the resources are "stream".
        """
        if self._attachment is None:
            resources = list(self._managers)
            self._attachment = Attachment(self._client._calls, resources, self._submit)

    def listen(self, address: str) -> None:
        """Serves requests at an address such as 127.0.0.1:7501. Beyond loopback it needs the client's TLS, or its `insecure`."""
        self._server = Endpoint(address, self._client._calls.channels, self._submit)

    def stop(self) -> None:
        """Finishes the requests that have come, sends their replies, and stops."""
        self._stopping.set()
        if self._attachment is not None:
            self._attachment.stop()
        if self._server is not None:
            self._server.stop()
        self._running.stop()
        for thread in self._inquiries:
            # A cluster that does not answer must not delay the end.
            thread.join(timeout=2)

    def __enter__(self) -> Participants:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _submit(self, kind: str, request: Any, *, is_inquiry: bool = False) -> tuple[Future[Any], bool]:
        """Returns the reply, and whether the request has joined an earlier one. After an error the cluster repeats it."""
        try:
            return self._running.submit(self._plan_call(kind, request, is_inquiry))
        except NotAnswered as error:
            refused: Future[Any] = Future()
            refused.set_exception(error)
            return refused, False

    def _plan_call(self, kind: str, request: Any, is_inquiry: bool) -> Call:
        if kind not in _ANSWERS:
            raise NotAnswered("this participant does not know the request: update it")
        if request.resource not in self._managers:
            names = ", ".join(self._managers)
            raise NotAnswered(f"no resource {request.resource} here, only {names}: check the cluster's configuration")
        manager, loop = self._managers[request.resource]

        def answer(latest: Any) -> Steps[Any]:
            try:
                return (yield from _ANSWERS[kind](manager, latest))
            except (Exception, asyncio.CancelledError) as error:
                _log.warning("did not answer %s of %s, it will come again: %r", kind, latest.resource, error, exc_info=True)
                raise

        if kind == "recover":
            return Call(kind, request, answer, loop, [Gate((kind, request.resource), 1)])
        is_table = isinstance(manager, BranchTable | AsyncBranchTable)
        # In a table, a second call about a branch would wait for its row. Another manager's undo may interrupt its step.
        is_serial = is_table or isinstance(manager, ExternalStep | AsyncExternalStep)
        gates = [Gate((id(manager), request.branch.xid, request.branch.number), 1)] if is_serial else []
        # All running calls may be waiting for a lock that the outcome of an inquiry releases.
        if not is_inquiry and (self._threads or is_table):
            gates.append(Gate("threads", self._threads) if self._threads else Gate(id(manager), _TABLE_CALLS))
        return Call(kind, request, answer, loop, gates)

    def _inquire(self, resource: str) -> None:
        """Settles branches whose outcome does not come."""
        since: dict[tuple[uuid.UUID, int], float] = {}
        due: dict[tuple[uuid.UUID, int], float] = {}
        manager, loop = self._managers[resource]
        while not self._stopping.wait(_SWEEP_EVERY):
            try:
                prepared = manager.recover(_RECOVER_LIMIT)
                if loop:
                    prepared = asyncio.run_coroutine_threadsafe(prepared, loop).result()
                now = time.monotonic()
                since = {key: since.get(key, now) for key in prepared}
                due = {key: due.get(key, now + _INQUIRE_AFTER) for key in prepared}
                for key, first_seen in since.items():
                    if now >= due[key]:
                        pause = self._try_to_settle(resource, *key, now - first_seen)
                        due[key] = time.monotonic() + pause
            except Unknown as error:
                _log.warning("could not ask for the outcome of branches of %s, will retry: %s", resource, error)
            except Exception as error:
                _log.warning("could not list the branches of %s, will retry: %r", resource, error, exc_info=True)

    def _try_to_settle(self, resource: str, xid: uuid.UUID, number: int, held: float) -> float:
        """A branch that cannot be settled does not keep others from that. Raises `Unknown` if no node answers."""
        try:
            return self._settle(resource, xid, number, held)
        except Unknown:
            raise
        except Exception as error:
            _log.warning("could not settle branch %s of %s at %s, will retry: %r", number, xid, resource, error, exc_info=True)
            return 0

    def _settle(self, resource: str, xid: uuid.UUID, number: int, held: float) -> float:
        """Returns after how many seconds to ask again, if the branch is still prepared then."""
        request = _api.message("InquireRequest")(branch=branch_id(xid, number), held_ms=millis(held))
        reply = run(self._client._calls.call("Branches", "Inquire", request))
        if kind := {reply.COMMIT: "commit", reply.ROLLBACK: "rollback"}.get(reply.instruction):
            outcome = _api.message("SettleRequest")(stamp=reply.stamp, branch=request.branch, resource=resource)
            settled, _ = self._submit(kind, outcome, is_inquiry=True)
            # Waiting keeps the number of calls beyond the limit at one. A failure is logged where it happens.
            if settled.running():
                settled.exception()
        return reply.retry_after_ms / 1000


def _prepare(manager: ResourceManager, request: Any) -> Steps[Any]:
    reply = _api.message("PrepareResponse")
    try:
        answer = yield manager.prepare(branch := _branch(request))
        answer = read_answer(answer, branch)
    except Refusal as refusal:
        return reply(vote=_api.value("Vote", "REFUSED"), reason=_reason(refusal))
    if isinstance(answer, ReadOnly):
        return reply(vote=_api.value("Vote", "READ_ONLY"))
    no_confirm = isinstance(answer, Done) and not answer.confirm
    return reply(vote=_api.value("Vote", "PREPARED"), result=encode_result(answer), no_confirm=no_confirm)


def _settle_with(name: str) -> Callable[[ResourceManager, Any], Steps[Any]]:
    def settle(manager: ResourceManager, request: Any) -> Steps[Any]:
        answer = (yield getattr(manager, name)(_branch(request))) or Settled("DONE")
        reason = _api.message("Reason")(code="REFUSED", text=describe(answer.text)) if answer.text else None
        return _api.message("SettleResponse")(settlement=_api.value("Settlement", answer.settlement), reason=reason)

    return settle


def _commit_one_phase(manager: ResourceManager, request: Any) -> Steps[Any]:
    reply = _api.message("OnePhaseResponse")
    try:
        answer = yield manager.commit_one_phase(branch := _branch(request))
        answer = read_answer(answer, branch)
    except Refusal as refusal:
        return reply(conclusion=reply.FENCED, reason=_reason(refusal))
    return reply(conclusion=reply.COMMITTED, result=encode_result(answer))


def _recover(manager: ResourceManager, _: Any) -> Steps[Any]:
    found = yield manager.recover(_RECOVER_LIMIT)
    prepared = [branch_id(xid, number) for xid, number in found]
    return _api.message("RecoverResponse")(prepared=prepared)


_ANSWERS: dict[str, Callable[[ResourceManager, Any], Steps[Any]]] = {
    "prepare": _prepare,
    "commit": _settle_with("commit"),
    "rollback": _settle_with("rollback"),
    "commit_one_phase": _commit_one_phase,
    "recover": _recover,
}


def _branch(request: Any) -> Branch:
    step = getattr(request, "step", None)
    return Branch(
        xid=uuid.UUID(bytes=request.branch.xid),
        number=request.branch.number,
        resource=request.resource,
        payload=request.payload,
        stamp=_stamp(request.stamp),
        vote_timeout=getattr(request, "vote_timeout_ms", 0) / 1000,
        is_step=step is not None and request.HasField("step"),
        results={result.number: result.value for result in step.results} if step else {},
        retriable=bool(step and step.retriable),
        fence=getattr(request, "fence", False),
        by_hand=bool(step and step.by_hand),
    )


def _stamp(stamp: Any) -> Stamp:
    return Stamp(stamp.cluster, stamp.incarnation, stamp.term, stamp.horizon_ms)


def _reason(refusal: Refusal) -> Any:
    text, code = refusal.text, refusal.code
    return _api.message("Reason")(code="REFUSED", text=text, source_code=code, retryable=refusal.retryable)
