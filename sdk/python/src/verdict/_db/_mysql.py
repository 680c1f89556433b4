"""What XA branches and branch tables need of a MariaDB or MySQL server."""

from __future__ import annotations

import re
from collections.abc import Mapping
from importlib import resources

from .._core._values import as_text
from .._rpc._calls import Steps
from ._drivers import Driver

NO_SUCH_TABLE, LOCK_WAIT_TIMEOUT, DEADLOCK = 1146, 1205, 1213
XAER_RMFAIL = 1399
# For a table, and for a column.
ACCESS_DENIED = (1142, 1143)

_SETTINGS = """SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version', 'read_only', 'innodb_read_only', 'wsrep_on',
    'innodb_force_recovery', 'innodb_flush_log_at_trx_commit', 'log_bin', 'sync_binlog')"""


def check_server(driver: Driver, *, for_xa: bool) -> Steps[None]:
    """Raises `ValueError` if the server can lose a vote, or can't give one."""
    rows = (yield from driver.execute(_SETTINGS)).rows
    check_settings({as_text(name): as_text(value) for name, value in rows}, for_xa=for_xa)


def check_settings(settings: Mapping[str, str], *, for_xa: bool) -> None:
    version = tuple(int(part) for part in re.findall(r"\d+", settings["version"])[:2])
    oldest = (10, 5) if "mariadb" in settings["version"].lower() else (8, 0)
    get, durable = settings.get, "a crash can lose votes, set it to 1"
    for name, is_wrong, advice in [
        ("version", version < oldest, "MariaDB 10.5, MySQL 8.0 or newer is needed"),
        ("read_only", get("read_only", "OFF") != "OFF", "name the server that takes writes"),
        ("innodb_read_only", get("innodb_read_only", "OFF") != "OFF", "name the server that takes writes"),
        ("wsrep_on", for_xa and get("wsrep_on") == "ON", "Galera does not replicate prepared branches"),
        ("innodb_force_recovery", get("innodb_force_recovery", "0") != "0", "set it to 0 and restart the server"),
        ("innodb_flush_log_at_trx_commit", get("innodb_flush_log_at_trx_commit") not in ("1", "3"), durable),
        ("sync_binlog", get("log_bin") == "ON" and get("sync_binlog") != "1", durable),
    ]:
        if is_wrong:
            raise ValueError(f"{name} is {get(name, 'missing')}: {advice}")


def quote(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def read_statements(file: str) -> list[str]:
    """The statements of a packaged file. PyMySQL runs one at a time."""
    text = re.sub(r"(?m)^--.*", "", resources.files("verdict").joinpath(file).read_text())
    return [statement.strip() for statement in text.split(";") if statement.strip()]
