"""One measurement: starts a system, puts load on it, and ends it."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import install
import seata
import servers
from accounts import Accounts
from links import delay_url
from processes import Command, Failure, Processes, new_processes, replies
from processor_time import average_use

WARM_UP_SECONDS = {"rust": 2, "go": 2, "python": 2, "node": 20, "java": 40}
# With Seata or a second service, up to five JVMs compile their code at the same time.
CROWDED_WARM_UP_SECONDS = 90
SERVICE_PORT = 7500
# What a driver may take beyond its load, to start and to check.
SPARE_SECONDS = 90
UNNAMED = "Verdict without names"
NODE_ENLISTING = "Verdict with enlist"
NODE_LIBRARIES = ("pool", "knex", "drizzle", "typeorm", "sequelize", "prisma", "nestjs")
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
    def product(self) -> str:
        """The system without its mode."""
        return "Seata" if self.system in seata.MODES else self.system

    @property
    def has_service(self) -> bool:
        return self.work.endswith("-services")

    @property
    def warm_up_seconds(self) -> int:
        is_crowded = self.has_service or self.product == "Seata"
        return CROWDED_WARM_UP_SECONDS if is_crowded else WARM_UP_SECONDS[self.language]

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
        warm_up = load.warm_up_seconds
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
    return ["node", install.DRIVERS / "sagas.ts", "--system", load.system, "--nodes", nodes, *database]


def prepare_transfers(processes: Processes, load: Load, verdict: Path, accounts: Accounts) -> Command:
    """Starts the nodes, and returns the command of the driver."""
    has_delay, nodes = load.work.endswith(("-delay", "-hot")), ""
    bank, shop = (delay_url(processes, url) if has_delay else url for url in (accounts.bank, accounts.shop))
    if load.is_verdict:
        databases = {"bank": bank, "shop": shop}
        streams = ("credits",) if load.work.endswith("-table") else ()
        nodes = servers.Verdict(processes, verdict, streams, databases=databases, has_delay=has_delay).addresses
    options = ["--nodes", nodes, "--postgres", bank, "--mariadb", "" if load.work.endswith("-local") else shop]
    if load.system == UNNAMED and load.language != "java":
        options.append("--without-names")
    match load.language:
        case "java":
            program = ["java", "-cp", install.java_class_path(), "dev.verdict.peers.Rate"]
            driver = seata.start(processes, accounts) if load.product == "Seata" else program
            command = [*driver, "--system", load.system, "--work", load.work]
            if load.has_service:
                return start_service(processes, load, [*command, "--nodes", nodes], accounts)
            return [*command, *options]
        case "node" if (library := load.work.rpartition("-")[2]) in NODE_LIBRARIES:
            enlist = ["--enlist"] if load.system == NODE_ENLISTING else []
            return ["node", install.DRIVERS / "joining.ts", *options, "--library", library, *enlist]
        case "node":
            return ["node", install.DRIVERS / "transfers.ts", *options]
        case "go":
            return [install.PEERS / "transfers-go", *options]
        case "python":
            way = load.work.removeprefix("transfers-python").removeprefix("-")
            return [install.PYTHON, install.HERE / "transfers.py", *options, f"--way={way}"]
        case _:
            return [verdict.with_name("verdict-bench-transfers"), *options]


def start_service(processes: Processes, load: Load, program: Command, accounts: Accounts) -> Command:
    """Starts the program as the shop's service, and returns its command as the caller."""
    options = ["--serve", str(SERVICE_PORT), "--mariadb", accounts.shop, "--clients", str(load.clients)]
    processes.start("shop", [*program, *options])
    url = f"http://127.0.0.1:{SERVICE_PORT}"
    processes.wait_until("the shop's service is ready", lambda: replies(f"{url}/ready"))
    return [*program, "--service", url, "--postgres", accounts.bank]
