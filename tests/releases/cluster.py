"""Three nodes, each with any program, and two wallets as their participants."""

import json
import random
import re
import sqlite3
import subprocess
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc
from api import Api, compile_descriptors, enum_name
from machine import ROOT, Machine, kill, wait_for
from release import Release
from verdict._nodes import spawn_node

NODES = (1, 2, 3)
# The former members of a recorded cluster: one left before its snapshot, and one after it.
RETIRED = {"snapshot": 4, "log": 5}
WALLETS = ("wallet", "late")
CURRENT_VERSION = 10
# The first leader converts older data to this version.
LOWEST_SERVED_VERSION = 9
FREQUENT_SNAPSHOTS = {"VERDICT_LOG__SNAPSHOT_EVERY": "20", "VERDICT_LOG__KEEP_ENTRIES": "2"}
REPEATABLE = (grpc.StatusCode.UNAVAILABLE,)
ADVICE_TO_DISCARD = re.compile(
    r"drop the tables? verdict_|"
    r"with (an )?empty data (folder|director)|(?<!not )(?<!never )\b(delete|remove|discard|wipe|empty) "
    r"(the|its|their|all|this)( node's)? data\b",
    re.I,
)


def debit(number: int, resource: str, order: str, cents: int = 1, **more: object) -> dict[str, object]:
    """A branch or a step at a wallet. Each order has a customer of its own, with 25,000 cents."""
    payload = {"order_id": order, "customer": order, "trip": "bus 7", "seats": 1, "price_cents": cents}
    return {"number": number, "resource": resource, "payload": json.dumps(payload).encode(), **more}


