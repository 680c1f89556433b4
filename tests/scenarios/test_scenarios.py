"""Runs scenarios.toml with each SDK. README.md describes the scenarios and the drivers.

Usage: python test_scenarios.py PATH_OF_THE_VERDICT_BINARY [DRIVER...]
"""

import contextlib
import itertools
import json
import re
import signal
import sys
import threading
import time
import tomllib
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fixtures import Driver, Servers
from rig import BINARY
from rig.tiers import IS_FULL
from rig.waits import LIMIT

HERE = Path(__file__).resolve().parent
SCENARIOS = tomllib.loads((HERE / "scenarios.toml").read_text(encoding="utf-8"))["scenario"]
SMALL_JVM = ["-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
DRIVERS = {
    "python": [sys.executable, HERE / "drivers/with_blocking.py"],
    "asyncio": [sys.executable, HERE / "drivers/with_asyncio.py"],
    "typescript": ["node", HERE / "drivers/with_node.mjs"],
    "rust": [BINARY.parent / "examples/scenario_driver"],
    "java": ["java", *SMALL_JVM, "-jar", HERE.parents[1] / "sdk/java/tests/scenario-driver/target/scenario-driver.jar"],
    "go": [HERE.parents[1] / "target/go/scenario"],
}
NODE_WAYS = ("nestjs", "pool", "knex", "drizzle", "typeorm", "sequelize", "prisma")
# The same SDKs with other libraries. Only this file runs them.
VARIANTS = {
    **{f"node_{way}": ["env", f"VERDICT_WAY={way}", *DRIVERS["typescript"]] for way in NODE_WAYS},
    "sessions": [sys.executable, HERE / "drivers/with_sessions.py"],
    "async_sessions": [sys.executable, HERE / "drivers/with_async_sessions.py"],
    "quarkus": ["java", "-Dquarkus=true", *DRIVERS["java"][1:]],
}
COMMANDS = DRIVERS | VARIANTS
# These SDKs may prepare nothing after a first branch has refused.
CHECKS_FIRST = {"python", "asyncio", "sessions", "async_sessions", "java", "quarkus"}

# Transfers wait for the cluster side by side, but only two at a time start a process and work.
working = threading.Semaphore(2)
accounts = itertools.count()


def difference(seen, expected):
    """Compares the fields that are expected as JSON, in which 1, 1.0 and true differ."""
    texts = [json.dumps({name: each.get(name) for name in expected}, sort_keys=True) for each in (seen, expected)]
    return "" if texts[0] == texts[1] else f"\nexpected {texts[1]}\n   found {texts[0]}\n      in {seen}"


def expect(seen, expected):
    assert not (text := difference(seen, expected)), text


def wait_until(read, expected, pause=0.05):
    by = time.monotonic() + LIMIT
    while difference(seen := read(), expected) and time.monotonic() < by:
        time.sleep(pause)
    expect(seen, expected)


def run_requests(driver, name, scenario):
    tag = f"{name} {SCENARIOS.index(scenario)}"

    def complete(step):
        if "bytes" in step:
            return {"tag": tag, "resource": f"{name}-bytes", **step, "bytes": list(step["bytes"].encode("latin-1"))}
        return {"tag": tag, "resource": f"{name}-json", **step}

    for request in scenario["request"]:
        request = json.loads(re.sub(r"<(\d+) letters>", lambda found: "x" * int(found[1]), json.dumps(request)))
        expected = request.pop("expect")
        reply = driver.ask(**{"key": tag, **request, "steps": [complete(step) for step in request.get("steps", [])]})
        calls = [call for call in reply.pop("calls") if call["tag"] == tag]
        reply["order"], reply["seen"] = [call["call"] for call in calls], {call["call"]: call["seen"] for call in calls}
        if "raw" in reply:
            reply["raw"] = {number: bytes(data).decode("latin-1") for number, data in reply["raw"].items()}
        expect(reply, expected)


class Transfer:
    """Moves 5 between two new accounts, in a process of its own."""

    def __init__(self, servers, name, scenario):
        self.name, self.scenario, self.fault = name, scenario, scenario.get("fault", {})
        self.cluster = servers.single if self.fault.get("at") == "cluster" else servers.cluster
        self.resources = {"debit": "bank", "credit": "shop"}
        # Such an SDK has a prepared credit to roll back only if the debit comes last and fails in PREPARE itself.
        self.refuses_late = name in CHECKS_FIRST and scenario.get("debit_refuses") and self.fault
        if self.refuses_late:
            self.resources = dict(reversed(self.resources.items()))
        # The database, the branch's number and the account.
        self.sides = {
            side: (servers.books[resource], number, next(accounts))
            for number, (side, resource) in enumerate(self.resources.items(), 1)
        }

    def begin(self, driver):
        work = []
        for side, (book, _, account) in self.sides.items():
            sql = f"UPDATE account SET balance = balance {'-' if side == 'debit' else '+'} 5 WHERE id = {account}"
            if side == "debit" and self.refuses_late:
                sql += "; CREATE TEMPORARY TABLE cannot_be_prepared ()"
            elif side == "debit" and self.scenario.get("debit_refuses"):
                sql = f"WITH twice AS (INSERT INTO receipt VALUES ({account}), ({account})) {sql}"
            elif side == "debit" and self.scenario.get("debit_resets"):
                sql = f"DO $$ BEGIN {sql}; RESET ALL; END $$"
            elif side == "debit" and self.scenario.get("debit_times_out"):
                sql = f"WITH late AS (INSERT INTO contended DEFAULT VALUES) {sql}"
            work.append({"resource": self.resources[side], "url": book.proxied_url, "sql": sql})
        self.xid = uuid.UUID(driver.ask(do="transfer", work=work)["xid"])

    def losing(self):
        if self.fault["at"] == "cluster":
            # Of the requests with this xid, only Commit names a resource.
            return self.cluster.proxy.losing(re.escape(self.xid.bytes) + b".*bank", self.fault["lose"])
        book, number, _ = self.sides[self.fault["at"]]
        return book.proxy.losing(book.statement(self.fault["step"], self.xid, number), self.fault["lose"])

    def books(self):
        return {side: book.read(self.xid, number, account) for side, (book, number, account) in self.sides.items()}

    def state(self):
        decision = self.cluster.client.get(self.xid).decision
        return self.books() | {"outcome": "none" if decision is None else decision.outcome}

    def locks(self):
        return {"unlocked": all(book.is_unlocked(account) for book, _, account in self.sides.values())}

    def run(self):
        scenario = self.scenario
        with contextlib.ExitStack() as stack, contextlib.ExitStack() as faults:
            with working:
                self.begin(driver := Driver(stack, COMMANDS[self.name], self.cluster.nodes))
                fault = self.fault and faults.enter_context(self.losing())
                driver.send(do="commit")
                if fault:
                    wait_until(lambda: {"fault reached": bool(fault.connections)}, {"fault reached": True})
                if "kill_at" in scenario:
                    wait_until(self.state, scenario["kill_at"])
                    driver.process.kill()
                    assert driver.process.wait() == -signal.SIGKILL
            if "kill_at" not in scenario:
                expect(driver.receive(), scenario["commit"])
            # While a branch holds its lock, a balance may still change.
            wait_until(self.locks, {"unlocked": True}, pause=1)
            wait_until(self.books, scenario["books"], pause=1)
            assert (self.state()["outcome"] == "COMMITTED") == (scenario["books"]["debit"] == 95), self.state()
            faults.close()
            if "commit_again" in scenario:
                expect(driver.ask(do="commit"), scenario["commit_again"])
                expect(self.books(), scenario["books"])


def passes(name, scenario, run, *arguments):
    try:
        run(*arguments)
    except Exception:
        sys.stdout.write(f"FAILED {name}: {scenario['name']}\n{traceback.format_exc()}\n")
        return False
    sys.stdout.write(f"ok     {name}: {scenario['name']}\n")
    return True


def run_all_requests(servers, name):
    with contextlib.ExitStack() as stack:
        with working:
            driver = Driver(stack, COMMANDS[name], servers.cluster.nodes)
            database = servers.books["bank"].url.removesuffix("bank") + name
            if name == "async_sessions":
                database = servers.books["shop"].url
            driver.ask(do="serve", database=database, json=f"{name}-json", bytes=f"{name}-bytes")
        return [passes(name, each, run_requests, driver, name, each) for each in SCENARIOS if "request" in each]


def main(names):
    for name in names:
        if name not in COMMANDS:
            sys.exit(f"{name} is neither the binary nor one of the drivers {', '.join(COMMANDS)}\n\n{__doc__}")
        if not COMMANDS[name][-1].exists():
            sys.exit(f"the driver {COMMANDS[name][-1]} is missing: build it, or name the drivers to run")
    transfers = [(name, each) for each in SCENARIOS if "request" not in each for name in names]
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(transfers) + len(names)) as pool:
        servers = Servers(stack, names, accounts=max(1, 2 * len(transfers)))
        moved = [pool.submit(passes, *each, Transfer(servers, *each).run) for each in transfers]
        asked = [pool.submit(run_all_requests, servers, name) for name in names]
        results = [each.result() for each in moved] + [result for each in asked for result in each.result()]
    print(f"{sum(results)} of {len(results)} passed: {len(SCENARIOS)} scenarios with {', '.join(names)}")
    return 0 if all(results) else 1


if __name__ == "__main__":
    # The rig has taken the path of the binary.
    usual = list(COMMANDS) if IS_FULL else [*DRIVERS, "node_nestjs"]
    sys.exit(main(sys.argv[1:] or usual))
