"""One measurement: starts a system, puts load on it, and ends it."""

import json
import os
from dataclasses import dataclass
from pathlib import Path

import install
import servers
from accounts import Accounts
from processes import Command, Failure, Processes, new_processes

WARM_UP_SECONDS = 2
NODE_WARM_UP_SECONDS = 20
# What a driver may take beyond its load, to start and to check.
SPARE_SECONDS = 90
SAGA_SERVICES = ("first", "second", "third")


@dataclass(frozen=True)
class Load:
    system: str
    work: str
    clients: int = 64

    @property
    def is_saga(self) -> bool:
        return self.work.startswith("sagas")

    @property
    def is_from_node(self) -> bool:
        return self.is_saga or self.work == "transfers-node"


@dataclass(frozen=True)
class Sample:
    rate: float
    p99_ms: float | None = None


def measure(load: Load, verdict: Path, seconds: int) -> Sample:
    with new_processes() as processes:
        accounts = Accounts(processes, verdict, load.clients) if load.work.startswith("transfers-") else None
        if accounts:
            command = prepare_transfers(processes, load, verdict, accounts)
        else:
            command = (prepare_sagas if load.is_saga else prepare_commits)(processes, load, verdict)
        warm_up = NODE_WARM_UP_SECONDS if load.is_from_node else WARM_UP_SECONDS
        options = ["--clients", str(load.clients), "--warm-up", f"{warm_up}s", "--duration", f"{seconds}s"]
        # Otherwise forced writes would wait for what the start and the previous system have left in the page cache.
        os.sync()
        output = processes.run(f"{load.system}-driver", [*command, *options], warm_up + seconds + SPARE_SECONDS)
        result = json.loads(output)
        if accounts:
            accounts.check(result["total"])
    if result["failed"] != 0 or not result["rate"] > 0:
        raise Failure(f"{load.work} at {load.system} had failures, or nothing succeeded: {output}")
    return Sample(result["rate"], result["latency_ms"]["p99"])


def prepare_commits(processes: Processes, load: Load, verdict: Path) -> Command:
    """Starts the servers, and returns the command of the driver."""
    if load.system == "etcd":
        return [install.ETCD_LOAD, "--nodes", servers.start_etcd(processes)]
    nodes = servers.Verdict(processes, verdict).addresses
    return [verdict, "bench", "--node", nodes, "--work", load.work, "-o", "json"]


def prepare_sagas(processes: Processes, load: Load, verdict: Path) -> Command:
    """Starts the servers, and returns the command of the driver."""
    writes = load.work == "sagas-postgres"
    postgres = servers.start_postgres(processes, verdict) if writes or load.system == "DTM" else ""
    if load.system == "Restate":
        nodes = servers.start_restate(processes)
    elif load.system == "DTM":
        nodes = servers.start_dtm(processes, postgres)
    else:
        nodes = servers.Verdict(processes, verdict, SAGA_SERVICES).addresses
    database = ["--postgres", postgres] if writes else []
    return [install.NODE, install.DRIVERS / "sagas.ts", "--system", load.system, "--nodes", nodes, *database]


def prepare_transfers(processes: Processes, load: Load, verdict: Path, accounts: Accounts) -> Command:
    """Starts the nodes, and returns the command of the driver."""
    databases = {"bank": accounts.bank, "shop": accounts.shop}
    nodes = servers.Verdict(processes, verdict, databases=databases).addresses if load.system == "Verdict" else ""
    node, python = [install.NODE, install.DRIVERS / "transfers.ts"], [install.PYTHON, install.HERE / "transfers.py"]
    return [
        *(node if load.is_from_node else python),
        "--nodes",
        nodes,
        "--postgres",
        accounts.bank,
        "--mariadb",
        accounts.shop,
    ]


def measure_transfers(executable: Path, seconds: int, clients: int, rounds: int) -> dict[str, Sample]:
    """The executable starts its own servers, takes turns itself, and prints medians."""
    with new_processes() as processes:
        command: Command = [executable, "json", str(seconds), str(clients), str(rounds)]
        rates = json.loads(processes.run("transfers", command, 4 * seconds * rounds + SPARE_SECONDS))
    if not (rates["verdict"] > 0 and rates["plain"] > 0):
        raise Failure(f"no transfer succeeded: {rates}")
    return {"Verdict": Sample(rates["verdict"]), "plain client": Sample(rates["plain"])}