class Cluster:
    """Its files are node-N.toml and the folder node-N. Most calls use the API of `release`."""

    def __init__(self, machine: Machine, release: Release, binary: Path) -> None:
        self.machine, self.release, self.binary = machine, release, binary
        self.api, self._todays_api = Api(release.read_bytes("api.binpb")), Api(compile_descriptors(ROOT))
        self.addresses = {node: machine.address(f"node-{node}") for node in NODES}
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        # The nodes whose folders are copies, until they have replied.
        self.copied: set[int] = set()
        # Variables override the addresses, so that recorded configuration files stay unchanged.
        self.variables = {f"VERDICT_NODES__{node}": address for node, address in self.addresses.items()}
        self.variables |= {f"VERDICT_RESOURCES__{name.upper()}": f"http://{machine.address(name)}" for name in WALLETS}

    def configure(self, tables: str) -> None:
        for node in NODES:
            text = f'cluster = "releases"\nnode = {node}\ndata = "node-{node}"\n{tables}'
            (self.machine.folder / f"node-{node}.toml").write_text(text)

    def configure_joiner(self, node: int) -> None:
        """Gives a further node the configuration of node 1."""
        text = (self.machine.folder / "node-1.toml").read_text()
        text = text.replace('node = 1\ndata = "node-1"', f'node = {node}\ndata = "node-{node}"')
        (self.machine.folder / f"node-{node}.toml").write_text(re.sub(r"(?m)^\d = .*\n", "", text))

    def node_variables(self, node: int) -> dict[str, str]:
        variables = self.variables | self.machine.clock()
        if node not in NODES:
            variables = {name: value for name, value in variables.items() if not name.startswith("VERDICT_NODES__")}
            variables[f"VERDICT_NODES__{node}"] = self.machine.address(f"node-{node}")
        if not self.release.is_first:
            variables["VERDICT_HTTP"] = self.machine.address(f"http-{node}")
        return variables

    def start(self, *nodes: int, binary: Path | None = None) -> None:
        for node in nodes or NODES:
            config, log = (self.machine.folder / f"node-{node}.{kind}" for kind in ("toml", "log"))
            variables = self.machine.environment(self.node_variables(node))
            flags = ["--trust-folder"] if node in self.copied else []
            self.running[node] = spawn_node(binary or self.binary, config, log, variables, *flags)
            self.machine.callback(kill, self.machine.enter_context(self.running[node]))

    def kill(self, *nodes: int) -> None:
        for node in nodes or list(self.running):
            kill(self.running.pop(node))

    def restart(self, *, later_seconds: int = 0) -> None:
        self.kill()
        self.machine.offset_seconds += later_seconds
        self.start()
        self.leader()

    def kill_during_conversion(self, chance: random.Random) -> None:
        """Kills all nodes, each at a seeded moment after an election. A leader begins with the conversion."""

        def has_leader() -> bool:
            return any(self.call("Operator/ClusterStatus", at=node).leader for node in self.running)

        wait_for("an election", has_leader, pause=0.002)
        self.kill_in_turn(chance)

    def kill_in_turn(self, chance: random.Random) -> None:
        for node in chance.sample(sorted(self.running), len(self.running)):
            time.sleep(chance.choice([0, 0, 0.005, 0.05]) * chance.random())
            self.kill(node)

    def start_wallet(self, name: str) -> subprocess.Popen[bytes]:
        flags = ["--kind=wallet", f"--resource={name}", f"--database={name}.db", "--listen", self.machine.address(name)]
        return self.machine.serve(name, self.binary, "participant", "run", *flags, env=self.client_variables())

    def debits(self, wallet: str) -> list[list[str]]:
        with closing(sqlite3.connect(self.machine.folder / f"{wallet}.db")) as database:
            return [list(row) for row in database.execute("SELECT order_id, state FROM debits ORDER BY 1")]

    def client_variables(self) -> dict[str, str]:
        return {"VERDICT_NODES": ",".join(self.addresses.values()), **self.machine.clock()}

    def attempt(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        return self.machine.attempt(self.binary, *arguments, "--timeout=30s", env=self.client_variables())

    def run(self, *arguments: object) -> str:
        return self.machine.run(self.binary, *arguments, "--timeout=30s", env=self.client_variables())

    def ask(self, node: int, method: str, **fields: Any) -> Any:
        """The reply of one node, or None if it has none yet."""
        assert self.running[node].poll() is None, f"node {node} stopped: {self.machine.log(f'node-{node}')[-600:]}"
        is_new = method.startswith(("Cluster/", "Databases/", "XaBranches/", "Transactions/Watch"))
        api = self._todays_api if is_new else self.api
        try:
            reply = api.call(self.addresses[node], method, **fields)
        except grpc.RpcError as error:
            if error.code() not in REPEATABLE:
                raise
            return None
        self.copied.discard(node)
        return reply

    def _find_leader(self) -> int | None:
        for node in self.running:
            status = self.ask(node, "Operator/ClusterStatus")
            if status and status.leader == node and status.cluster and self.ask(node, "Transactions/List", limit=1):
                return node
        return None

    def leader(self) -> int:
        return wait_for("a leader serves", self._find_leader)

    def call(self, method: str, *, at: int | None = None, **fields: Any) -> Any:
        """Calls a node until it replies. It forwards what only the leader can answer."""
        return wait_for(f"a reply to {method}", lambda: self.ask(at or min(self.running), method, **fields))

    def lead(self, node: int) -> None:
        def transfer() -> bool:
            self.catch_up()
            self.attempt("cluster", "transfer-leader", "--to", node)
            return self.leader() == node

        wait_for(f"node {node} leads", transfer)

    def applied(self, node: int) -> int:
        return int(self.call("Operator/ClusterStatus", at=node).applied_index)

    def catch_up(self) -> int:
        index = self.applied(self.leader())
        wait_for(f"all nodes apply entry {index}", lambda: all(self.applied(node) >= index for node in self.running))
        return index

    def append_entries(self, count: int) -> None:
        for _ in range(count):
            self.call("Transactions/Rollback", xid=self.machine.new_xid(), reason="fills the log")

    def purge_log(self) -> None:
        """Makes the running nodes, which need FREQUENT_SNAPSHOTS, purge the entries that they have now."""
        self.append_entries(70)
        # A purge follows its snapshot later, and no call shows it.
        time.sleep(2)

    def rejoin_by_snapshot(self, node: int, binary: Path | None = None) -> None:
        """Starts a node after the others, which need FREQUENT_SNAPSHOTS, have purged entries that it lacks."""
        missed = self.catch_up()
        self.purge_log()
        self.start(node, binary=binary)
        self.catch_up()
        events = self.call("Transactions/Watch", at=node, after_index=missed, only_past=True)
        assert any(event.HasField("gap") for event in events), f"node {node} got entries in the place of a snapshot"

    def state(self, xid: bytes) -> str:
        status = self.call("Transactions/Get", xid=xid)
        return enum_name(status, "state") + (f" {enum_name(status, 'outcome')}" if status.outcome else "")

    def versions(self) -> set[int]:
        self.catch_up()
        return {self.call("Cluster/GetVersion", at=node).cluster_version for node in self.running}

    def compare_digests(self, after: int = 0) -> None:
        """Waits until all nodes have a digest at one index above `after`. No two may differ at any index."""

        def compare() -> bool:
            digests: dict[int, list[bytes]] = {}
            for node in self.running:
                version = self.call("Cluster/GetVersion", at=node)
                assert not version.differs_from, version
                for digest in version.digests:
                    digests.setdefault(digest.index, []).append(digest.sha256)
            assert all(len(set(found)) == 1 for found in digests.values()), f"the ledgers differ: {digests}"
            return any(index > after and len(found) == len(self.running) for index, found in digests.items())

        wait_for("all nodes have a digest at the same index", compare)

    def compare_ledgers(self) -> None:
        """Restarts in a later bucket of log time, so that the nodes compute a digest of all that they have stored."""
        index = self.catch_up()
        self.restart(later_seconds=120)
        self.catch_up()
        self.append_entries(1)
        self.compare_digests(after=index)
