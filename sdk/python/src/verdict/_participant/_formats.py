"""The formats of a branch table, and the migration between them. Format 1 has no column `result`."""

from __future__ import annotations

from contextlib import closing

from .._db._drivers import Driver, error_number
from .._rpc._calls import run

FORMAT = 2
_DUPLICATE_COLUMN = 1060
_HAS_STAMP = {
    "postgres": "SELECT to_regclass('verdict_stamp') IS NOT NULL",
    "sqlite": "SELECT 1 FROM sqlite_master WHERE name = 'verdict_stamp'",
    "mysql": "SELECT 1 FROM information_schema.TABLES WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'verdict_stamp'",
}


def read_format(driver: Driver) -> int | None:
    """None if there is no branch table yet. Raises for a format that this release does not know."""
    if not run(driver.value(_HAS_STAMP[driver.dialect])):
        return None
    found: int | None = run(driver.value("SELECT format FROM verdict_stamp WHERE id = 1"))
    if found not in (None, 1, FORMAT):
        raise RuntimeError(f"the branch table has format {found}, this program needs {FORMAT}: upgrade verdict-client")
    return found


def migrate(driver: Driver) -> None:
    """Brings an older table to the present format. The format is set last, so it can be repeated after a kill."""
    if read_format(driver) != 1:
        return
    with closing(driver.raw.cursor()) as cursor:
        cursor.execute("SELECT * FROM verdict_branch LIMIT 0")
        has_column = any(column[0] == "result" for column in cursor.description)
    kind = "bytea" if driver.dialect == "postgres" else "BLOB"
    statements = [] if has_column else [f"ALTER TABLE verdict_branch ADD COLUMN result {kind}"]
    statements.append("UPDATE verdict_stamp SET format = 2 WHERE id = 1 AND format = 1")
    for statement in statements:
        try:
            run(driver.execute(statement))
        except Exception as error:
            # MariaDB and MySQL have no DDL in transactions, so another process may have added the column meanwhile.
            if error_number(error) != _DUPLICATE_COLUMN:
                sql = "".join(f"\n{each};" for each in statements)
                text = f"could not migrate the branch table from format 1 ({error}). Have its owner run:{sql}"
                raise RuntimeError(text) from error
