"""How a branch table connects to its server: TLS and TCP keepalive.

The repeats of a call wait for it, so only the operating system ends a call whose connection is dead.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Mapping
from importlib import import_module
from typing import Any

from ._locations import MysqlTls

_CONNECT_SECONDS = 10
_IDLE_SECONDS, _PROBE_SECONDS, _PROBES = 10, 5, 3
# No probes are sent while data is unacknowledged.
_UNACKNOWLEDGED_MS = (_IDLE_SECONDS + _PROBES * _PROBE_SECONDS) * 1000
_CLIENT_SSL = 0x800


def postgres_keepalive(given: Mapping[str, object]) -> dict[str, Any]:
    """The parameters of libpq to add to those of a connection string."""
    defaults = {"keepalives_idle": _IDLE_SECONDS, "keepalives_interval": _PROBE_SECONDS, "keepalives_count": _PROBES}
    # This timeout would override the user's probes.
    if not any(name.startswith("keepalives") for name in given):
        defaults["tcp_user_timeout"] = _UNACKNOWLEDGED_MS
    return {name: value for name, value in defaults.items() if name not in given}


def connect_mysql(tls: MysqlTls, **options: Any) -> Any:
    pymysql = import_module("pymysql")
    if options["unix_socket"] and not tls.is_required and not tls.cert:
        return pymysql.connect(**options, ssl_disabled=True)
    context = None if tls.mode == "DISABLED" else _tls_context(tls)
    stream = None
    try:
        if options["unix_socket"]:
            stream = socket.socket(socket.AF_UNIX)
            stream.settimeout(_CONNECT_SECONDS)
            stream.connect(options["unix_socket"])
        else:
            stream = socket.create_connection((options["host"], options["port"]), _CONNECT_SECONDS)
            _keep_alive(stream)
        # Versions of PyMySQL differ in what they do if the server has no TLS.
        if _lacks_tls(stream.recv(1024, socket.MSG_PEEK)):
            if tls.is_required:
                raise OSError(f"ssl-mode is {tls.mode}, but the server offers no TLS")
            context = None
    except OSError as error:
        if stream:
            stream.close()
        raise pymysql.OperationalError(2003, f"could not connect to {options['host']}: {error}") from error
    db = pymysql.connect(**options, ssl=context, ssl_disabled=not context, defer_connect=True)
    db.connect(stream)
    # The greeting may have come in pieces.
    if tls.is_required and not db.server_capabilities & _CLIENT_SSL:
        db.close()
        raise pymysql.OperationalError(2026, f"ssl-mode is {tls.mode}, but the server offers no TLS")
    return db


def _lacks_tls(greeting: bytes) -> bool:
    """After the header come the protocol (10), the version, a zero, 13 other bytes, and the capabilities."""
    capabilities = greeting[5:].partition(b"\0")[2][13:15]
    is_complete = greeting[4:5] == b"\x0a" and len(capabilities) == 2
    return is_complete and not int.from_bytes(capabilities, "little") & _CLIENT_SSL


def _keep_alive(stream: socket.socket) -> None:
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in [
        ("TCP_NODELAY", 1),
        ("TCP_KEEPIDLE", _IDLE_SECONDS),
        # The same on macOS.
        ("TCP_KEEPALIVE", _IDLE_SECONDS),
        ("TCP_KEEPINTVL", _PROBE_SECONDS),
        ("TCP_KEEPCNT", _PROBES),
        ("TCP_USER_TIMEOUT", _UNACKNOWLEDGED_MS),
    ]:
        if hasattr(socket, name):
            stream.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _tls_context(tls: MysqlTls) -> ssl.SSLContext:
    """The files are read for each connection, so that renewed ones take effect."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = tls.mode == "VERIFY_IDENTITY"
    files = f"ssl-ca {tls.ca}"
    try:
        if tls.ca:
            context.load_verify_locations(tls.ca)
        elif context.check_hostname:
            context.load_default_certs()
        else:
            context.verify_mode = ssl.CERT_NONE
        if tls.cert:
            files = f"ssl-cert {tls.cert} with ssl-key {tls.key or tls.cert}"
            # Without a password, OpenSSL would prompt for that of an encrypted key.
            context.load_cert_chain(tls.cert, tls.key, password="")
    except OSError as error:
        raise ValueError(f"could not read {files}: {error}") from error
    return context
