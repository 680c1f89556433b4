"""What the scenarios of all SDKs need: their drivers, accounts behind proxies, and two clusters."""

import contextlib
import json
import queue
import subprocess
import tempfile
import threading
from pathlib import Path
from urllib.parse import urlsplit

import verdict
from rig.cluster import Nodes
from rig.configs import database_settings, stream_settings
from rig.databases import MariaDb, Postgres
from rig.processes import start
from rig.proxy import Proxy
from rig.queries import sql
from rig.waits import LIMIT
from verdict.types import new_xid


class Driver:
    def __init__(self, stack, command, nodes):
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        self._log, self._lines = Path(folder, "errors"), queue.Queue()
        with open(self._log, "w") as log:
            command = [*command, json.dumps({"nodes": nodes})]
            self.process = start(stack, command, cwd=folder, stdout=subprocess.PIPE, stderr=log)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        # The pipe is closed at the end of the scenario.
        with contextlib.suppress(ValueError):
            for line in self.process.stdout:
                self._lines.put(line)
        self._lines.put("")

    def send(self, **request):
        print(json.dumps(request), file=self.process.stdin, flush=True)

    def receive(self):
        """The next reply. `calls` are those that the participant has reported before it."""
        calls = []
        with contextlib.suppress(queue.Empty):
            while line := self._lines.get(timeout=LIMIT):
                if "call" not in (message := json.loads(line)):
                    return message | {"calls": calls}
                calls.append(message)
        raise AssertionError(f"the driver did not reply (exit code {self.process.poll()}):\n{self._log.read_text()}")

    def log(self):
        return self._log.read_text()

    def ask(self, **request):
        self.send(**request)
        return self.receive()


class Book:
    """A database with a table of accounts. One connection reads it for all scenarios."""

    def __init__(self, stack, server, accounts, proxy_host="127.0.0.1"):
        stack.callback(server.stop)
        self.url, self.is_postgres = server.url, server.kind == "postgres"
        self._db, self._lock = stack.enter_context(server.connect()), threading.Lock()
        self.proxy = Proxy(port := urlsplit(self.url).port, proxy_host)
        self.proxied_url = self.url.replace(f"127.0.0.1:{port}/", f"{proxy_host}:{self.proxy.port}/")
        server.sql("DELETE FROM account")
        server.sql("INSERT INTO account VALUES " + ", ".join(f"({number}, 100)" for number in range(accounts)))

    def _rows(self, statement):
        with self._lock, self._db.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall()

    def read(self, xid, number, account):
        """The balance, or "prepared" while the branch is."""
        if self.is_postgres:
            is_prepared = self._rows(f"SELECT 1 FROM pg_prepared_xacts WHERE gid LIKE '%{xid}:{number}'")
        else:
            is_prepared = xid.hex in str(self._rows("XA RECOVER FORMAT='SQL'")).lower()
        return "prepared" if is_prepared else self._rows(f"SELECT balance FROM account WHERE id = {account}")[0][0]

    def is_unlocked(self, account):
        return bool(self._rows(f"SELECT 1 FROM account WHERE id = {account} FOR UPDATE SKIP LOCKED"))

    def statement(self, step, xid, number):
        """The pattern of the statement with which a branch takes a step."""
        if self.is_postgres:
            verb = "PREPARE TRANSACTION" if step == "prepare" else f"{step} PREPARED"
            return f"(?i){verb} '[^']*{xid}:{number}'".encode()
        return f"(?i)XA {step} [^,]*{xid.hex}".encode()


class Cluster:
    """Three nodes; or one, which is behind a proxy."""

    def __init__(self, stack, size, books, streams):
        stack.callback((nodes := Nodes(count=size, founders=range(1, size + 1))).stop)
        # The cluster ends what a dead application has left after these times. A live one has to be faster.
        nodes.settings = ['timeouts = { max_vote = "10s", grace = "15s", settle_grace = "15s" }']
        nodes.settings += stream_settings(*streams)
        for name, book in books.items():
            nodes.settings += database_settings(name, book.url, nodes.folder)
            nodes.settings += [f"databases.{name}.connections = 2", f'databases.{name}.settle_after = "15s"']
        self.proxy = Proxy(int(nodes.addresses[1].partition(":")[2])) if size == 1 else None
        if self.proxy:
            nodes.settings += [f'listen = "{nodes.addresses[1]}"']
            nodes.addresses[1] = f"127.0.0.1:{self.proxy.port}"
        nodes.start_founders()
        self.nodes = list(nodes.addresses.values())
        self.client = stack.enter_context(verdict.Client(self.nodes, deadline=LIMIT))
        self.client.rollback(new_xid(), "the cluster serves")


CONTENDED = (
    "CREATE TABLE contended ()",
    "CREATE FUNCTION time_out() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE lock_not_available; END'",
    "CREATE CONSTRAINT TRIGGER late AFTER INSERT ON contended INITIALLY DEFERRED"
    " FOR EACH ROW EXECUTE FUNCTION time_out()",
)


class Servers:
    def __init__(self, stack, drivers, accounts):
        self.books = {"bank": Book(stack, Postgres(), accounts), "shop": Book(stack, MariaDb(), accounts)}
        sql(self.books["bank"].url, "CREATE TABLE receipt (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)", *CONTENDED)
        for name in drivers:
            sql(self.books["bank"].url, f"CREATE DATABASE {name}")
        streams = [f"{name}-{kind}" for name in drivers for kind in ("json", "bytes")]
        self.cluster, self.single = Cluster(stack, 3, self.books, streams), Cluster(stack, 1, self.books, [])
