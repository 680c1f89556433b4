"""Runs retries.toml with each SDK. That file describes the scenarios, and README.md the drivers.

Usage: python test_retries.py PATH_OF_THE_VERDICT_BINARY [DRIVER...]
"""

import contextlib
import sys
import tomllib
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fixtures import Driver
from rig.cluster import Cluster
from rig.databases import MariaDb, Postgres
from rig.waits import wait_for
from test_scenarios import DRIVERS, expect, passes

SCENARIOS = tomllib.loads(Path(__file__).with_name("retries.toml").read_text(encoding="utf-8"))["scenario"]
# The harness keeps this account locked.
BLOCKED = -1
FUNCTIONS = {
    "bank": [
        """CREATE FUNCTION fail(fails bool, code text) RETURNS int LANGUAGE plpgsql AS $$ BEGIN
            IF fails THEN RAISE 'failed by the scenario' USING errcode = code; END IF; RETURN 0; END $$""",
        "CREATE TABLE late (code text)",
        """CREATE FUNCTION fail_late() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM fail(true, NEW.code); RETURN NULL; END'""",
        """CREATE CONSTRAINT TRIGGER late AFTER INSERT ON late INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION fail_late()""",
        """CREATE FUNCTION fail_at_commit(fails bool, code text) RETURNS int LANGUAGE sql
            AS 'INSERT INTO late SELECT code WHERE fails; SELECT 0'""",
        """CREATE FUNCTION disconnect(fails bool) RETURNS int LANGUAGE sql
            AS 'SELECT pg_terminate_backend(pg_backend_pid()) WHERE fails; SELECT 0'""",
        f"""CREATE FUNCTION block(fails bool) RETURNS int LANGUAGE sql
            AS 'SELECT FROM account WHERE id = {BLOCKED} AND fails FOR SHARE; SELECT 0'""",
    ],
    "shop": [
        """CREATE FUNCTION fail(fails bool, number int) RETURNS int DETERMINISTIC BEGIN
            IF fails AND number = 1213 THEN
                SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = number, MESSAGE_TEXT = 'failed by the scenario';
            ELSEIF fails THEN
                SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = number, MESSAGE_TEXT = 'failed by the scenario';
            END IF;
            RETURN 0; END"""
    ],
}


def run(books, driver, name, scenario, account):
    scenario = scenario | scenario.get(name, {})
    sides = [("shop", account, 5), ("bank", account + 1, -5)]
    work = []
    for (resource, number, amount), side in zip(sides, ("credit", "debit"), strict=True):
        books[resource].sql(f"INSERT INTO account VALUES ({number}, 100)")
        sql = f"UPDATE account SET balance = balance + {amount} + {scenario.get(side, 0)} WHERE id = {number}"
        serializable = side == "debit" and scenario.get("serializable", False)
        work.append({"resource": resource, "url": books[resource].url, "sql": sql, "serializable": serializable})
    defaults = {"attempts": 10, "timeout_ms": 0, "total_timeout_ms": 0, "throws": False}
    request = {field: scenario.get(field, default) for field, default in defaults.items()}
    request |= {"do": "retry", "work": work + work[-1:] * scenario.get("debits_twice", False)}
    if scenario.get("has_key"):
        request["key"] = str(uuid.uuid4())

    reply = driver.ask(**request)
    expect(reply, {"end": scenario["end"], "attempts": scenario["runs"]})
    assert scenario.get("text", "") in (reply.get("text") or ""), reply
    if "key" in request:
        expect(driver.ask(**request), {"end": "existing", "attempts": 0})
    for resource, number, amount in sides:
        read = f"SELECT balance FROM account WHERE id = {number} FOR UPDATE SKIP LOCKED"
        (row,) = wait_for("the row is free", lambda resource=resource, read=read: books[resource].sql(read))
        assert row[0] == 100 + amount * (scenario["end"] == "committed"), (resource, row)


def run_all(books, nodes, name):
    first_account = 1000 * (1 + list(DRIVERS).index(name))
    with contextlib.ExitStack() as stack:
        driver = Driver(stack, DRIVERS[name], nodes)
        return [
            passes(name, scenario, run, books, driver, name, scenario, first_account + 2 * index)
            for index, scenario in enumerate(SCENARIOS)
            if name not in scenario.get("without", [])
        ]


def main(names):
    with contextlib.ExitStack() as stack:
        threads, books = stack.enter_context(ThreadPoolExecutor(3)), {}
        for resource, start in [("bank", Postgres), ("shop", MariaDb)]:
            books[resource] = book = start()
            stack.callback(book.stop)
            book.use_default_lock_timeout()
            for statement in FUNCTIONS[resource]:
                book.sql(statement)
        books["bank"].sql(f"INSERT INTO account VALUES ({BLOCKED}, 0)")
        blocker = stack.enter_context(books["bank"].connect())
        blocker.execute("BEGIN")
        blocker.execute(f"SELECT FROM account WHERE id = {BLOCKED} FOR UPDATE")
        cluster = stack.enter_context(Cluster({resource: book.url for resource, book in books.items()}))
        runs = threads.map(lambda name: run_all(books, cluster.addresses, name), names)
        results = [result for each in runs for result in each]
    print(f"{sum(results)} of {len(results)} passed: {len(SCENARIOS)} scenarios with {', '.join(names)}")
    return 0 if all(results) else 1


if __name__ == "__main__":
    # The rig has taken the path of the binary.
    sys.exit(main(sys.argv[1:] or list(DRIVERS)))
