"""Connection strings. Errors never repeat one, since it may hold a password."""

from __future__ import annotations

import re
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

from .._core._loopback import is_local_host
from .._core._marks import without_marks

_SCHEMES = {"postgres": "postgres", "postgresql": "postgres", "mysql": "mysql", "mariadb": "mysql"}
_EXPECTED = "postgres://…, `host=… dbname=…`, mysql://…, or the path of an SQLite file"
_LIBPQ = re.compile(r"(^|\s)(host|hostaddr|port|dbname|user|password|passfile|service|sslmode)\s*=")
_MYSQL_PARAMETERS = ("socket", "charset", "ssl-mode", "ssl-ca", "ssl-cert", "ssl-key")
_MYSQL_MODES = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")


class MysqlTls(NamedTuple):
    mode: str
    ca: str | None
    cert: str | None
    key: str | None
    is_default: bool = False
    """Whether the server is verified only because it is on another machine."""

    @property
    def is_required(self) -> bool:
        return self.mode not in ("DISABLED", "PREFERRED")


def locate(text: str) -> tuple[str, str]:
    """The kind of database ("postgres", "mysql" or "sqlite"), and the string for its driver."""
    # The content of a file may have a byte-order mark and a line break.
    trimmed = without_marks(text).strip()
    if url := re.match(r"([\w+.:-]+)://", trimmed):
        kind = _SCHEMES.get(url[1].lower())
        if kind is None:
            raise ValueError(f"unknown kind of database {url[1]}://: write {_EXPECTED}")
        # Nodes and relays read up to the last @ as the login. Here a part of the password would become the host.
        if re.match(r"[^/?]*/[^?]*@[^?]*/", trimmed[url.end() :]):
            raise ValueError("the URL's password has a /: write special characters as %XX")
        return kind, f"{kind}://{trimmed[url.end() :]}"
    if _LIBPQ.search(trimmed):
        return "postgres", trimmed
    if not trimmed or re.match(r"[\w ]+=[^/]*;|[^/\\]+:[^/\\]*@", trimmed):
        raise ValueError(f"unknown form of a connection string: write {_EXPECTED}")
    return "sqlite", text


def mysql_options(url: str) -> dict[str, Any]:
    """The arguments of `connect_mysql`."""
    invalid = ValueError("write the URL as mysql://user:password@host:port/database, with special characters as %XX")
    try:
        parts = urlsplit(url)
        port = parts.port or 3306
    except ValueError:
        raise invalid from None
    if not parts.username or not parts.hostname or not parts.path[1:] or parts.fragment:
        raise invalid
    if "," in parts.hostname:
        raise ValueError("the URL has several hosts, but only one is supported")
    parameters = _mysql_parameters(parts.query)
    return {
        "host": parts.hostname,
        "port": port,
        "user": unquote(parts.username),
        # PyMySQL would encode a text as Latin-1.
        "password": unquote(parts.password or "").encode(),
        "database": unquote(parts.path[1:]),
        "unix_socket": parameters.get("socket"),
        "charset": "utf8mb4",
        "tls": _mysql_tls(parameters, is_local="socket" in parameters or is_local_host(parts.hostname)),
    }


def _mysql_parameters(query: str) -> dict[str, str]:
    parameters: dict[str, str] = {}
    for pair in filter(None, query.split("&")):
        written, _, value = map(unquote, pair.partition("="))
        name = re.sub(r"^ssl[-_]?", "ssl-", written.lower())
        if name not in _MYSQL_PARAMETERS:
            raise ValueError(f"the URL's parameter {written!r} is not supported, only {', '.join(_MYSQL_PARAMETERS)}")
        if name in parameters or not value:
            raise ValueError(f"the URL's parameter {name} needs exactly one value")
        parameters[name] = value
    if parameters.get("charset", "utf8mb4").lower() != "utf8mb4":
        raise ValueError("the URL's parameter charset must be utf8mb4")
    return parameters


def _mysql_tls(parameters: dict[str, str], *, is_local: bool) -> MysqlTls:
    ca, cert, key = (parameters.get(f"ssl-{name}") for name in ("ca", "cert", "key"))
    local_mode = "VERIFY_CA" if ca else "PREFERRED"
    mode = parameters.get("ssl-mode", local_mode if is_local else "VERIFY_IDENTITY").upper().replace("-", "_")
    tls = MysqlTls(mode, ca, cert, key, is_default=not is_local and "ssl-mode" not in parameters)
    for is_wrong, text in [
        (mode not in _MYSQL_MODES, f"ssl-mode must be one of {', '.join(_MYSQL_MODES)}"),
        (mode == "VERIFY_CA" and not ca, "ssl-mode=VERIFY_CA needs ssl-ca"),
        (ca and not tls.is_required, f"ssl-ca has no effect with ssl-mode={mode}"),
        (cert and mode == "DISABLED", "ssl-cert has no effect with ssl-mode=DISABLED"),
        (key and not cert, "ssl-key needs ssl-cert"),
    ]:
        if is_wrong:
            raise ValueError(text)
    return tls
