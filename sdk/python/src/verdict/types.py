"""What calls return and raise, and the options of the clients."""

from __future__ import annotations

import os
import time
import uuid
from dataclasses import dataclass, field
from pathlib import Path

from ._core._marks import without_marks


class Unknown(Exception):
    """No node has answered in time. It is unknown whether the call has taken effect: repeat it, or look the transaction up.

    If no request can have arrived, the message says that nothing has begun.
    """


class HeuristicOutcome(Exception):
    """Somebody else has ended a database branch against the decision, or no evidence shows how.

    Check the data: `Client.get` shows only the decision, and running the work again may apply it twice.
    """


class Refused(Exception):
    """The cluster refuses the call. `code` says why, as in the table of errors."""

    def __init__(self, code: str, text: str):
        super().__init__(f"{code}: {text}")
        self.code = code


@dataclass(frozen=True)
class Tls:
    """Files for a cluster with TLS. `verdict init` and `verdict certs create` make them."""

    ca: str
    cert: str
    """Empty, like `key`, for a client that has a token."""
    key: str
    server_name: str
    """The name in the certificates of all nodes: nodes.shop for the cluster shop."""

    @classmethod
    def from_environment(cls) -> Tls | None:
        """Reads VERDICT_CA, VERDICT_CERT, VERDICT_KEY and VERDICT_SERVER_NAME. None if they are not set."""
        names = ("VERDICT_CA", "VERDICT_CERT", "VERDICT_KEY", "VERDICT_SERVER_NAME")
        values = [os.environ.get(name, "") for name in names]
        if not any(values):
            return None
        missing = [name for name, value in zip(names, values, strict=True) if not value]
        if missing and missing != ["VERDICT_CERT", "VERDICT_KEY"]:
            raise ValueError(f"TLS needs {', '.join(missing)} too")
        return cls(*values)

    def read(self) -> list[bytes | None]:
        """The contents of the files: the CA, the key and the certificate. None for one that is not set."""
        return [_read_pem(path) if path else None for path in (self.ca, self.key, self.cert)]


def _read_pem(path: str) -> bytes:
    try:
        return without_marks(Path(path).read_bytes().decode("utf-8")).encode()
    except UnicodeDecodeError:
        # The original error holds the content, which may be a key.
        raise OSError(f"{path} is not UTF-8") from None


@dataclass(frozen=True)
class Decision:
    """The outcome of a transaction: "COMMITTED" or "ABORTED", with the reason for an abort."""

    outcome: str
    reason: str = ""
    code: str = ""
    source_code: str = field(default="", compare=False)
    """The code of the participant or database that refused, such as SOLD_OUT or 23505."""
    retryable: bool = field(default=False, compare=False)
    """Whether the same work may succeed in a new transaction."""

    def __bool__(self) -> bool:
        """Whether it has committed."""
        return self.outcome == "COMMITTED"


@dataclass(frozen=True)
class Status:
    """What the cluster knows about a transaction."""

    xid: uuid.UUID
    state: str
    """ACTIVE, VOTING, DELEGATED, DECIDED, ENDED, EXPIRED or UNKNOWN."""
    decision: Decision | None
    """None while it is not decided."""
    results: dict[int, object] = field(default_factory=dict)
    """What the steps of a saga have returned, by their numbers: the value of JSON, and bytes otherwise.

    A number that a float would round is a `Decimal`.
    """
    raw_results: dict[int, bytes] = field(default_factory=dict, compare=False)
    """The exact bytes of the results."""
    results_dropped: bool = field(default=False, compare=False)
    """Whether steps have returned results that the cluster no longer keeps."""
    heuristic: bool = field(default=False, compare=False)
    """Whether a branch has ended against the decision, or may have. It can become true while the state is DECIDED."""


class SagaStatus(Status):
    """The status at the end of a saga."""

    def __bool__(self) -> bool:
        """Whether it has committed."""
        return bool(self.decision)

    def __eq__(self, other: object) -> bool:
        return Status(**vars(self)) == Status(**vars(other)) if isinstance(other, Status) else NotImplemented


class Aborted(Exception):
    """The transaction of an `atomic` block was aborted, or a saga could not start. `decision` has the reason."""

    def __init__(self, decision: Decision, xid: uuid.UUID):
        super().__init__(decision, xid)
        self.decision, self.xid = decision, xid

    def __str__(self) -> str:
        return f"transaction {self.xid} was aborted: {self.decision.reason or self.decision.code}"


class CancelledAfterCommit(BaseException):
    """A task was cancelled too late to abort its transaction, which has committed. Do not run the work again.

    It takes the place of `asyncio.CancelledError`, which a timeout would turn into `TimeoutError`. Like that, it passes
    `except Exception`. After `retrying`, `result` is the value of the work.
    """

    def __init__(self, xid: uuid.UUID):
        super().__init__(xid)
        self.xid = xid
        self.result: object = None

    def __str__(self) -> str:
        return f"transaction {self.xid} has committed although its task was cancelled: catch verdict.CancelledAfterCommit"


class Existing(Exception):
    """Another transaction works under the idempotency key, or has committed."""

    def __init__(self, status: Status):
        super().__init__(f"transaction {status.xid} has the key, and is {status.state}")
        self.status = status


def saga_xid(time_limit_ms: int, now_ms: int | None = None) -> uuid.UUID:
    """The id of a new saga."""
    now_ms = now_ms or int(time.time() * 1000)
    return postdated_xid(now_ms, time_limit_ms, os.urandom(5)) or new_xid(now_ms)


def postdated_xid(now_ms: int, time_limit_ms: int, random: bytes) -> uuid.UUID | None:
    """Lets participants delete other records while a long saga waits: see verdict.proto. None up to an hour."""
    hour_ms = 3_600_000
    if time_limit_ms <= hour_ms:
        return None
    power = min(((time_limit_ms - 1) // hour_ms).bit_length(), 15)
    mark = bytes([0x7F, 0xE0 + power, 0xAD, 0xA7, 0xED])
    return uuid.UUID(bytes=(now_ms + (hour_ms << power)).to_bytes(6, "big") + mark + random)


def new_xid(now_ms: int | None = None) -> uuid.UUID:
    """A new transaction id: a UUIDv7."""
    data = bytearray((now_ms or int(time.time() * 1000)).to_bytes(6, "big") + os.urandom(10))
    # The lowest 12 bits of the seventh and eighth byte are the number of the group: 0.
    data[6], data[7], data[8] = 0x70, 0, data[8] & 0x3F | 0x80
    return uuid.UUID(bytes=bytes(data))
