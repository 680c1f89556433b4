"""The servers, and a lane for each thread: databases and drivers of its own, so that programs do not meet."""

import contextlib
import itertools
import json
import re
import sys
import time
import uuid
from dataclasses import dataclass, field
from pathlib import Path

from fixtures import Driver
from rig import BINARY, ROOT
from rig.databases import MariaDb, Postgres
from rig.proxy import Proxy
from rig.queries import connect, sql
from verdict.testing import Node

from .programs import AFTERWARDS

HERE = Path(__file__).resolve().parent
JVM = ["java", "-Xmx384m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-jar"]
DRIVERS = {
    "python": [sys.executable, HERE / "drivers/with_python.py"],
    "typescript": ["node", HERE / "drivers/with_node.mjs"],
    "rust": [BINARY.parent / "examples/differential_driver"],
    "sqlx": [ROOT / "target/sqlx/debug/examples/differential_driver"],
    "java": [*JVM, ROOT / "sdk/java/tests/differential-driver/target/differential-driver.jar"],
    "go": [ROOT / "target/go/differential"],
}
# The mistakes in drivers/seeded_bugs.py, each with the kinds of difference that have to show.
BUGS = {
    "commit_a_reader_with_its_vote": {"notifications", "ended early"},
    "begin_without_settings": {"accepted"},
    "let_a_stray_commit_pass": {"effects"},
    "trust_each_connection": {"wrong database"},
}
# Seconds for the cluster to settle what a driver has left. Only a failing program waits this long.
SETTLE_LIMIT = 20

TABLES = [
    "CREATE TABLE item (run int, n int, note varchar(40), PRIMARY KEY (run, n))",
    "CREATE TABLE shared (run int PRIMARY KEY, amount int)",
]
RECEIPT = "CREATE TABLE receipt (run int UNIQUE DEFERRABLE INITIALLY DEFERRED)"
ONLY_POSTGRES = """
    CREATE SCHEMA other;
    CREATE TABLE audited (run int, n int);
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN INSERT INTO item VALUES (NEW.run, NEW.n, current_user); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON audited INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION audit();
    CREATE TABLE relayed (run int, n int);
    CREATE FUNCTION relay() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO audited VALUES (NEW.run, NEW.n);
        UPDATE item SET note = ''too early'' WHERE run = NEW.run AND n = NEW.n; RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER relay AFTER INSERT ON relayed INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION relay();
    CREATE EXTENSION postgres_fdw;
    CREATE SERVER second FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{port}', dbname '{name}');
    CREATE USER MAPPING FOR PUBLIC SERVER second OPTIONS (user 'postgres', password_required 'false');
    CREATE FOREIGN TABLE far (run int) SERVER second;
    GRANT ALL ON ALL TABLES IN SCHEMA public TO clerk;
    GRANT ALL ON SCHEMA public, other TO clerk"""
SECOND_SQL = {
    "refusal": "INSERT INTO receipt VALUES ({run}), ({run})",
    # PostgreSQL refuses this only in PREPARE TRANSACTION itself.
    "late refusal": "INSERT INTO receipt SELECT {run} FROM pg_notify('refusal', '')",
}
VOTE = re.compile(rb"PREPARE TRANSACTION 'verdict:\w+:([-\w]+):|COMMIT\0")
runs = itertools.count(1)


