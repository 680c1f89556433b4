"""The name of a PostgreSQL session in a branch. The cluster finds a transaction's lock waits and sessions by it."""

from __future__ import annotations

import base64
import re
import uuid

_MAX_BYTES = 63
# A dropped transaction may have left its token in the session.
_OLD_TOKEN = re.compile(r"(?:^| )v:[\w-]{24}$")
# One character, also if its bytes are escaped.
_CHARACTER = re.compile(r"\\x[c-f][0-9a-f](?:\\x[89ab][0-9a-f])*|.", re.DOTALL)


def session_name(own: str, cluster: bytes, xid: uuid.UUID) -> str:
    """Shortens the application's own name, because PostgreSQL would cut off the token."""
    token = "v:" + base64.urlsafe_b64encode(cluster[:2] + xid.bytes).decode()
    # PostgreSQL keeps only ASCII, but a pooler reports the name as the application has sent it.
    own = _OLD_TOKEN.sub("", own).encode().decode("ascii", "backslashreplace")
    if len(own) > (room := _MAX_BYTES - len(token) - 1):
        own = "".join(each[0] for each in _CHARACTER.finditer(own) if each.end() <= room)
    return f"{own} {token}" if own else token


def naming_statement(own: str, cluster: bytes, xid: uuid.UUID) -> str:
    name = session_name(own, cluster, xid)
    escaped = name.replace("\\", "\\\\").replace("'", "''")
    # Without E, the meaning of a backslash depends on a setting.
    prefix = "E" if "\\" in name else ""
    return f"SET LOCAL application_name = {prefix}'{escaped}'"
