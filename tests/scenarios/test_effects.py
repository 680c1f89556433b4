"""A branch has the effects of its database's own transaction, or the application is told why not.

It covers deferred triggers, tables that ignore a rollback, and COMMIT as a statement.

Usage: python test_effects.py PATH_OF_THE_VERDICT_BINARY [DRIVER...]
"""

import contextlib
import itertools
import json
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import psycopg
from fixtures import Driver
from rig import BINARY, ROOT
from rig.cluster import Cluster
from rig.configs import database_settings, write_config
from rig.databases import MariaDb
from rig.proxy import Proxy
from rig.queries import sql
from rig.servers import Server
from rig.waits import wait_for
from test_scenarios import DRIVERS

VECTORS = json.loads((ROOT / "sdk/vectors.json").read_text(encoding="utf-8"))
# A row of `late` runs its statement at the commit.
SCHEMA = """
    CREATE TABLE late (statement text);
    CREATE FUNCTION run_late() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN EXECUTE NEW.statement; RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER late AFTER INSERT ON late INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION run_late();
    CREATE TABLE note (run int, value text);
    CREATE TABLE receipt (run int UNIQUE DEFERRABLE INITIALLY DEFERRED);
    CREATE TABLE ledger (run int, amount int);
    CREATE FUNCTION balance() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
        IF sum(amount) <> 0 FROM ledger WHERE run = NEW.run THEN RAISE check_violation; END IF; RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER balance AFTER INSERT ON ledger INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION balance();
    CREATE TABLE account (id int PRIMARY KEY, balance int);
    INSERT INTO account VALUES (1, 0), (2, 0);
    GRANT ALL ON ALL TABLES IN SCHEMA public TO clerk"""
runs = itertools.count(1)


def late(statement: str) -> str:
    return "INSERT INTO late VALUES ('" + statement.replace("'", "''") + "')"


def note(value: str) -> str:
    return f"INSERT INTO note SELECT RUN, {value}"


@dataclass
class Program:
    sql: str
    is_nested: bool = False
    """Whether its deferred triggers cause further ones."""


PROGRAMS = [
    Program(late(note("current_user"))),
    Program(late(late(note("count(*) FROM note WHERE run = RUN")) + "; " + note("'first'")), is_nested=True),
    Program(late("INSERT INTO ledger VALUES (RUN, 5); INSERT INTO ledger VALUES (RUN, -5); " + note("1")), True),
    Program("INSERT INTO ledger VALUES (RUN, 5)"),
    Program("INSERT INTO receipt VALUES (RUN), (RUN)"),
    Program(late("INSERT INTO receipt VALUES (RUN); " + note("1"))),
    Program(late(note("1 FROM pg_sleep(0.7)")) + "; SET LOCAL statement_timeout = 500"),
]


