"""Finds out how prepared branches ended that the SDK could not end itself. The cluster's agent reads their evidence."""

from __future__ import annotations

import contextlib
import time
import uuid
from typing import Any

from .._rpc import _api
from .._rpc._calls import Calls, Steps
from ..types import HeuristicOutcome, Refused, Unknown
from ._databases import DatabaseBranch

_LIMIT, _PAUSE = 5.0, 0.1
_SETTLEMENTS = _api.enum("Settlement")
_ENDS = {
    "HEURISTIC_COMMIT": "was committed by somebody else (HEURISTIC_COMMIT)",
    "HEURISTIC_ROLLBACK": "was rolled back by somebody else (HEURISTIC_ROLLBACK)",
}
_UNKNOWN_END = "is no longer prepared, and how it ended is unknown"


def record_settlements(branches: list[DatabaseBranch], status: Any) -> None:
    """The first is kept, because an operator may have the cluster forget a heuristic outcome."""
    recorded = {each.number: _SETTLEMENTS[each.settlement] for each in status.branches if each.settlement}
    otherwise = "DONE" if status.state == _api.value("State", "ENDED") else ""
    for branch in branches:
        branch.settlement = branch.settlement or recorded.get(branch.message.number, otherwise)


def check_rollbacks(xid: uuid.UUID, branches: list[DatabaseBranch]) -> None:
    """Raises if a rollback has left changes. That needs no reply of the cluster."""
    if damage := "; ".join(f"in {each.message.resource} {each.damage}" for each in branches if each.damage):
        raise HeuristicOutcome(
            f"transaction {xid} rolled back, but {damage}. Check the data, and do not run the work again"
        )


def check_ends(calls: Calls, xid: uuid.UUID, outcome: str, branches: list[DatabaseBranch]) -> Steps[None]:
    """Raises if a branch has ended against the outcome, or is missing and the cluster does not say why in time."""
    check_rollbacks(xid, branches)
    if not any(each.may_be_missing or each.settlement for each in branches):
        return

    def must_wait() -> bool:
        return any(each.may_be_missing and not each.settlement for each in branches)

    by = time.monotonic() + _LIMIT
    with contextlib.suppress(Refused, Unknown, OSError):
        while must_wait() and (left := by - time.monotonic()) > 0:
            limited, request = (
                Calls(calls.channels, calls.router, left, calls),
                _api.message("GetRequest")(xid=xid.bytes),
            )
            record_settlements(branches, (yield from limited.call("Transactions", "Get", request)))
            if must_wait():
                yield calls.channels.sleep(_PAUSE)
    faults = [each for each in branches if each.settlement != "DONE" and (each.settlement or each.is_missing)]
    if not faults:
        return
    ends = [
        f"branch {each.message.number} ({each.message.resource}) {_ENDS.get(each.settlement, _UNKNOWN_END)}"
        for each in faults
    ]
    text = f"transaction {xid} was decided as {outcome}, but {'; '.join(ends)}"
    if any(each.settlement for each in faults):
        raise HeuristicOutcome(f"{text}: check the data, and do not run the work again")
    raise Unknown(f"{text}: repeat the call")
