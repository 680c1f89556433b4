"""What the sagas of both clients share."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from .._core._values import encode
from .._rpc import _api
from .._rpc._calls import Calls, Steps, millis
from .._rpc._dating import OwnXid
from .._rpc._pacing import Work
from .._transaction._transaction import decision, status
from ..types import Aborted, Refused, SagaStatus, Status, Unknown, saga_xid


class BaseSaga:
    """Steps that take effect at once, each in a participant, and are undone if the saga is aborted."""

    _sender_commits = False

    def __init__(self, calls: Calls, key: str, time_limit: float, keep_aborted: bool = False):
        if keep_aborted and not key:
            raise Refused("INVALID", "keep_aborted needs a key: it keeps the key of an aborted saga taken")
        self._calls, self._key, self._time_limit, self._keep_aborted = calls, key, time_limit, keep_aborted
        self._steps: list[Any] = []
        self._references: list[Any] = []
        self._work, self._renewing = Work(), threading.Lock()
        self._is_xid_known = False
        """Whether the application has it. Without a key, it may then be the only way to find the saga."""
        self._make_xid()

    @property
    def xid(self) -> uuid.UUID:
        """The id of the saga's transaction, unless another saga has its key."""
        self._is_xid_known = True
        return self._xid

    @xid.setter
    def xid(self, value: uuid.UUID) -> None:
        self._xid, self._is_xid_known = value, True

    def _make_xid(self) -> None:
        self._xid = saga_xid(millis(self._time_limit), self._calls.router.xid_clock.now_ms())
        self._own = OwnXid(self._xid)

    def step(
        self,
        resource: str,
        payload: object,
        *,
        after: Sequence[int] | None = None,
        give_up_after: float = 0,
        references: Mapping[str, str] | None = None,
    ) -> int:
        """A step that can be undone. Returns its number.

        It follows the step that was added before it, or those in `after`. With `after=[]` it runs at once. The saga is
        aborted if the step is not done `give_up_after` seconds after its turn has come.

        `references` puts values of earlier results into the payload of a web step: `{"charge": "1/id"}` sets `charge`
        to the `id` of step 1. With it, even if it is empty, the payload is not searched for `$result`.
        """
        retry = _api.message("Retry")(give_up_after_ms=millis(give_up_after)) if give_up_after else None
        return self._add(resource, payload, "STEP", after, references, retry)

    def pivot(self, resource: str, payload: object, *, references: Mapping[str, str] | None = None) -> int:
        """The step that can't be undone. It runs after all others and decides the saga."""
        return self._add(resource, payload, "PIVOT", (), references)

    def retriable(
        self,
        resource: str,
        payload: object,
        *,
        after: Sequence[int] | None = None,
        references: Mapping[str, str] | None = None,
    ) -> int:
        """A step that runs after the saga has committed, and is repeated until it is done."""
        return self._add(resource, payload, "RETRIABLE", after, references)

    def _add(
        self,
        resource: str,
        payload: object,
        kind: str,
        after: Sequence[int] | None,
        references: Mapping[str, str] | None,
        retry: Any = None,
    ) -> int:
        number = len(self._steps) + 1
        if after is None:
            after = [number - 1] if self._steps else []
        data = encode(payload)
        values = {"resource": resource, "payload": data, "kind": _api.value("StepKind", kind), "after": after}
        step = _api.message("SagaStep")(number=number, retry=retry, **values)
        if references is not None:
            pairs = [{"to": to, "source": source} for to, source in sorted(references.items())]
            self._references.append(_api.message("StepReferences")(step=number, values=pairs))
        self._steps.append(step)
        return number

    def _send(self, reply_when: str, **options: Any) -> Steps[Status]:
        own = self._own
        reply = yield from self._submit(reply_when, **options)
        if reply is own.abort and (self._key or not self._is_xid_known or self._own is not own):
            # Calls at the same time must not start two sagas.
            with self._renewing:
                if self._own is own:
                    self._make_xid()
            reply = yield from self._submit(reply_when, **options)
        if reply is self._own.abort and reply_when == "SUBMITTED":
            raise Aborted(decision(reply), self._xid)
        return status(reply)

    def _submit(self, reply_when: str, **options: Any) -> Steps[Any]:
        request = _api.message("RunSagaRequest")(
            xid=self._xid.bytes,
            steps=self._steps,
            key=self._key,
            time_limit_ms=millis(self._time_limit),
            sender_commits=self._sender_commits,
            reply_when=_api.value("ReplyWhen", reply_when),
        )
        resources = [step.resource for step in self._steps]
        options["own"] = self._own.if_still(self._xid)
        if self._references:
            web = _api.message("WebSagaRequest")(
                saga=request, keep_aborted=self._keep_aborted, references=self._references
            )
            return self._calls.start(self._work, resources, "RunSaga", web, service="WebSteps", **options)
        if not self._keep_aborted:
            return self._calls.start(self._work, resources, "RunSaga", request, **options)
        request = _api.message("SagaRequest")(saga=request, keep_aborted=True)
        return self._calls.start(self._work, resources, "Run", request, service="Sagas", **options)

    def _start_steps(self) -> Steps[Status]:
        started = yield from self._send("SUBMITTED")
        # Follow an open saga by its xid: if it aborts, its key is free, and a repeat would start a new saga.
        if started.state != "ENDED":
            self._xid = started.xid
        return started

    def _run_steps(self) -> Steps[SagaStatus]:
        try:
            ended = yield from self._send("END", within=self._time_limit or 60, needs_outcome=True)
        except Unknown:
            if self._own.has_found_no_node and self._own.is_unused():
                raise
            # The outcome may be recorded while an undo or a retriable step still runs.
            ended = yield from self._send("DECISION", needs_outcome=True)
        return SagaStatus(**vars(ended))