class Check:
    def __init__(self, driver: Driver, name: str, urls: dict[str, str], shops: dict[str, MariaDb]):
        self.driver, self.name, self.urls, self.shops = driver, name, urls, shops

    def work(self, resource: str, sql: str, run: int = 0) -> dict[str, Any]:
        sql = sql.replace("RUN", str(run))
        return {"resource": resource, "url": self.urls[resource], "sql": sql, "keeps_pool": True}

    def commit(self, *work: dict[str, Any]) -> dict[str, Any]:
        self.driver.ask(do="transfer", work=work)
        return self.driver.ask(do="commit")

    def retry(self, *work: dict[str, Any], throws: bool = False, driver: Driver | None = None) -> dict[str, Any]:
        each = [one | {"serializable": False, "keeps_pool": False} for one in work]
        limits = {"attempts": 3, "timeout_ms": 0, "total_timeout_ms": 0}
        return (driver or self.driver).ask(do="retry", work=each, throws=throws, **limits)

    def notes(self, resource: str, run: int) -> list[str]:
        return sql(self.urls[resource], f"SELECT ARRAY(SELECT value FROM note WHERE run = {run} ORDER BY 1)")[0][0]

    def compare(self, resource: str, sql: str, *, is_refused: bool = False, is_last: bool = True) -> None:
        native, run, code = next(runs), next(runs), ""
        try:
            with psycopg.connect(self.urls[resource]) as db:
                db.execute(sql.replace("RUN", str(native)))
        except psycopg.Error as error:
            code = error.sqlstate
        work = [self.work("second", note("1"), run), self.work(resource, sql, run)]
        reply = self.commit(*(work if is_last else reversed(work)))
        is_committed = not code and not is_refused
        assert reply.get("outcome") == ("COMMITTED" if is_committed else "ABORTED"), (resource, sql, reply)
        assert self.notes(resource, run) == self.notes(resource, native) * is_committed, (resource, sql)
        assert self.notes("second", run) == ["1"] * is_committed
        if is_refused:
            assert "RESET ROLE" in reply["reason"], reply
        elif code:
            assert reply["source_code"] == code, (sql, reply)

    def check_deferred_triggers(self) -> None:
        for resource, role in itertools.product(("older", "newest"), ("", "ROLE", "SESSION AUTHORIZATION")):
            version = int(sql(self.urls[resource], "SHOW server_version_num")[0][0])
            for number, program in enumerate(PROGRAMS):
                statement = (role and f"SET LOCAL {role} clerk; ") + program.sql
                is_refused = program.is_nested and bool(role) and version < 180000
                # Only the last branch can take one message.
                for is_last in (True, False) if number < len(PROGRAMS) - 1 else (True,):
                    self.compare(resource, statement, is_refused=is_refused, is_last=is_last)

    def check_a_trigger_that_reads_the_role(self) -> None:
        """PostgreSQL 18 keeps only `current_user` for a trigger."""
        sql(self.urls["newest"], "CREATE FUNCTION who() RETURNS text LANGUAGE sql AS 'SELECT session_user'")
        try:
            self.compare("newest", "SET LOCAL SESSION AUTHORIZATION clerk; " + late(note("who()")))
        finally:
            sql(self.urls["newest"], "DROP FUNCTION who")

    def check_commit_statements(self) -> None:
        for text in ("COMMIT", "/* ; */ end", "COMMIT AND CHAIN"):
            run = next(runs)
            reply = self.retry(self.work("older", f"{note('1')}; {text}", run), self.work("second", note("1"), run))
            assert (reply["end"], reply["attempts"]) == ("failed", 1), reply
            assert "end the transaction" in reply["text"], reply
            assert self.notes("older", run) == self.notes("second", run) == [], text
        self.compare("older", "SET TRANSACTION READ WRITE; SAVEPOINT a; ROLLBACK TO a; " + note("'; COMMIT'"))

    def expect_heuristic(self, reply: dict[str, Any], resource: str, run: int) -> None:
        assert (reply["end"], reply["attempts"]) == ("failed", 1) and "InnoDB" in reply["text"], (resource, reply)
        assert self.shops[resource].value(f"SELECT count(*) FROM plain WHERE run = {run}") == 1

    def check_ignored_rollbacks(self) -> None:
        """By an error of the application, by a conflict in the work, and by one in the other branch's PREPARE."""
        conflict = "DO 'BEGIN RAISE serialization_failure; END'"
        for resource, other in itertools.product(self.shops, ("SELECT 1", conflict, late(conflict))):
            work = [self.work(resource, "INSERT INTO plain VALUES (RUN)", run := next(runs)), self.work("older", other)]
            self.expect_heuristic(self.retry(*work, throws=other == "SELECT 1"), resource, run)

    def check_tables_that_do_no_harm(self) -> None:
        for resource in self.shops:
            other = self.work("older", note("1"))
            assert self.retry(self.work(resource, "INSERT INTO plain VALUES (0)"), other)["end"] == "committed"
            reads = "UPDATE account SET balance = (SELECT count(*) FROM plain) WHERE id = 1"
            assert self.retry(self.work(resource, reads), other, throws=True)["end"] == "own error"

    def check_a_temporary_table(self) -> None:
        """MySQL has none in a branch."""
        shop = self.shops["mariadb"]
        shop.sql("ALTER TABLE plain ENGINE = InnoDB")
        try:
            work = self.work("mariadb", "CREATE TEMPORARY TABLE scratch ENGINE = MEMORY SELECT 1 AS n")
            assert self.retry(work, self.work("older", note("1")), throws=True)["end"] == "own error"
        finally:
            shop.sql("ALTER TABLE plain ENGINE = Aria")

    def check_the_victim_of_a_deadlock(self) -> None:
        """The server has rolled back before the SDK does. It prefers a victim that has written less."""
        for resource in self.shops:
            shop, run = self.shops[resource], next(runs)
            with shop.connect() as rival, ThreadPoolExecutor() as threads:
                rival.begin()
                rival.query("INSERT INTO plain VALUES (0)")
                rival.query("INSERT INTO account VALUES " + ", ".join(f"({n}, 0)" for n in range(100, 200)))
                rival.query("UPDATE account SET balance = balance + 1 WHERE id = 2")
                work = self.work(resource, "CALL lock_both(RUN)", run)
                reply = threads.submit(self.retry, work, self.work("older", note("1")))
                # The server may still show the rival's own statement, which it has answered.
                has_first = (
                    "SELECT count(*) FROM information_schema.PROCESSLIST "
                    f"WHERE INFO LIKE 'UPDATE % = 2' AND ID <> {rival.thread_id()}"
                )
                wait_for("it has the first lock", lambda shop=shop, sql=has_first: shop.value(sql))
                rival.query("UPDATE account SET balance = balance + 1 WHERE id = 1")
                rival.rollback()
            self.expect_heuristic(reply.result(), resource, run)

    def check_a_deadlock_in_a_trigger(self, rival: Driver) -> None:
        """One transaction waits in PREPARE, and the other in a statement of another database."""
        update = "UPDATE account SET balance = balance + 1 WHERE id = 1"
        with psycopg.connect(self.urls["older"]) as gate:
            gate.execute("SELECT pg_advisory_xact_lock(1)")
            waits = "SELECT count(*) FROM pg_locks WHERE NOT granted"
            trigger = late(f"SELECT pg_advisory_xact_lock(1); {update}")
            with ThreadPoolExecutor() as threads:
                first = threads.submit(self.retry, self.work("second", update), self.work("older", trigger))
                wait_for("PREPARE waits", lambda: sql(self.urls["older"], waits)[0][0])
                other = threads.submit(
                    self.retry, self.work("older", update), self.work("second", update), driver=rival
                )
                wait_for("the rival waits", lambda: sql(self.urls["second"], waits)[0][0])
                gate.rollback()
        replies = [first.result(), other.result()]
        assert [each["end"] for each in replies] == ["committed"] * 2, replies
        assert max(each["attempts"] for each in replies) > 1, replies


