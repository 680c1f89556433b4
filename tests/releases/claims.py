"""Idempotency keys that remember their work, under a cluster of version 9."""

import json
from collections.abc import Callable
from typing import Any

from cluster import Cluster
from machine import wait_for
from payments import DECLINED

# Above the range of a signed number.
WORK_DIGEST = 2**64 - 7
OTHER_WORK_DIGEST = 7


def notified_saga(xid: bytes, key: str, text: str = "booked") -> dict[str, Any]:
    """The request of a saga that is aborted after a step that has no undo, so that its key stays taken."""
    notice = {"number": 1, "resource": "notices", "payload": json.dumps({"id": key, "text": text}).encode()}
    charge = {"number": 2, "resource": "payments", "payload": json.dumps({"id": key, "card": DECLINED}).encode()}
    return {"xid": xid, "key": key, "steps": [notice, {**charge, "after": [1]}], "reply_when": "END"}


def record_claims(cluster: Cluster, part: str, xid_of: Callable[[str], bytes]) -> None:
    committed, active, held = f"{part} claimed committed", f"{part} claimed active", f"{part} claimed held"
    for key in (committed, active):
        cluster.call("Transactions/Begin", xid=xid_of(key), key=key, work_digest=WORK_DIGEST)
    branch = {"number": 1, "resource": "wallet", "vote": "READ_ONLY"}
    cluster.call("Transactions/Commit", xid=xid_of(committed), branches=[branch])
    cluster.call("Transactions/Begin", xid=xid_of(held), key=held, sends_holds=True)

    notified = f"{part} saga notified"
    cluster.call("Sagas/Run", saga=notified_saga(xid_of(notified), notified))
    wait_for(f"{notified} ends", lambda: cluster.state(xid_of(notified)) == "ENDED ABORTED")


def repeat_claims(ask: Callable[..., Any], part: str, new_xid: Callable[[], bytes]) -> dict[str, Any]:
    """The answers to the same work and to other work under each key."""
    answers = {}
    for key in (f"{part} claimed committed", f"{part} claimed active"):
        answers[f"same work {key}"] = ask("Transactions/Begin", xid=new_xid(), key=key, work_digest=WORK_DIGEST)
        answers[f"other work {key}"] = ask("Transactions/Begin", xid=new_xid(), key=key, work_digest=OTHER_WORK_DIGEST)
    key = f"{part} saga notified"
    answers[f"same work {key}"] = ask("Sagas/Run", saga=notified_saga(new_xid(), key))
    answers[f"other work {key}"] = ask("Sagas/Run", saga=notified_saga(new_xid(), key, text="cancelled"))
    return answers


def take_held_key(cluster: Cluster, part: str) -> None:
    """The recorded application has promised holds and is silent, so another request gets its key."""
    key = f"{part} claimed held"

    def begin_anew() -> bool:
        xid = cluster.machine.new_xid()
        return bool(cluster.call("Transactions/Begin", xid=xid, key=key).xid == xid)

    wait_for(f"the key {key} is free", begin_anew)
