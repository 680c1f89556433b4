"""A PostgreSQL or MariaDB server, or an SQLite file, with one database. All three take SQL scripts."""

import re
import sqlite3
from contextlib import closing
from urllib.parse import urlsplit

from machine import Machine


class Postgres:
    kind = "postgres"

    def __init__(self, machine: Machine, system: int | None = None) -> None:
        """`system` replaces the server's identifier, which the evidence of a branch contains."""
        self._machine = machine
        flags = [f"--log={machine.folder}/postgres.log", *([f"--system-identifier={system}"] if system else [])]
        # Autovacuum would take transaction numbers that recorded branches need.
        self.url = machine.start_server("postgres", "autovacuum=off", *flags)

    def sql(self, script: str) -> list[str]:
        psql = ["psql", "-XAtq", "-vON_ERROR_STOP=1", self.url]
        return self._machine.run(*psql, input=script).splitlines()

    def skip_to_transaction(self, number: int) -> None:
        """The next transaction gets this number. The skipped ones are aborted."""
        self.sql(f"DO $$ BEGIN WHILE txid_current() < {number - 1} LOOP ROLLBACK; END LOOP; ROLLBACK; END $$")

    def prepared(self) -> list[str]:
        return self.sql("SELECT gid FROM pg_prepared_xacts")

    def dump(self) -> str:
        dump = self._machine.run("pg_dump", "--no-owner", "--inserts", self.url)
        return re.sub(r"(?m)^(--|\\|SET ).*\n", "", dump)

    def blob(self, value: bytes) -> str:
        return f"'\\x{value.hex()}'"


class Mariadb:
    kind = "mariadb"

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.url = machine.start_server("mariadb", "--database=shop", f"--log={machine.folder}/mariadb.log")
        self.port = urlsplit(self.url).port
        self._client = ["--no-defaults", "--host=127.0.0.1", f"--port={self.port}", "--user=root", "shop"]

    def sql(self, script: str) -> list[str]:
        return self._machine.run("mariadb", *self._client, "-BN", input=script).splitlines()

    def prepared(self) -> list[str]:
        return [row.split("\t")[3] for row in self.sql("XA RECOVER FORMAT='SQL'")]

    def dump(self) -> str:
        dump = self._machine.run("mariadb-dump", *self._client, "--skip-comments", "--hex-blob", "--skip-lock-tables")
        return re.sub(r".*sandbox mode.*\n", "", dump)

    def blob(self, value: bytes) -> str:
        return f"X'{value.hex()}'"


class Sqlite:
    kind = "sqlite"

    def __init__(self, machine: Machine) -> None:
        self.url = str(machine.folder / "shop.db")

    def sql(self, script: str) -> list[str]:
        with closing(sqlite3.connect(self.url)) as database:
            run = database.execute if script.startswith("SELECT") else database.executescript
            return [str(row[0]) for row in run(script)]

    def dump(self) -> str:
        with closing(sqlite3.connect(self.url)) as database:
            return "\n".join(database.iterdump())

    def blob(self, value: bytes) -> str:
        return f"X'{value.hex()}'"


Database = Postgres | Mariadb | Sqlite
