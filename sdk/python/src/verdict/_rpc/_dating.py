"""After a restore, xids from before some time are frozen. Nodes then tell clients which time to give new ones."""

from __future__ import annotations

import re
import threading
import time
import uuid
from collections.abc import Mapping
from typing import Any, NamedTuple

import grpc

from . import _api

_HOUR_MS = 3_600_000
_NOT_RUN = "the cluster was restored from a backup, and this work has not run: run it again"


class _Offer(NamedTuple):
    frozen_before_ms: int
    date_ms: int


def _read_offer(metadata: Mapping[str, Any]) -> _Offer | None:
    # 14 digits fit into the 48 bits of an xid, also if it is postdated.
    found = re.fullmatch("([0-9]{1,14}),([0-9]{1,14})", metadata.get("verdict-xid-date", ""))
    return _Offer(int(found[1]), int(found[2])) if found else None


def metadata_of(error: Any) -> dict[str, Any]:
    """The headers and trailers of a failed call."""
    return dict(error.initial_metadata() or ()) | dict(error.trailing_metadata() or ())


def is_unsent(error: grpc.RpcError) -> bool:
    """gRPC has only its text to show that a call has not left this process."""
    texts = ("failed to connect to all addresses", "errors resolving", "DNS resolution failed")
    return error.code() == grpc.StatusCode.UNAVAILABLE and (error.details() or "").startswith(texts)


class XidClock:
    """The time for the new xids of one client."""

    def __init__(self) -> None:
        self._latest: tuple[int, float] | None = None
        self.must_ask = True
        """Until a node has replied, or was asked in vain."""

    def learn(self, metadata: Mapping[str, Any]) -> None:
        if offer := _read_offer(metadata):
            self._latest = offer.date_ms, time.monotonic()
        if offer or "verdict-members" in metadata:
            self.must_ask = False

    def has_offer(self) -> bool:
        return self._latest is not None

    def now_ms(self) -> int:
        own = int(time.time() * 1000)
        if self._latest is None:
            return own
        date_ms, received_at = self._latest
        # At half speed, so that the own clock catches up.
        return max(own, date_ms + int((time.monotonic() - received_at) * 500))


class OwnXid:
    """An xid that this client has made. If it is frozen and the lost cluster cannot have got it, nothing has run."""

    def __init__(self, xid: uuid.UUID):
        self.xid = xid
        self.abort: Any = None
        """The reply to all further calls. They must not be sent, because their branches are rolled back."""
        self.may_have_branches = False
        """Whether a database is enlisted, or other code has the xid."""
        self.has_found_no_node = False
        self._attempts, self._made_at = 0, time.monotonic()
        self._lock = threading.Lock()

    def if_still(self, xid: uuid.UUID) -> OwnXid | None:
        """The application can assign another xid to its transaction or saga."""
        return self if xid == self.xid else None

    def is_unused(self) -> bool:
        """Whether nothing can have begun under this xid."""
        return self._attempts == 0 and not self.may_have_branches

    def was_sent_before(self) -> bool:
        """Whether a node may have got the xid before the latest attempt."""
        return self._attempts > 1

    def abort_if_unreachable(self, reason: str) -> None:
        """Spares a rollback a second wait for a cluster that knows nothing of the xid."""
        with self._lock:
            if self.has_found_no_node and self.is_unused():
                self._abort(code="ROLLBACK", text=reason)

    def _abort(self, **reason: object) -> None:
        status = _api.message("TransactionStatus")
        self.abort = status(xid=self.xid.bytes, state="DECIDED", outcome="ABORTED", reason=reason)

    def begin_attempt(self) -> bool:
        """Returns whether it may be sent."""
        with self._lock:
            self._attempts += 1
            return self.abort is None

    def record_failure(self, error: grpc.RpcError) -> None:
        if error.code() != grpc.StatusCode.UNAVAILABLE:
            return
        detail = _api.error_detail(error.trailing_metadata())
        offer = _read_offer(metadata_of(error))
        is_frozen = detail and detail.frozen and offer and self._born_ms() < offer.frozen_before_ms
        # The date has advanced at half speed since the lost cluster stopped.
        is_new = offer and (time.monotonic() - self._made_at) * 500 < offer.date_ms - offer.frozen_before_ms
        with self._lock:
            if is_unsent(error):
                self._attempts -= 1
            elif is_frozen and (is_new or self._attempts == 1):
                self._abort(code="FROZEN", text=_NOT_RUN, retryable=True)

    def _born_ms(self) -> int:
        data = self.xid.bytes
        is_postdated = data[6] == 0x7F and data[7] >> 4 == 0xE
        return int.from_bytes(data[:6], "big") - (_HOUR_MS << (data[7] & 0xF) if is_postdated else 0)
