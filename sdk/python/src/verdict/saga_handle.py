"""Handles of sagas that the cluster has accepted: any process can follow, signal and cancel them."""

from __future__ import annotations

import math
import time
import uuid
from dataclasses import dataclass
from typing import Any, Literal

from ._core._values import decode_result, describe, encode
from ._rpc import _api
from ._rpc._calls import Calls, Steps, run, run_async
from ._transaction._transaction import rollback, status
from .types import Decision, SagaStatus, Status, Unknown

# `wait` asks again after a tenth of the time that it has waited, within these bounds in seconds.
_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.01, 1.0
_KINDS, _SETTLEMENTS = _api.enum("StepKind"), _api.enum("Settlement")


@dataclass(frozen=True)
class CallDetails:
    """A call of a step with all its attempts, or the wait for a signal or timer. Times are since the epoch."""

    started_ms: int
    ended_ms: int | None
    """None without a reply."""
    attempts: int
    last_error: str


@dataclass(frozen=True)
class StepDetails:
    """What the cluster knows about a step."""

    number: int
    resource: str
    kind: str
    """STEP, PIVOT or RETRIABLE."""
    raw_input: bytes
    raw_result: bytes
    input_bytes: int
    """The whole length. After the end of the saga, long inputs and results are cut."""
    result_bytes: int
    run: CallDetails | None
    """None if the step's turn has not come."""
    undo: CallDetails | None
    confirm: CallDetails | None
    done: bool
    """Whether the step has taken effect, as far as the cluster knows."""
    refusal: str | None
    settlement: str | None
    """DONE, or a value of `Settled`. None until the step has ended."""
    by_hand: bool

    @property
    def input(self) -> object:
        """`raw_input` as in `Status.results`. It stays bytes if it was cut."""
        return _decode(self.raw_input, self.input_bytes)

    @property
    def result(self) -> object:
        """Like `input`. None if the step has returned nothing."""
        return _decode(self.raw_result, self.result_bytes)


class _BaseHandle:
    def __init__(self, calls: Calls, known: Status):
        self.xid: uuid.UUID = known.xid
        self._calls, self._known = calls, known

    def _status_steps(self) -> Steps[Status]:
        # The end is final, and the cluster keeps a key longer than the xid.
        if self._known.state != "ENDED":
            self._known = yield from find(self._calls, self.xid)
        return self._known

    def _wait_steps(self, until: str, timeout: float | None) -> Steps[SagaStatus]:
        if until not in ("DECISION", "END"):
            raise ValueError(f'until must be "DECISION" or "END", not {until!r}')
        started = time.monotonic()
        while True:
            known = yield from self._status_steps()
            waited = time.monotonic() - started
            left = math.inf if timeout is None else timeout - waited
            if known.decision is not None and (known.state == "ENDED" or until == "DECISION" or left <= 0):
                return SagaStatus(**vars(known))
            if left <= 0:
                raise Unknown(f"saga {self.xid} has no outcome after {timeout} s, and goes on")
            yield self._calls.channels.sleep(min(max(waited / 10, _SHORTEST_PAUSE), _LONGEST_PAUSE, left))

    def _approve_steps(self, result: object, step: int | None) -> Steps[Status]:
        return self._signal_steps(step, "PREPARED", result=b"" if result is None else encode(result))

    def _reject_steps(self, reason: str, step: int | None) -> Steps[Status]:
        return self._signal_steps(step, "REFUSED", reason=describe(reason))

    def _signal_steps(self, step: int | None, vote: str, **fields: object) -> Steps[Status]:
        request = _api.message("SignalRequest")(xid=self.xid.bytes, step=step, vote=_api.value("Vote", vote), **fields)
        return status((yield from self._calls.call("Sagas", "Signal", request)).transaction)

    def _details_steps(self) -> Steps[list[StepDetails]]:
        request = _api.message("FindSagaRequest")(xid=self.xid.bytes, details=True)
        reply = yield from self._calls.call("Sagas", "Find", request)
        has_committed = bool(status(reply.transaction).decision)
        return [_step_details(step, has_committed) for step in reply.steps]


