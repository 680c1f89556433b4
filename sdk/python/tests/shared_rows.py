"""What the tests of transactions that share rows have in common. No server has a lock timeout set."""

import contextlib
import itertools
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import psycopg
from libraries import Library, all_libraries
from rig import BINARY
from rig.databases import MariaDb, Postgres
from rig.servers import start_pgbouncer
from shortcuts import play
from verdict._rpc._calls import run, run_async, with_block
from verdict.testing import Node

# In seconds. Only a failing test waits this long.
LIMIT = 45
CONFLICT = "DO 'BEGIN RAISE serialization_failure; END'"
MYSQL_CONFLICT = "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205"
accounts = itertools.count(100)


def credit(account):
    return f"UPDATE account SET balance = balance + 1 WHERE id = {account}"


def send(db, sql):
    (cursor := db.cursor()).execute(sql)
    return cursor.fetchone() if cursor.description else None


def balance(server, account):
    return server.value(f"SELECT balance FROM account WHERE id = {account}")


def is_free(server, account):
    return server.sql(f"SELECT 1 FROM account WHERE id = {account} FOR UPDATE SKIP LOCKED")


def retry(client, library, work, **options):
    return client.retrying(lambda order: (run_async if library.is_async else run)(work(order)), **options)


class SharedRowsTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        stack = cls.enterClassContext(contextlib.ExitStack())
        cls.threads = stack.enter_context(ThreadPoolExecutor(64))
        cls.servers = []
        for start in (
            Postgres,
            lambda: MariaDb(product="mariadb"),
            lambda: MariaDb("performance-schema=ON", product="mysql"),
        ):
            cls.servers.append(server := start())
            stack.callback(server.stop)
            server.use_default_lock_timeout()
        cls.postgres, cls.mariadb, cls.mysql = cls.servers
        cls.mysql.resource = "store"
        rows = "INSERT INTO account VALUES " + ", ".join(f"({number}, 0)" for number in range(100, 900))
        for server in cls.servers:
            server.sql(rows)
        stack.callback((vault := Postgres()).stop)
        vault.use_default_lock_timeout()
        vault.sql(rows)
        cls.vault, vault.resource = vault, "vault"
        cls.node = stack.enter_context(Node({each.resource: each.url for each in (*cls.servers, vault)}, binary=BINARY))
        cls.client = stack.enter_context(cls.node.client(deadline=LIMIT))
        pooled = start_pgbouncer(stack, cls.postgres.url)
        cls.libraries = [each for each in all_libraries(cls.postgres, cls.mariadb) if "dicts" not in each.name] + [
            Library("PyMySQL with MySQL", cls.mysql, cls.mysql.connect),
            Library("psycopg behind PgBouncer", cls.postgres, lambda: psycopg.connect(pooled, application_name="till")),
        ]

    def side_by_side(self, scenario, cases):
        """Each case has an account of its own."""
        running = [(case, self.threads.submit(scenario, case, next(accounts))) for case in cases]
        by = time.monotonic() + LIMIT
        for case, result in running:
            with self.subTest(getattr(case, "name", None) or case.resource):
                result.result(by - time.monotonic())

    def with_each_library(self, scenario, applies=lambda _: True):
        def connected(library, account):
            client = self.node.async_client(deadline=LIMIT) if library.is_async else contextlib.nullcontext(self.client)
            yield from library.open()
            try:
                yield from with_block(client, lambda opened: scenario(library, opened, account))
            finally:
                yield from library.close()

        libraries = filter(applies, self.libraries)
        self.side_by_side(lambda each, account: play(connected(each, account), each.is_async), libraries)

    @contextlib.contextmanager
    def locked(self, server, account):
        with server.connect() as holder:
            send(holder, "BEGIN")
            send(holder, credit(account))
            yield holder
            holder.rollback()
