"""Participants and commands that reach the nodes only through HAProxy.

Usage: python test_balancer.py PATH_OF_THE_VERDICT_BINARY
"""

import itertools
import json
import re
import signal
import subprocess
import unittest
from collections.abc import Callable
from urllib.parse import urlsplit

from fixtures import Driver
from haproxy import Outside
from rig import BINARY
from rig.cluster import FOUNDERS
from rig.databases import Postgres
from rig.operated import Operated
from rig.processes import start
from rig.queries import sql
from rig.waits import LIMIT, wait_for
from test_scenarios import DRIVERS

# These exist only in the namespace.
BALANCER = "127.0.0.2:7400"
ONLY = {node: f"127.0.0.2:{7400 + node}" for node in FOUNDERS}
STICKY = "A sticky load balancer is not supported"
UNREACHABLE = "not reachable from here"


class Balanced(Operated):
    def setUp(self) -> None:
        self.found(*(f'resources.{name}-{kind} = "stream"' for name in DRIVERS for kind in ("json", "bytes")))
        self.members = [self.addresses[node] for node in FOUNDERS]
        self.routes = {BALANCER: self.members} | {ONLY[node]: [self.addresses[node]] for node in FOUNDERS}
        self.outside = Outside(self.stack, self.routes)

    def leader(self) -> int:
        return wait_for("a node leads", lambda: self.ask("cluster", "status", codes=(0, 1))["leader"], LIMIT)

    def follower(self) -> int:
        return self.leader() % 3 + 1

    def serve(self, address: str, silent: list[str], suffix: str = "") -> dict[str, Driver]:
        self.addCleanup((postgres := Postgres()).stop)
        server = f"127.0.0.1:{urlsplit(postgres.url).port}"
        self.outside = Outside(self.stack, self.routes, silent, plain=[server])
        drivers = {name: Driver(self.stack, [*self.outside.prefix, *it], [address]) for name, it in DRIVERS.items()}
        for name, driver in drivers.items():
            sql(postgres.url, f"CREATE DATABASE {name}")
            database = f"{postgres.url.rpartition('/')[0]}/{name}"
            driver.send(do="serve", json=f"{name}-json{suffix}", bytes=f"{name}-bytes{suffix}", database=database)
        return drivers

    def run_outside(self, address: str, *arguments: str, timeout: int = LIMIT) -> subprocess.CompletedProcess[str]:
        command = [*self.outside.prefix, BINARY, *arguments, f"--node={address}", f"--timeout={timeout}s"]
        return subprocess.run(command, capture_output=True, errors="replace", cwd=self.folder, timeout=3 * LIMIT)

    def states(self, address: str) -> list[str]:
        status = json.loads(self.run_outside(address, "cluster", "status", "-o", "json").stdout)
        return sorted(node["state"] for node in status["nodes"])

    def test_participants_find_the_leader(self) -> None:
        def run_steps() -> None:
            saga = self.client.saga(time_limit=LIMIT)
            for name in DRIVERS:
                saga.step(f"{name}-json", {"resource": f"{name}-json", "tag": "step"}, after=[])
            self.assertTrue(status := saga.run(), status)

        def wait_until_attached(after: dict[int, int]) -> None:
            def has_all(node: int) -> bool:
                lines = re.findall("a participant connected.*", self.nodes.log(node)[after[node] :])
                return all(f"{name}-json" in str(lines) for name in DRIVERS)

            wait_for("all participants are at one node", lambda: any(map(has_all, FOUNDERS)), LIMIT)

        def transfer() -> None:
            self.ask("cluster", "transfer-leader", f"--to={self.follower()}")

        # The first leader's own address drops what it gets, and the next one's refuses it.
        silent = [self.addresses[self.leader()]]
        for event in (lambda: self.serve(BALANCER, silent), lambda: self.outside.balancer.restart(), transfer):
            lengths = {node: len(self.nodes.log(node)) for node in FOUNDERS}
            event()
            wait_until_attached(lengths)
            run_steps()

    def test_a_frozen_node_is_left(self) -> None:
        def commit(**kinds: dict[str, Driver]) -> None:
            drivers = {f"{name} {kind}": driver for kind, each in kinds.items() for name, driver in each.items()}
            for key, driver in drivers.items():
                driver.send(do="atomic", key=key, steps=[])
            for key, driver in drivers.items():
                with self.subTest(key):
                    self.assertEqual((reply := driver.receive()).get("outcome"), "COMMITTED", reply)

        def start_drivers(kind: str) -> dict[str, Driver]:
            return {name: Driver(self.stack, [*outside.prefix, *it], [own[kind, name]]) for name, it in DRIVERS.items()}

        def is_attached(name: str) -> bool:
            return any(re.search(f"a participant connected.*{name}-json", self.nodes.log(node)) for node in FOUNDERS)

        # Each driver has its own round. It starts with that node twice, because holds or probes may connect first.
        frozen = self.follower()
        order = [self.addresses[node] for node in (frozen, frozen, *sorted({*FOUNDERS} - {frozen}) * 4)]
        pairs = itertools.product(("connected", "new", "participant"), DRIVERS)
        own = {pair: f"127.0.0.3:{port}" for port, pair in enumerate(pairs, 7400)}
        self.addCleanup((postgres := Postgres()).stop)
        server = f"127.0.0.1:{urlsplit(postgres.url).port}"
        # Rust relies on its keep-alive. Twice that time would be close to the deadline.
        routes = {address: order[1:] if name == "rust" else order for (_, name), address in own.items()}
        outside = Outside(self.stack, routes, plain=[server])
        connected = start_drivers("connected")
        commit(before=connected)
        self.nodes.processes[frozen].send_signal(signal.SIGSTOP)
        self.addCleanup(self.nodes.processes[frozen].send_signal, signal.SIGCONT)
        commit(connected=connected, new=start_drivers("new"))
        for name, driver in start_drivers("participant").items():
            sql(postgres.url, f"CREATE DATABASE {name}")
            database = f"{postgres.url.rpartition('/')[0]}/{name}"
            driver.send(do="serve", json=f"{name}-json", bytes=f"{name}-bytes", database=database)
        for name in DRIVERS:
            with self.subTest(f"{name} participant"):
                wait_for("it is attached", lambda name=name: is_attached(name), LIMIT)

    def test_a_sticky_balancer_is_named(self) -> None:
        def is_named(read: Callable[[], str]) -> bool:
            if STICKY in read():
                return True
            # A busy machine may cause an election.
            if self.leader() == follower:
                self.ask("cluster", "transfer-leader", f"--to={self.follower()}")
            return False

        follower, seconds = self.follower(), itertools.count(2, 2)
        readers = {"backup": lambda: self.run_outside(ONLY[follower], "backup", "-", timeout=next(seconds)).stderr}
        # For a configured resource, the leader would hand over to that follower.
        drivers = self.serve(ONLY[follower], [], "-unknown")
        readers |= {name: driver.log for name, driver in drivers.items()}
        readers["rust"] = lambda: str(drivers["rust"].ask(do="stream"))
        for name, read in readers.items():
            wait_for(f"{name} names the cause", lambda read=read: is_named(read), LIMIT, pause=0.5)

    def test_backups_find_the_leader(self) -> None:
        for number in FOUNDERS:
            done = self.run_outside(BALANCER, "backup", f"file-{number}")
            self.assertEqual(done.returncode, 0, done)
        log = self.folder / "follow.log"
        command = [*self.outside.prefix, BINARY, "backup", "--follow", "kept", f"--node={BALANCER}"]
        start(self.stack, command, cwd=self.folder, stderr=self.enterContext(log.open("w")))
        wait_for("it has a snapshot", lambda: "can be restored" in log.read_text(), LIMIT)
        self.outside.balancer.restart()
        self.assertTrue(self.client.begin_once("after the restart").commit())

        def has_commit() -> bool:
            return any(b"after the restart" in path.read_bytes() for path in (self.folder / "kept").glob("*log*"))

        wait_for("it has the commit", has_commit, LIMIT)

    def test_only_a_node_that_the_leader_has_lost_is_down(self) -> None:
        def is_healthy() -> bool:
            done = self.run_outside(ONLY[self.follower()], "doctor")
            return done.returncode == 0 and done.stdout.count(UNREACHABLE) == 2

        wait_for("all reply", lambda: self.states(BALANCER) == ["up"] * 3, LIMIT)
        wait_for("doctor finds no problem", is_healthy, LIMIT)
        self.nodes.kill(self.follower())
        wait_for("one is down", lambda: self.states(ONLY[self.leader()]) == ["down", UNREACHABLE, "up"], LIMIT)
        wait_for("doctor shows it", lambda: self.run_outside(BALANCER, "doctor").stdout.count("is down") == 1, LIMIT)


if __name__ == "__main__":
    unittest.main()