class Servers:
    """The program's database is on one of three servers. The second database has the same name, on a fourth."""

    def __init__(self, stack, lanes):
        def started(server):
            stack.callback(server.stop)
            return server

        self.mysql = {kind: started(MariaDb(product=kind)) for kind in ("mariadb", "mysql")}
        self.urls = {kind: server.url.removesuffix("shop") for kind, server in self.mysql.items()}
        self.urls |= {kind: started(Postgres()).server.removesuffix("postgres") for kind in ("postgres", "second")}
        sql(self.urls["postgres"] + "postgres", "CREATE ROLE clerk")
        resources = {"stream": "stream"}
        # These are never the right resource.
        resources |= {f"{kind}-shop": self.urls[kind] + "shop" for kind in ("postgres", *self.mysql)}
        for name in lanes:
            self._create(name)
            resources |= {f"{kind}-{name}": url + name for kind, url in self.urls.items()} | {f"queue-{name}": "xa"}
        self.node = stack.enter_context(Node(resources, binary=BINARY))
        self.client = stack.enter_context(self.node.client())

    def port(self, kind):
        return int(self.urls[kind].rstrip("/").rpartition(":")[2])

    def _create(self, name):
        for server in self.mysql.values():
            server.sql(f"CREATE DATABASE {name}")
            for table in TABLES:
                server.sql(table.replace("TABLE ", f"TABLE {name}."))
        own = [*TABLES, RECEIPT, ONLY_POSTGRES.format(port=self.port("second"), name=name)]
        for kind, tables in [("postgres", own), ("second", [RECEIPT, "CREATE TABLE far (run int PRIMARY KEY)"])]:
            sql(self.urls[kind] + "postgres", f"CREATE DATABASE {name}")
            sql(self.urls[kind] + name, ";".join(tables))

    def connect(self, kind, name):
        return connect(self.urls[kind] + name)


@dataclass
class Run:
    """What the application was told, and what has happened."""

    reply: dict
    is_killed: bool = False
    effects: list = field(default_factory=list)
    later_rows: list = field(default_factory=list)
    notifications: int = 0
    has_second: bool = False
    before_decision: list = field(default_factory=list)
    """What showed before the decision that the branch had ended."""
    left_at_reply: list = field(default_factory=list)
    """Branches that were still prepared when the application was told the outcome."""
    left_over: list = field(default_factory=list)


