"""An event, and the headers in which a broker carries it."""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field

from ._core._values import as_text, parse_json


@dataclass(frozen=True)
class Event:
    """An event as it was published."""

    id: uuid.UUID
    topic: str
    key: str
    payload: bytes
    written_at: int
    """Microseconds since 1970."""
    source: str
    position: int
    version: int | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    xid: uuid.UUID | None = field(default=None, compare=False)
    """The Verdict transaction that wrote it, if there is one."""

    @classmethod
    def read(cls, headers: Mapping[str, object], payload: bytes) -> Event:
        """Reads a message of a broker: its headers, as texts or bytes, and its payload."""
        texts = {as_text(name): as_text(value) for name, value in headers.items()}
        ours = {name.removeprefix("verdict-"): value for name, value in texts.items() if name.startswith("verdict-")}
        for name in ("id", "topic", "key", "time", "source", "position"):
            if name not in ours:
                raise ValueError(f"the message has no header verdict-{name}: it was not published by `verdict relay`")
        return cls(
            id=uuid.UUID(ours["id"]),
            topic=ours["topic"],
            key=ours["key"],
            payload=payload,
            written_at=int(ours["time"]),
            source=ours["source"],
            position=int(ours["position"]),
            version=int(ours["version"]) if "version" in ours else None,
            headers={name: value for name, value in texts.items() if not name.startswith("verdict-")},
            xid=uuid.UUID(ours["xid"]) if "xid" in ours else None,
        )

    def json(self) -> object:
        """The payload, if it is JSON. A number that a float would round is a `Decimal`."""
        return parse_json(self.payload)


def to_headers(event: Event) -> dict[str, str]:
    """What `Event.read` reads."""
    ours = {
        "id": event.id,
        "topic": event.topic,
        "key": event.key,
        "time": event.written_at,
        "source": event.source,
        "position": event.position,
        "version": event.version,
        "xid": event.xid,
    }
    return {**event.headers, **{f"verdict-{name}": str(value) for name, value in ours.items() if value is not None}}
