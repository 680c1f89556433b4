"""The headers that name a call within a transaction."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

XID, BRANCH, CALLER, VOTES = "verdict-xid", "verdict-branch", "verdict-caller", "verdict-votes"

_UUID = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
# The forms in which all clients read an xid. They write the first one.
_UUID_FORMS = re.compile(rf"{_UUID}|[0-9a-f]{{32}}|{{{_UUID}}}|urn:uuid:{_UUID}", re.ASCII | re.IGNORECASE)


class NoTransaction(Exception):
    """The code needs a transaction, and was called without one."""


@dataclass(frozen=True)
class TransactionContext:
    """The transaction that a call belongs to, and the branch number reserved for the called service."""

    xid: uuid.UUID
    branch: int

    def __post_init__(self) -> None:
        # A number is a path of one byte for each nested call, the first one in the lowest byte. None of them is 0.
        path = self.branch.to_bytes(4, "little").rstrip(b"\0") if 0 < self.branch < 1 << 32 else b""
        if not path or 0 in path:
            raise ValueError(f"{BRANCH} is not a branch number that was reserved for a call")

    def call(self, number: int) -> TransactionContext:
        """The context for a call that the called service makes in turn.

        `number` counts the calls of this service, from 1 to 255. If the service runs again for a repeated call, it must
        give each of its calls the same number as before.
        """
        depth = (self.branch.bit_length() + 7) // 8
        if not 1 <= number <= 255:
            raise ValueError(f"the number of a call must be between 1 and 255, got {number}")
        if depth == 4:
            raise ValueError("calls are nested 5 deep, the limit is 4")
        return TransactionContext(self.xid, self.branch | number << 8 * depth)

    def headers(self) -> dict[str, str]:
        """The headers of an HTTP call."""
        return {XID: str(self.xid), BRANCH: str(self.branch)}

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The metadata of a gRPC call."""
        return tuple(self.headers().items())

    def __call__(self, request: Any) -> Any:
        """Adds the headers to a request: pass the context as `auth` to a call of httpx or requests."""
        request.headers.update(self.headers())
        return request

    @staticmethod
    def read(headers: Mapping[str, str] | Iterable[tuple[str | bytes, str | bytes]]) -> TransactionContext | None:
        """Reads the headers or the metadata of a call. None if it does not belong to a transaction.

        Raises ValueError if they are malformed, incomplete or repeated. Refuse such a call.
        """
        pairs = headers.items() if isinstance(headers, Mapping) else headers
        found: dict[str, list[str]] = {XID: [], BRANCH: []}
        for name, value in pairs:
            if (key := _text(name).lower()) in found:
                found[key].append(_text(value))
        if not any(found.values()):
            return None
        for key, values in found.items():
            if len(values) != 1:
                raise ValueError(f"{key} {'appears more than once' if values else 'is missing'}")
        (xid,), (number,) = found.values()
        parsed = uuid.UUID(xid.lower()) if _UUID_FORMS.fullmatch(xid) else None
        if parsed is None or parsed.version != 7:
            raise ValueError(f"{XID} is not a transaction id: expected a UUID of version 7")
        if not (number.isascii() and number.isdigit()):
            raise ValueError(f"{BRANCH} is not a branch number that was reserved for a call")
        return TransactionContext(parsed, int(number))


@dataclass(frozen=True)
class Caller:
    """A caller that reads the votes in the reply."""

    cluster: str
    millis_left: int

    @staticmethod
    def read(headers: Iterable[tuple[str | bytes, str | bytes]]) -> Caller | None:
        """Raises ValueError if the header is malformed or repeated."""
        values = [_text(value) for name, value in headers if _text(name).lower() == CALLER]
        if not values:
            return None
        if len(values) > 1:
            raise ValueError(f"{CALLER} appears more than once")
        found = re.fullmatch("([0-9a-f]{32}) ([1-9][0-9]{0,12})", values[0])
        if found is None:
            raise ValueError(f"{CALLER} is malformed: expected the id of a cluster, and milliseconds")
        return Caller(found[1], int(found[2]))

    def __str__(self) -> str:
        return f"{self.cluster} {self.millis_left}"


def _text(value: str | bytes) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else value
