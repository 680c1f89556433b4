"""Connection strings. Errors never repeat one, since it may hold a password."""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, unquote, urlsplit

_SCHEMES = {"postgres": "postgres", "postgresql": "postgres", "mysql": "mysql", "mariadb": "mysql"}
_EXPECTED = "postgres://…, `host=… dbname=…`, mysql://…, or the path of an SQLite file"
_LIBPQ = re.compile(r"(^|\s)(host|hostaddr|port|dbname|user|password|passfile|service|sslmode)\s*=")


def locate(text: str) -> tuple[str, str]:
    """The kind of database ("postgres", "mysql" or "sqlite"), and the string for its driver."""
    # The content of a file may have a byte-order mark and a line break.
    trimmed = text.lstrip("\ufeff").strip()
    if url := re.match(r"([\w+.:-]+)://", trimmed):
        kind = _SCHEMES.get(url[1].lower())
        if kind is None:
            raise ValueError(f"unknown kind of database {url[1]}://: write {_EXPECTED}")
        return kind, f"{kind}://{trimmed[url.end() :]}"
    if _LIBPQ.search(trimmed):
        return "postgres", trimmed
    if not trimmed or re.match(r"[\w ]+=[^/]*;|[^/\\]+:[^/\\]*@", trimmed):
        raise ValueError(f"unknown form of a connection string: write {_EXPECTED}")
    return "sqlite", text


def mysql_options(url: str) -> dict[str, object]:
    """The arguments of `pymysql.connect`."""
    invalid = ValueError("write the URL as mysql://user:password@host:port/database, with special characters as %XX")
    try:
        parts = urlsplit(url)
        port = parts.port or 3306
    except ValueError:
        raise invalid from None
    if not parts.username or not parts.hostname or not parts.path[1:] or parts.fragment:
        raise invalid
    parameters = dict(parse_qsl(parts.query, keep_blank_values=True))
    if unknown := sorted(parameters.keys() - {"socket"}):
        raise ValueError(f"the URL has the parameter {unknown[0]}, but only `socket` is supported")
    return {
        "host": parts.hostname,
        "port": port,
        "user": unquote(parts.username),
        # PyMySQL would encode a text as Latin-1.
        "password": unquote(parts.password or "").encode(),
        "database": unquote(parts.path[1:]),
        "unix_socket": parameters.get("socket"),
    }
