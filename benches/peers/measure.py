"""One measurement: starts a system, puts load on it, and ends it."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import install
import servers
from accounts import Accounts
from links import delay_url
from processes import Command, Failure, Processes, new_processes
from processor_time import average_use

WARM_UP_SECONDS = {"rust": 2, "go": 2, "python": 2, "node": 20, "java": 40}
# What a driver may take beyond its load, to start and to check.
SPARE_SECONDS = 90
UNCHECKED = "Verdict, unchecked"
UNNAMED = "Verdict without names"
EARLIER = "Verdict, earlier"
SAGA_SERVICES = ("first", "second", "third")


@dataclass(frozen=True)
class Load:
    system: str
    work: str
    clients: int = 64
    rate: int | None = None
    """With this many operations a second, the load is open and has no clients."""

    @property
    def is_verdict(self) -> bool:
        return self.system.startswith("Verdict")

    @property
    def is_saga(self) -> bool:
        return self.work.startswith("sagas")

    @property
    def language(self) -> str:
        """That of Verdict's application."""
        return "node" if self.is_saga else self.work.split("-")[1] if "-" in self.work else "rust"

    @property
    def has_databases(self) -> bool:
        return self.work.startswith("transfers") or self.work == "sagas-postgres"


@dataclass(frozen=True)
class Sample:
    rate: float
    p99_ms: float
    processor_ms: float | None
    """Of the application and its databases, for one operation."""
    servers_ms: float
    """The same of the nodes, or of the servers of a peer."""


def measure(load: Load, verdict: Path, seconds: int) -> Sample:
    with new_processes() as processes:
        accounts = Accounts(processes, verdict, load.clients) if load.work.startswith("transfers") else None
        if accounts:
            command = prepare_transfers(processes, load, verdict, accounts)
        else:
            command = (prepare_sagas if load.is_saga else prepare_commits)(processes, load, verdict)
        warm_up = WARM_UP_SECONDS[load.language]
        options = ["--rate", str(load.rate)] if load.rate else ["--clients", str(load.clients)]
        options += ["--warm-up", f"{warm_up}s", "--duration", f"{seconds}s"]
        # Otherwise forced writes would wait for what the start and the previous system have left in the page cache.
        os.sync()
        # The margin allows for the driver's start.
        use = ThreadPoolExecutor(1).submit(average_use, verdict, warm_up + 0.15 * seconds, 0.8 * seconds)
        output = processes.run(f"{load.system}-driver", [*command, *options], warm_up + seconds + SPARE_SECONDS)
        result = json.loads(output)
        if accounts and load.work.endswith("-shared"):
            accounts.check_net(result["moved"])
        elif accounts:
            accounts.check(result["total"])
    if result["failed"] != 0 or not result["rate"] > 0:
        raise Failure(f"{load.work} at {load.system} had failures, or nothing succeeded: {output}")
    application_ms, servers_ms = (1000 * processors / result["rate"] for processors in use.result())
    processor_ms = application_ms if load.has_databases else None
    return Sample(result["rate"], result["latency_ms"]["p99"], processor_ms, servers_ms)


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
    has_delay, nodes = load.work.endswith(("-delay", "-hot")), ""
    bank, shop = (delay_url(processes, url) if has_delay else url for url in (accounts.bank, accounts.shop))
    if load.is_verdict:
        databases = {"bank": bank, "shop": shop}
        nodes = servers.Verdict(processes, verdict, databases=databases, has_delay=has_delay).addresses
    options = ["--nodes", nodes, "--postgres", bank, "--mariadb", "" if load.work.endswith("-local") else shop]
    if load.system == UNNAMED and load.language != "java":
        options.append("--without-names")
    match load.language:
        case "java":
            program = ["java", "-cp", install.java_class_path(), "dev.verdict.peers.Rate"]
            return [*program, "--system", load.system, "--work", load.work, *options]
        case "node":
            return [install.NODE, install.DRIVERS / "transfers.ts", *options]
        case "go":
            return [install.PEERS / "transfers-go", *options]
        case "python":
            return [install.PYTHON, install.HERE / "transfers.py", *options]
        case _:
            unchecked = ["--without-rollback-check"] if load.system == UNCHECKED else []
            return [verdict.with_name("verdict-bench-transfers"), *options, *unchecked]
