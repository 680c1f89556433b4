"""A PostgreSQL or MariaDB server, or an SQLite file, with one database. All three take SQL scripts."""

import os
import re
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

from machine import Machine, stop, wait_for


class Postgres:
    kind = "postgres"

    def __init__(self, machine: Machine, system: int | None = None) -> None:
        """`system` replaces the server's identifier, which the evidence of a branch contains."""
        self._machine = machine
        self.url = f"postgres://postgres@{machine.address(self.kind)}/postgres"
        installed = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
        self._programs = installed[-1] if installed else Path(shutil.which("initdb") or "initdb").parent
        data = machine.folder / self.kind
        data.mkdir()
        user: dict[str, Any] = {"user": "postgres"} if os.getuid() == 0 else {}
        if user:
            shutil.chown(data, "postgres")
        machine.run(self._programs / "initdb", "--no-sync", "-Atrust", "-Upostgres", "-EUTF8", "-D", data, **user)
        if system:
            with open(data / "global/pg_control", "r+b") as control:
                control.write(system.to_bytes(8, sys.byteorder))
            machine.run(self._programs / "pg_resetwal", "--force", data, **user)
        host, port = machine.address(self.kind).split(":")
        # Autovacuum would take transaction numbers that recorded branches need.
        flags = ["-h", host, "-p", port, "-k", "", "--max_prepared_transactions=16", "--autovacuum=off"]
        machine.callback(stop, machine.serve(self.kind, self._programs / "postgres", "-D", data, *flags, **user))
        wait_for("PostgreSQL", lambda: machine.attempt(self._programs / "pg_isready", "-d", self.url).returncode == 0)

    def sql(self, script: str) -> list[str]:
        psql = [self._programs / "psql", "-XAtq", "-vON_ERROR_STOP=1", self.url]
        return self._machine.run(*psql, input=script).splitlines()

    def skip_to_transaction(self, number: int) -> None:
        """The next transaction gets this number. The skipped ones are aborted."""
        self.sql(f"DO $$ BEGIN WHILE txid_current() < {number - 1} LOOP ROLLBACK; END LOOP; ROLLBACK; END $$")

    def prepared(self) -> list[str]:
        return self.sql("SELECT gid FROM pg_prepared_xacts")

    def dump(self) -> str:
        dump = self._machine.run(self._programs / "pg_dump", "--no-owner", "--inserts", self.url)
        return re.sub(r"(?m)^(--|\\|SET ).*\n", "", dump)

    def blob(self, value: bytes) -> str:
        return f"'\\x{value.hex()}'"


class Mariadb:
    kind = "mariadb"

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.url = f"mysql://root@{machine.address(self.kind)}/shop"
        data = machine.folder / self.kind
        (data / "shop").mkdir(parents=True)
        host, port = machine.address(self.kind).split(":")
        flags = [f"--datadir={data}", f"--tmpdir={machine.folder}", f"--bind-address={host}", f"--port={port}"]
        flags += ["--socket=", "--skip-grant-tables", "--innodb-log-file-size=8M"]
        machine.serve(self.kind, "mariadbd", "--no-defaults", *flags, *(["--user=root"] if os.getuid() == 0 else []))
        self._client = ["--no-defaults", f"--host={host}", f"--port={port}", "--user=root", "shop"]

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
