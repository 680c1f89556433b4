"""A server on another machine gets the password only after it is verified, unless the user names a mode."""

from __future__ import annotations

import configparser
import contextlib
import os
import ssl
from collections.abc import Iterator, Mapping
from pathlib import Path

from .._core._loopback import is_local_host

POSTGRES_REMEDY = "name its CA with sslrootcert, or choose another sslmode"
MYSQL_REMEDY = "name its CA with ssl-ca, or choose another ssl-mode"
_VARIABLES = {"host": "PGHOST", "hostaddr": "PGHOSTADDR", "sslmode": "PGSSLMODE", "sslrootcert": "PGSSLROOTCERT"}


def postgres_tls(given: Mapping[str, object]) -> dict[str, str]:
    """The parameters of libpq to add to those of a connection string."""
    from_environment = {name: os.environ.get(variable) for name, variable in _VARIABLES.items()}
    settings = {**from_environment, **_read_service(given.get("service") or os.environ.get("PGSERVICE")), **given}
    hosts = str(settings["hostaddr"] or settings["host"] or "").split(",")
    if settings["sslmode"] or all(map(_is_local, hosts)):
        return {}
    if settings["sslrootcert"] or os.path.exists(os.path.expanduser("~/.postgresql/root.crt")):
        return {"sslmode": "verify-full"}
    # The OpenSSL in psycopg's wheels may look for the system's CAs in the wrong place.
    return {"sslmode": "verify-full", "sslrootcert": ssl.get_default_verify_paths().cafile or "system"}


def _is_local(host: str) -> bool:
    is_socket = not host or host.startswith(("/", "@"))
    return is_socket or is_local_host(host)


def _read_service(name: object) -> Mapping[str, str]:
    if not name:
        return {}
    own = os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf")
    for file in (own, Path(os.environ.get("PGSYSCONFDIR", "/etc/postgresql-common"), "pg_service.conf")):
        services = configparser.ConfigParser(interpolation=None, strict=False)
        # The error would show a line of the file, which may hold a password.
        with contextlib.suppress(configparser.Error):
            services.read(file)
        if services.has_section(str(name)):
            return services[str(name)]
    return {}


@contextlib.contextmanager
def naming_remedy(remedy: str, *, is_default: bool) -> Iterator[None]:
    """The driver's error would not show why it has insisted on TLS."""
    try:
        yield
    except Exception as error:
        if is_default and type(error).__name__ == "OperationalError":
            *codes, text = error.args
            error.args = (
                *codes,
                f"{text} (by default, a server on another machine must pass a check of TLS: {remedy})",
            )
        raise
