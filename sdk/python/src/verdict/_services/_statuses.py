"""The statuses with which a call counts. After any other, a client or a proxy may repeat the request."""

from __future__ import annotations

from grpc import StatusCode

_FAILED_IN_GRPC = {
    StatusCode.CANCELLED,
    StatusCode.UNKNOWN,
    StatusCode.DEADLINE_EXCEEDED,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.ABORTED,
    StatusCode.UNIMPLEMENTED,
    StatusCode.INTERNAL,
    StatusCode.UNAVAILABLE,
    StatusCode.DATA_LOSS,
}


def counts_in_http(status: int) -> bool:
    return status < 500 and status not in (408, 429)


def counts_in_grpc(status: StatusCode) -> bool:
    return status not in _FAILED_IN_GRPC
