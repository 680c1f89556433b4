"""The header `verdict-votes`, with which a called service replies. docs/protocol.md has its forms."""

from __future__ import annotations

import base64
import re
import uuid
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.message import DecodeError

from .._core._context import VOTES, TransactionContext
from .._rpc import _api

_CONFLICT = "conflict: "
_MAX_TEXT = 1000


@dataclass(frozen=True)
class Prepared:
    branches: list[Any] = field(default_factory=list)
    receipts: list[uuid.UUID] = field(default_factory=list)

    def format(self, call: TransactionContext) -> str:
        listed = _api.message("CommitRequest")(xid=call.xid.bytes, branches=self.branches).SerializeToString()
        return " ".join(["prepared", str(call.branch), base64.b64encode(listed).decode(), *map(str, self.receipts)])


@dataclass(frozen=True)
class RolledBack:
    text: str
    is_conflict: bool = False
    is_mixed: bool = False
    """Whether a part of the work may be committed."""

    def format(self, _call: TransactionContext) -> str:
        text = re.sub("[^!-~]+", " ", self.text[:_MAX_TEXT]).strip() or "no reason"
        if self.is_mixed:
            return f"mixed {text}"
        if self.is_conflict:
            return f"refused {_CONFLICT}{text}"
        # An application's error that begins with this word must not have the transaction repeated.
        return f"refused error: {text}" if text.startswith(_CONFLICT) else f"refused {text}"


Votes = Prepared | RolledBack


def parse_votes(header: str, call: TransactionContext) -> Votes:
    """Anything but the votes for this call is a refusal."""
    form, _, rest = header.partition(" ")
    if form == "refused":
        return RolledBack(rest.removeprefix(_CONFLICT), is_conflict=rest.startswith(_CONFLICT))
    if form == "mixed":
        return RolledBack(rest, is_mixed=True)
    try:
        _, encoded, *receipts = rest.split(" ")
        listed = _api.message("CommitRequest").FromString(base64.b64decode(encoded, validate=True))
        votes = Prepared(list(listed.branches), [uuid.UUID(each) for each in receipts])
    except ValueError, DecodeError:
        return RolledBack(f"its reply has a malformed {VOTES}")
    if votes.format(call) != header:
        return RolledBack("its reply has the votes of another call, perhaps from a cache")
    if any(each.vote != _api.value("Vote", "PREPARED") for each in votes.branches):
        return RolledBack("its reply lists a branch that is not prepared")
    return votes
