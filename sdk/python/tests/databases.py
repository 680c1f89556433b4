"""The databases of the tests, each with a table `account`.

A scenario is a generator that yields what it waits for, so it runs with blocking libraries and with asyncio.
"""

import asyncio
import contextlib
import os
import shutil
import sqlite3
import subprocess
import tempfile
import uuid
from pathlib import Path

import psycopg
import pymysql
import verdict
from servers import BINARY, Bank, Server
from verdict._rpc._calls import run, run_async

# Oracle's server then takes the place of MariaDB, as in the Rust tests.
IS_MYSQL = "VERDICT_TEST_NEWEST_SERVERS" in os.environ


class Database:
    def sql(self, statement):
        with contextlib.closing(self.connect()) as db:
            cursor = db.cursor()
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    def value(self, statement):
        return self.sql(statement)[0][0]

    def command(self, *arguments):
        """Runs `verdict outbox` or `verdict inbox`."""
        (self.folder / "database.dsn").write_text(self.url)
        place = f'path = "{self.url}"' if self.kind == "sqlite" else 'dsn_file = "database.dsn"'
        (self.folder / "relay.toml").write_text(f'[database]\nkind = "{self.kind}"\n{place}\n')
        return subprocess.check_output([BINARY, *arguments], cwd=self.folder, text=True)

    def create_account(self):
        self.sql("CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0))")
        self.sql("INSERT INTO account VALUES (1, 100), (2, 100)")

    def reset(self):
        self.sql("UPDATE account SET balance = 100")
        self.sql("DELETE FROM verdict_outbox")

    def state(self):
        """The first balance, and the number of events."""
        return self.sql("SELECT balance, (SELECT count(*) FROM verdict_outbox) FROM account WHERE id = 1")[0]


class Sqlite(Database):
    kind = "sqlite"

    def __init__(self):
        self.folder = Path(tempfile.mkdtemp(prefix="verdict-python-"))
        self.url = str(self.folder / "shop.db")
        self.create_account()

    def connect(self):
        return sqlite3.connect(self.url, isolation_level=None, timeout=30)

    def stop(self):
        shutil.rmtree(self.folder)


class Postgres(Database):
    kind, resource = "postgres", "bank"

    def __init__(self):
        bank = Bank()
        self.url, self.folder, self.stop, self.count_prepared = bank.bank, bank.folder, bank.stop, bank.count_prepared

    def connect(self):
        return psycopg.connect(self.url, autocommit=True)

    def use_default_lock_timeout(self):
        self.sql("ALTER DATABASE bank SET lock_timeout = 0")


class MariaDb(Database):
    kind, resource = "mariadb", "shop"

    def __init__(self, *settings, product="mysql" if IS_MYSQL else "mariadb"):
        self._server = Server(product, "innodb-lock-wait-timeout=10", *settings, "--database=shop")
        self.url, self.folder = self._server.url, Path(tempfile.mkdtemp(prefix="verdict-python-"))
        self.login = {"host": "127.0.0.1", "port": self._server.port, "user": "root", "database": "shop"}
        self.create_account()

    def connect(self):
        # A TLS context takes longer to make than most statements of the tests.
        return pymysql.connect(**self.login, autocommit=True, ssl_disabled=True)

    def use_default_lock_timeout(self):
        self.sql("SET GLOBAL innodb_lock_wait_timeout = 50")

    def count_prepared(self):
        return len(self.sql("XA RECOVER"))

    def stop(self):
        self._server.stop()
        shutil.rmtree(self.folder)


def new_event(key="k", version=None, payload=b"", written_at=1, **more):
    return verdict.Event(uuid.uuid4(), "topic", key, payload, written_at, str(uuid.uuid4()), 1, version, **more)


def play(scenario, is_async):
    return asyncio.run(run_async(scenario)) if is_async else run(scenario)
