"""What the sagas of both clients share."""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from typing import Any

from . import _api
from ._calls import Calls, Steps, millis
from ._pacing import Work
from ._transaction import status
from ._values import describe, encode
from .types import SagaStatus, Status, Unknown, new_xid


class BaseSaga:
    """Steps that take effect at once, each in a participant, and are undone if the saga is aborted."""

    def __init__(self, calls: Calls, key: str, time_limit: float):
        self.xid: uuid.UUID = new_xid()
        self._calls, self._key, self._time_limit = calls, key, time_limit
        self._steps: list[Any] = []
        self._work = Work()

    def step(
        self, resource: str, payload: object, *, after: Sequence[int] | None = None, give_up_after: float = 0
    ) -> int:
        """A step that can be undone. Returns its number.

        It follows the step that was added before it, or those in `after`. With `after=[]` it runs at once. The saga is
        aborted if the step is not done `give_up_after` seconds after its turn has come.
        """
        retry = _api.message("Retry")(give_up_after_ms=millis(give_up_after)) if give_up_after else None
        return self._add(resource, payload, "STEP", after, retry)

    def pivot(self, resource: str, payload: object) -> int:
        """The step that can't be undone. It runs after all others and decides the saga."""
        return self._add(resource, payload, "PIVOT", ())

    def retriable(self, resource: str, payload: object, *, after: Sequence[int] | None = None) -> int:
        """A step that runs after the saga has committed, and is repeated until it is done."""
        return self._add(resource, payload, "RETRIABLE", after)

    def _add(self, resource: str, payload: object, kind: str, after: Sequence[int] | None, retry: Any = None) -> int:
        number = len(self._steps) + 1
        if after is None:
            after = [number - 1] if self._steps else []
        data = encode(payload)
        values = {"resource": resource, "payload": data, "kind": _api.value("StepKind", kind), "after": after}
        self._steps.append(_api.message("SagaStep")(number=number, retry=retry, **values))
        return number

    def _request(self, reply_when: str) -> Any:
        return _api.message("RunSagaRequest")(
            xid=self.xid.bytes,
            steps=self._steps,
            key=self._key,
            time_limit_ms=millis(self._time_limit),
            reply_when=_api.value("ReplyWhen", reply_when),
        )

    def _start_steps(self) -> Steps[Status]:
        resources = [step.resource for step in self._steps]
        started = status((yield from self._calls.start(self._work, resources, "RunSaga", self._request("SUBMITTED"))))
        # Follow an open saga by its xid: if it aborts, its key is free, and a repeat would start a new saga.
        if started.state != "ENDED":
            self.xid = started.xid
        return started

    def _run_steps(self) -> Steps[SagaStatus]:
        request = self._request("END")
        within, resources = self._time_limit or 60, [step.resource for step in self._steps]
        try:
            reply = yield from self._calls.start(
                self._work, resources, "RunSaga", request, within=within, needs_outcome=True
            )
        except Unknown:
            # The outcome may be recorded while an undo or a retriable step still runs.
            request.reply_when = _api.value("ReplyWhen", "DECISION")
            reply = yield from self._calls.call("Transactions", "RunSaga", request, needs_outcome=True)
        return SagaStatus(**vars(status(reply)))


def find(calls: Calls, key: str) -> Steps[Status]:
    return status((yield from calls.call("Sagas", "Find", _api.message("FindSagaRequest")(key=key))).transaction)


def approve(calls: Calls, xid: uuid.UUID, step: int | None, result: object) -> Steps[Status]:
    return _signal(calls, xid, step, "PREPARED", result=b"" if result is None else encode(result))


def reject(calls: Calls, xid: uuid.UUID, step: int | None, reason: str) -> Steps[Status]:
    return _signal(calls, xid, step, "REFUSED", reason=describe(reason))


def _signal(calls: Calls, xid: uuid.UUID, step: int | None, vote: str, **fields: object) -> Steps[Status]:
    request = _api.message("SignalRequest")(xid=xid.bytes, step=step, vote=_api.value("Vote", vote), **fields)
    return status((yield from calls.call("Sagas", "Signal", request)).transaction)