def start_postgres(stack: contextlib.ExitStack, kind: str) -> Server:
    stack.callback((server := Server(kind, "lock_timeout=0", "--database=bank")).stop)
    sql(server.url, "CREATE ROLE clerk;" + SCHEMA)
    return server


def start_mysql(stack: contextlib.ExitStack, product: str) -> MariaDb:
    # With GTIDs, MySQL refuses such a write itself.
    settings = ["gtid-mode=OFF", "enforce-gtid-consistency=OFF"] if product == "mysql" else []
    stack.callback((shop := MariaDb(*settings, product=product)).stop)
    shop.sql(f"CREATE TABLE plain (run int) ENGINE = {'MyISAM' if product == 'mysql' else 'Aria'}")
    shop.sql("""CREATE PROCEDURE lock_both(run int) BEGIN INSERT INTO plain VALUES (run);
        UPDATE account SET balance = balance + 1 WHERE id = 1; UPDATE account SET balance = 0 WHERE id = 2; END""")
    return shop


def check_that_tables_are_listed(shop: MariaDb) -> None:
    settings = ['listen = "127.0.0.1:1"', *database_settings("shop", shop.url, shop.folder)]
    config = write_config(shop.folder / "node.toml", 1, {1: "127.0.0.1:1"}, *settings)
    command = [BINARY, "resource", "check", "--all", "--config", config]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "plain (" in result.stdout and "account" not in result.stdout, result


def run_checks(check: Check, rival: Driver, requests: list[bytes]) -> int:
    failures = 0
    for method in [each for each in vars(Check) if each.startswith("check_")]:
        try:
            getattr(check, method)(*[rival] * (method == "check_a_deadlock_in_a_trigger"))
        except Exception:
            failures += 1
            print(f"FAILED {check.name}, {method}\n{traceback.format_exc()}{check.driver.log()[-1000:]}", flush=True)
    sent = "".join(b"".join(requests).decode("latin-1").split())
    if "".join(VECTORS["postgres_leave_role"].partition("DO ")[2].rpartition("$verdict$")[0].split()) not in sent:
        failures += 1
        print(f"FAILED {check.name}: it has not sent postgres_leave_role of vectors.json")
    print(f"{check.name}: {failures} failed", flush=True)
    return failures


def main(names: list[str]) -> int:
    with contextlib.ExitStack() as stack:
        kinds = {"older": "postgres", "newest": "newest-postgres", "second": "postgres"}
        servers = {resource: start_postgres(stack, kind) for resource, kind in kinds.items()}
        shops = {product: start_mysql(stack, product) for product in ("mariadb", "mysql")}
        for shop in shops.values():
            check_that_tables_are_listed(shop)
        urls = {resource: server.url for resource, server in (servers | shops).items()}
        cluster = stack.enter_context(Cluster(urls))
        proxy, failures = Proxy(port := servers["older"].port), 0
        urls["older"] = urls["older"].replace(f":{port}/", f":{proxy.port}/")
        rival = Driver(stack, DRIVERS["python"], cluster.addresses)
        for name in names:
            requests: list[bytes] = []
            proxy.inspect = lambda request, seen=requests: seen.append(request) or True
            with contextlib.ExitStack() as own:
                check = Check(Driver(own, DRIVERS[name], cluster.addresses), name, urls, shops)
                failures += run_checks(check, rival, requests)
    return 1 if failures else 0


if __name__ == "__main__":
    # The rig has taken the path of the binary.
    sys.exit(main(sys.argv[1:] or list(DRIVERS)))
