"""Asks the cluster whether a connection is to its resource's database. It could not settle a branch in another one."""

from __future__ import annotations

import math
import time

from .._core._logs import log
from .._rpc import _api
from .._rpc._calls import Calls, Steps

# The expressions that describe a server process.
POSTGRES_SERVER = (
    "(SELECT concat('PostgreSQL ', system_identifier, ', port ', current_setting('port'), ', started ', "
    "to_char(pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24.MI.SS')) FROM pg_control_system())"
)
MYSQL_SERVER = "CONCAT(@@hostname, ', port ', @@port, ', id ', RIGHT(UUID(), 12))"

_RECHECK_SECONDS = 10


def is_trusted(calls: Calls, resource: str, database: str, server: str, login: str = "") -> bool:
    """Whether the cluster need not be asked."""
    return time.monotonic() < calls.trusted_databases.get((resource, database, server, login), -math.inf)


def find_mismatch(calls: Calls, resource: str, database: str, server: str, login: str = "") -> Steps[str]:
    """A text that names both databases, or nothing. Raises `Refused` for an unknown resource, and `Unknown`."""
    key, trusted_until = (resource, database, server, login), calls.trusted_databases
    if is_trusted(calls, *key):
        return ""
    request = _api.message("CheckDatabaseRequest")(resource=resource, database=database, server=server, login=login)
    reply = yield from calls.call("Databases", "CheckDatabase", request)
    if reply.mismatch:
        return str(reply.mismatch)
    unchecked = reply.unchecked
    if unchecked and key not in trusted_until:
        log.warning("could not check that database %s is that of resource %s: %s", database, resource, unchecked)
    trusted_until[key] = time.monotonic() + _RECHECK_SECONDS if unchecked else math.inf
    return ""
