"""The call with which a restored cluster lists the records of a branch table: a fence of a reserved xid."""

from __future__ import annotations

import struct
import uuid

from ..contract import Branch

MAX_LIMIT = 2000
_XID = uuid.UUID("00000000-0000-7000-8000-000000000000")
_REQUEST, _RECORD = struct.Struct(">16sIH"), struct.Struct(">16sIB")

Key = tuple[bytes, int]
"""An xid and a number."""
Record = tuple[bytes, int, int]
"""A key and a state."""


def is_listing(branch: Branch) -> bool:
    return branch.fence and branch.xid == _XID


def read_request(payload: bytes) -> tuple[Key, int]:
    """The key after which the page begins, and its number of records."""
    if len(payload) != _REQUEST.size:
        raise ValueError(f"a request for records has {_REQUEST.size} bytes, not {len(payload)}")
    xid, number, limit = _REQUEST.unpack(payload)
    if limit > MAX_LIMIT:
        raise ValueError(f"a request for records asks for at most {MAX_LIMIT}, not {limit}")
    return (xid, number), limit


def write_page(horizon_ms: int, records: list[Record]) -> bytes:
    return b"records\n" + horizon_ms.to_bytes(8, "big") + b"".join(_RECORD.pack(*each) for each in records)
