"""The databases, the cluster and the programs of the scenarios."""

import json
import os
import subprocess
import sys
import tempfile
import threading
import urllib.request
import uuid
from dataclasses import dataclass
from pathlib import Path

from rig import BINARY, ROOT, databases
from rig.cluster import Cluster
from rig.ports import free_ports, is_listening
from rig.servers import Server
from rig.waits import LIMIT, wait_for

FOLDER = ROOT / "tests/services/programs"
JVM = ["java", "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-jar"]
PROGRAMS = {
    "python": [sys.executable, FOLDER / "python.py"],
    "typescript": ["node", FOLDER / "typescript.mjs"],
    "go": [ROOT / "target/go/service"],
    "rust": [BINARY.parent / "examples/service_program"],
    "java": [*JVM, ROOT / "sdk/java/tests/service-program/target/service-program.jar"],
    "quarkus": [*JVM, ROOT / "sdk/java/tests/quarkus-program/target/quarkus-app/quarkus-run.jar"],
}
# Quarkus has no gRPC, and test_quarkus.py runs its scenarios.
LANGUAGES = os.environ.get("LANGUAGES", ",".join(name for name in PROGRAMS if name != "quarkus")).split(",")
STOCK = 1000


def after(language):
    """The language whose programs this one calls, unless a scenario tries all pairs."""
    return LANGUAGES[(LANGUAGES.index(language) + 1) % len(LANGUAGES)]


def new_tag():
    return uuid.uuid4().hex


def write(tag):
    return {"sql": f"INSERT INTO line VALUES ('{tag}')"}


def take(item):
    return {"sql": f"UPDATE stock SET items = items - 1 WHERE id = {item}"}


def call(address, *steps, **options):
    return {"call": address, "steps": steps, **options}


class Database(databases.Database):
    """`line` has no key, so that work which commits twice shows."""

    def __init__(self, resource, url):
        super().__init__(url)
        self.resource, self.is_postgres = resource, url.startswith("postgres")
        self._items = iter(range(STOCK))
        self.sql("CREATE TABLE line (tag varchar(40))")
        self.sql("CREATE TABLE stock (id int PRIMARY KEY, items int NOT NULL CHECK (items >= 0))")
        self.sql("INSERT INTO stock VALUES " + ", ".join(f"({item}, 10)" for item in range(STOCK)))

    def lines(self, tag):
        return self.value(f"SELECT count(*) FROM line WHERE tag = '{tag}'")

    def new_item(self):
        return next(self._items)

    def items(self, item):
        return self.value(f"SELECT items FROM stock WHERE id = {item}")


@dataclass(frozen=True)
class Reply:
    end: str
    attempts: int
    text: str


class Program:
    def __init__(self, language, database, nodes, log, **more):
        self.language, self.database, self._log = language, database, log
        http, grpc = free_ports(2)
        self.port, self.http, self.grpc = http, f"http://127.0.0.1:{http}/run", f"grpc://127.0.0.1:{grpc}"
        if language == "quarkus":
            self.grpc = self.http
        settings = {"nodes": nodes, "resource": database.resource, "url": database.url, "pool": 10, **more}
        self._command = [*PROGRAMS[language], json.dumps(settings | {"http": http, "grpc": grpc})]
        self.start()

    def start(self):
        with open(self._log, "a") as log:
            self._process = subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def wait(self):
        def listens():
            assert self._process.poll() is None, self.log()
            return is_listening(f"127.0.0.1:{self.port}")

        wait_for(f"the program in {self.language} listens", listens, LIMIT)
        return self

    def kill(self):
        with self._process:
            self._process.kill()

    def log(self):
        return self._log.read_text(errors="replace")

    def request(self, path, body, headers=None):
        headers = {"content-type": "application/json", **(headers or {})}
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", json.dumps(body).encode(), headers)
        try:
            return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=LIMIT)
        except urllib.error.HTTPError as error:
            return error

    def begin(self, *steps, attempts=1, timeout_ms=60_000):
        with self.request("/begin", {"steps": steps, "attempts": attempts, "timeout_ms": timeout_ms}) as response:
            body = response.read()
        assert response.status == 200, (body, self.log()[-3000:])
        reply = json.loads(body)
        return Reply(reply["end"], reply["attempts"], reply.get("text") or "")


class Shop:
    """The first callers use `orders`. The services use one of `stocks`."""

    def __init__(self, stack):
        self._stack, self._programs, self._lock, self.cluster = stack, {}, threading.Lock(), None

    def open(self):
        """Starts the databases and the cluster, unless they run."""
        if self.cluster:
            return self
        stack = self._stack
        self._logs = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        settings = "max_prepared_transactions=1000", "max_connections=300"
        postgres = stack.enter_context(Server("postgres", *settings, "--database=orders", "--database=postgresql"))
        self.orders = Database("orders", postgres.url)
        self.stocks = [Database("postgresql", postgres.url.removesuffix("orders") + "postgresql")]
        for product, resource in (("mariadb", "mariadb"), ("mysql", "oracle")):
            server = stack.enter_context(Server(product, "innodb-lock-wait-timeout=50", f"--database={resource}"))
            self.stocks.append(Database(resource, server.url))
        self.databases = [self.orders, *self.stocks]
        self.cluster = stack.enter_context(Cluster({each.resource: each.url for each in self.databases}))
        return self

    def start(self, language, database):
        """A program for one scenario, which may kill it."""
        program = Program(language, database, self.cluster.addresses, self._logs / f"{uuid.uuid4()}.log")
        self._stack.callback(program.kill)
        return program.wait()

    def program(self, language, database):
        with self._lock:
            if (language, database) not in self._programs:
                self._programs[language, database] = self.start(language, database)
            return self._programs[language, database]

    def wait_until_settled(self, seconds=20):
        wait_for("no branch is prepared", lambda: not any(each.prepared() for each in self.databases), seconds)
