"""The name of a PostgreSQL session in a branch. The cluster finds a transaction's lock waits and sessions by it."""

from __future__ import annotations

import base64
import re
import uuid

from .._core._logs import log

_MAX_BYTES = 63
# A dropped transaction may have left its token in the session.
_OLD_TOKEN = re.compile(r"(?:^| )v:[\w-]{24}$")
_has_warned = False


def session_name(own: str, cluster: bytes, xid: uuid.UUID) -> str | None:
    """None if PostgreSQL would cut it."""
    token = base64.urlsafe_b64encode(cluster[:2] + xid.bytes).decode()
    # PostgreSQL keeps only ASCII, but a pooler reports the name as the application has sent it.
    own = _OLD_TOKEN.sub("", own).encode().decode("ascii", "backslashreplace")
    name = f"{own} v:{token}" if own else f"v:{token}"
    return name if len(name) <= _MAX_BYTES else None


def naming_statements(own: str, cluster: bytes, xid: uuid.UUID) -> list[str]:
    global _has_warned
    if name := session_name(own, cluster, xid):
        escaped = name.replace("\\", "\\\\").replace("'", "''")
        # Without E, the meaning of a backslash depends on a setting.
        prefix = "E" if "\\" in name else ""
        return [f"SET LOCAL application_name = {prefix}'{escaped}'"]
    if not _has_warned:
        _has_warned = True
        log.warning(
            "could not name a branch, so the cluster can't end its deadlocks: shorten application_name %r to 36 bytes",
            own,
        )
    return []