class SagaHandle(_BaseHandle):
    """A saga in the cluster, from `Saga.start` or `Client.find_saga`. Each call can be repeated after `Unknown`."""

    def status(self) -> Status:
        """Looks the saga up."""
        return run(self._status_steps())

    def wait(self, *, until: Literal["DECISION", "END"] = "END", timeout: float | None = None) -> SagaStatus:
        """Waits for the outcome, or until all is done or undone. Returns what `Saga.run` does.

        If `timeout` seconds pass first, returns the status of a decided saga, and raises `Unknown` otherwise.
        """
        return run(self._wait_steps(until, timeout))

    def cancel(self, reason: str = "") -> Decision:
        """Aborts the saga, unless it has committed. Returns the outcome."""
        return run(rollback(self._calls, self.xid, reason))

    def approve(self, result: object = None, *, step: int | None = None) -> Status:
        """Approves a step at a signal. `step` is needed if there are several. The status shows an earlier abort."""
        return run(self._approve_steps(result, step))

    def reject(self, reason: str = "", *, step: int | None = None) -> Status:
        """Rejects a step at a signal, which aborts the saga. The status shows if it is too late for that."""
        return run(self._reject_steps(reason, step))

    def details(self) -> list[StepDetails]:
        """The steps in their order. Empty if the saga has ended and the leader's history lacks it."""
        return run(self._details_steps())


class AsyncSagaHandle(_BaseHandle):
    """A `SagaHandle` for asyncio."""

    async def status(self) -> Status:
        """Like `SagaHandle.status`."""
        return await run_async(self._status_steps())

    async def wait(self, *, until: Literal["DECISION", "END"] = "END", timeout: float | None = None) -> SagaStatus:
        """Like `SagaHandle.wait`."""
        return await run_async(self._wait_steps(until, timeout))

    async def cancel(self, reason: str = "") -> Decision:
        """Like `SagaHandle.cancel`."""
        return await run_async(rollback(self._calls, self.xid, reason))

    async def approve(self, result: object = None, *, step: int | None = None) -> Status:
        """Like `SagaHandle.approve`."""
        return await run_async(self._approve_steps(result, step))

    async def reject(self, reason: str = "", *, step: int | None = None) -> Status:
        """Like `SagaHandle.reject`."""
        return await run_async(self._reject_steps(reason, step))

    async def details(self) -> list[StepDetails]:
        """Like `SagaHandle.details`."""
        return await run_async(self._details_steps())


def find(calls: Calls, saga: str | uuid.UUID) -> Steps[Status]:
    name = {"xid": saga.bytes} if isinstance(saga, uuid.UUID) else {"key": saga}
    return status((yield from calls.call("Sagas", "Find", _api.message("FindSagaRequest")(**name))).transaction)


def _step_details(step: Any, has_committed: bool) -> StepDetails:
    settle = _call_details(step.settle) if step.HasField("settle") else None
    return StepDetails(
        number=step.number,
        resource=step.resource,
        kind=_KINDS[step.kind],
        raw_input=step.input,
        raw_result=step.result,
        input_bytes=step.input_bytes,
        result_bytes=step.result_bytes,
        run=_call_details(step.run) if step.HasField("run") else None,
        undo=None if has_committed else settle,
        confirm=settle if has_committed else None,
        done=step.done,
        refusal=step.refusal.text if step.HasField("refusal") else None,
        settlement=_SETTLEMENTS[step.settlement] if step.settlement else None,
        by_hand=step.by_hand,
    )


def _call_details(call: Any) -> CallDetails:
    return CallDetails(call.started_ms, call.ended_ms or None, call.attempts, call.last_error)


def _decode(data: bytes, length: int) -> object:
    if len(data) < length:
        return data
    return decode_result(data) if data else None