class Lane:
    def __init__(self, stack, servers, name):
        self.servers, self.name, self._drivers, self._notified = servers, name, {}, []
        self._connections = {kind: stack.enter_context(servers.connect(kind, name)) for kind in servers.urls}
        self._connections["postgres"].add_notify_handler(lambda notice: self._notified.append(notice.payload))
        self._connections["postgres"].execute("LISTEN items")
        self._proxy = Proxy(servers.port("second"))
        stack.callback(self.stop_drivers)

    def driver(self, language):
        """`language` may also be one of `BUGS`."""
        if language not in self._drivers:
            stack = contextlib.ExitStack()
            command = DRIVERS.get(language) or [sys.executable, HERE / "drivers/seeded_bugs.py", language]
            self._drivers[language] = stack, Driver(stack, command, [self.servers.node.address])
        return self._drivers[language][1]

    def stop_drivers(self):
        while self._drivers:
            self._drivers.popitem()[1][0].close()

    def _rows(self, kind, sql):
        with self._connections[kind].cursor() as cursor:
            cursor.execute(sql)
            return [list(row) for row in cursor.fetchall()] if cursor.description else []

    def _resource(self, program):
        kind = program.database
        twin = {"postgres": "second", "mariadb": "mysql", "mysql": "mariadb"}[kind]
        return {
            "": f"{kind}-{self.name}",
            "other server": f"{twin}-{self.name}",
            "same server": f"{kind}-shop",
            "other product": f"{'mariadb' if kind == 'postgres' else 'postgres'}-{self.name}",
            "stream": "stream",
        }[program.wrong_resource]

    def _request(self, program, number, second, end):
        kind = program.database
        resource = self._resource(program) if second else f"{kind}-{self.name}"
        request = {"do": "run", "stack": program.stack, "run": number, "second": second, "end": end}
        request["database"] = {"kind": kind, "url": self.servers.urls[kind] + self.name, "resource": resource}
        request |= {"queue": f"queue-{self.name}", "setup": program.setup}
        request |= {"steps": program.steps, "afterwards": program.afterwards}
        self._rows(kind, f"INSERT INTO shared VALUES ({number}, 100), (-{number}, 100)")
        return json.loads(json.dumps(request).replace("{run}", str(number)))

    def run_natively(self, language, program, end):
        number = next(runs)
        run = Run(self.driver(language).ask(**self._request(program, number, None, end)))
        return self._observe(program, number, run)

    def run_as_branch(self, language, program):
        number, run, driver, undecided = next(runs), Run({}), self.driver(language), []
        second = {"resource": f"second-{self.name}", "is_first": program.is_second_first}
        second["url"] = f"postgres://postgres@127.0.0.1:{self._proxy.port}/{self.name}"
        second["sql"] = SECOND_SQL.get(program.ending, "INSERT INTO receipt VALUES ({run})")

        def inspect(request):
            """No outcome is decided while the second database has not voted."""
            vote = VOTE.search(request)
            if vote and {"advisory_lock", "share_lock", "row_lock", "notify", "foreign_write"} & set(program.features):
                # An SDK may drive both branches at the same time.
                time.sleep(0.02)
                run.before_decision = self._signs_of_an_end(program, number)
            if program.ending == "kill" and vote and vote[1]:
                undecided.append(uuid.UUID(vote[1].decode()))
            elif program.ending != "late kill" or b"COMMIT PREPARED" not in request:
                return True
            run.is_killed = True
            driver.process.kill()
            return False

        self._proxy.inspect = inspect
        try:
            end = "rollback" if program.ending == "rollback" else "commit"
            run.reply = driver.ask(**self._request(program, number, second, end))
        except AssertionError:
            self.stop_drivers()
            if not run.is_killed:
                raise
            # The cluster would presume this after `timeouts.grace`.
            for xid in undecided:
                self.servers.client.rollback(xid, "its application was killed")
            run.reply = {"outcome": "rolled back" if undecided else "committed"}
        finally:
            self._proxy.inspect = lambda _: True
        return self._observe(program, number, run)

    def _is_locked(self, number):
        return self._rows("postgres", f"SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = {number}")

    def _signs_of_an_end(self, program, number):
        is_unlocked = not self._is_locked(number)
        free_row = f"SELECT 1 FROM shared WHERE run = -{number} FOR UPDATE SKIP LOCKED"
        signs = {
            "its row lock was free": "row_lock" in program.features and self._rows(program.database, free_row),
            "shared lock": "share_lock" in program.features and self._rows(program.database, free_row),
            "its advisory lock was free": "advisory_lock" in program.features and is_unlocked,
            "its notification had arrived": str(number) in self._notified,
            "its foreign row was visible": self._rows("second", f"SELECT 1 FROM far WHERE run = {number}"),
        }
        return [sign for sign, is_seen in signs.items() if is_seen]

    def _in_postgres(self, kind, sql):
        return [row for server in {kind, "second"} & {"postgres", "second"} for row in self._rows(server, sql)]

    def _prepared(self, kind):
        found = self._in_postgres(kind, "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
        if kind != "postgres":
            name = f"{kind}-{self.name}".encode().hex()
            listed = self._rows(kind, "XA RECOVER FORMAT='SQL'" if kind == "mariadb" else "XA RECOVER CONVERT XID")
            found += [row for row in listed if name in str(row[3]).lower()]
        return found

    def _still_open(self, kind, number):
        own = "datid = (SELECT oid FROM pg_database WHERE datname = current_database())"
        found = self._in_postgres(
            kind, f"SELECT query FROM pg_stat_get_activity(NULL) WHERE state ~ 'idle in' AND {own}"
        )
        if kind != "postgres":
            count = f"SELECT count(*) FROM item WHERE run = {number}"
            self._rows(kind, "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
            if self._rows(kind, count) != self._rows(kind, count):
                found.append("uncommitted rows")
        return found

    def _observe(self, program, number, run):
        kind, by = program.database, time.monotonic() + SETTLE_LIMIT
        run.left_at_reply = self._prepared(kind)
        left = run.left_at_reply + self._still_open(kind, number)
        while left and time.monotonic() < by:
            time.sleep(0.02)
            left = self._prepared(kind) + self._still_open(kind, number)
        run.left_over = left
        rows = self._rows(kind, f"SELECT n, note FROM item WHERE run = {number} ORDER BY n")
        counts = ", ".join(f"(SELECT count(*) FROM {table} WHERE run = {number})" for table in ("receipt", "far"))
        ((receipts, foreign_rows),) = self._rows("second", f"SELECT {counts}")
        run.effects = [row for row in rows if row[0] < AFTERWARDS] + ["foreign row"] * foreign_rows
        run.effects += [f"message {n}" for n in run.reply.get("messages", [])]
        run.later_rows = [row for row in rows if row[0] >= AFTERWARDS]
        run.has_second, run.notifications = receipts > 0, self._notified.count(str(number))
        self._notified.clear()
        if left:
            self.stop_drivers()
        return run
