"""Starts each system with empty data, and waits until it serves. Ports are fixed: the namespace has no other users."""

import json
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import install
from links import delay_port
from processes import Command, Failure, Process, Processes, fetch, replies

NODES = (1, 2, 3)
RESTATE_PARTITIONS = 24


class Verdict:
    """Three nodes. Each of `streams` is a resource whose participant connects to the cluster.

    `wrapper` is a command that runs each node, and `tables` are added to its configuration.
    """

    def __init__(
        self,
        processes: Processes,
        binary: Path,
        streams: Sequence[str] = (),
        host: str = "127.0.0.1",
        databases: Mapping[str, str] | None = None,
        has_delay: bool = False,
        wrapper: Command = (),
        tables: str = "",
    ) -> None:
        self._host = host
        self._processes = processes
        self._program = [*wrapper, binary]
        self._nodes: dict[int, Process] = {}
        ports = {node: delay_port(processes, 7400 + node) if has_delay else 7400 + node for node in NODES}
        self.addresses = ",".join(f"{host}:{port}" for port in ports.values())
        for name, url in (databases or {}).items():
            (processes.folder / f"{name}.dsn").write_text(url)
        for node in NODES:
            lines = ['cluster = "peers"', f"node = {node}", f'data = "verdict-{node}"', f'http = "{host}:748{node}"']
            lines += [f'listen = "{host}:740{node}"', "[nodes]"]
            lines += [f'{other} = "{host}:{port}"' for other, port in ports.items()]
            lines += ["[resources]", *(f'{name} = "stream"' for name in streams)]
            lines += [f'{name} = "{urlsplit(url).scheme}"' for name, url in (databases or {}).items()]
            for name in databases or {}:
                lines += [f"[databases.{name}]", f'dsn_file = "{name}.dsn"']
            (processes.folder / f"verdict-{node}.toml").write_text("\n".join([*lines, tables]))
            self.start(node)
        self.wait_until_ready()

    def start(self, node: int) -> None:
        name = f"verdict-{node}"
        self._nodes[node] = self._processes.start(name, [*self._program, "serve", "--config", f"{name}.toml"])

    def pid(self, node: int) -> int:
        return self._nodes[node].child.pid

    def kill(self, node: int) -> None:
        self._processes.kill(self._nodes.pop(node))

    def wait_until_ready(self) -> None:
        urls = [f"http://{self._host}:748{node}/readyz" for node in NODES]
        self._processes.wait_until("Verdict is ready", lambda: all(map(replies, urls)))

    def leader(self) -> int:
        leader: int | None = json.loads(fetch(f"http://{self._host}:7481/v1/cluster"))["leader"]
        if leader is None:
            raise Failure("Verdict has no leader, although all nodes run")
        return leader

    def term(self) -> int:
        return int(json.loads(fetch(f"http://{self._host}:7481/v1/cluster"))["term"])

    def memory(self, node: int, field: str = "RssAnon") -> int:
        """By default the resident bytes, without the pages of files."""
        status = Path(f"/proc/{self.pid(node)}/status").read_text()
        return 1024 * int(status.partition(f"{field}:")[2].split()[0])

    def disk(self, node: int) -> int:
        # It fails if a file is deleted meanwhile, and prints the sum all the same.
        usage = subprocess.run(["du", "-sk", self._processes.folder / f"verdict-{node}"], capture_output=True)
        return 1024 * int(usage.stdout.split()[0])


def start_etcd(processes: Processes) -> str:
    """Returns the addresses for clients."""
    cluster = ",".join(f"etcd-{node}=http://127.0.0.1:238{node}" for node in NODES)
    for node in NODES:
        name, clients, peers = f"etcd-{node}", f"http://127.0.0.1:237{node}", f"http://127.0.0.1:238{node}"
        options = [f"--name={name}", f"--data-dir={name}", f"--initial-cluster={cluster}"]
        options += [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
        options += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]
        processes.start(name, [install.ETCD, *options])
    addresses = [f"127.0.0.1:237{node}" for node in NODES]
    processes.wait_until("etcd is healthy", lambda: all(replies(f"http://{node}/health") for node in addresses))
    return ",".join(addresses)


def start_restate(processes: Processes) -> str:
    """Returns the addresses of the ingresses."""
    fabric = [f"http://127.0.0.1:512{node}" for node in NODES]
    for node, address in zip(NODES, fabric, strict=True):
        name = f"restate-{node}"
        (processes.folder / f"{name}.toml").write_text(f"""
            node-name = "{name}"
            listen-mode = "tcp"
            bind-ip = "127.0.0.1"
            bind-port = 512{node}
            advertised-host = "127.0.0.1"
            advertised-address = "{address}"
            auto-provision = {str(node == 1).lower()}
            default-replication = 2
            disable-telemetry = true
            log-filter = "warn"
            log-disable-ansi-codes = true
            metadata-client.addresses = {fabric}
            admin.bind-port = 907{node}
            ingress.bind-port = 808{node}
        """)
        processes.start(name, [install.restate_server(), "--no-logo", "--config-file", f"{name}.toml"])
    processes.wait_until("Restate's partitions have their leaders and followers", restate_has_settled)
    return ",".join(f"127.0.0.1:808{node}" for node in NODES)


def restate_has_settled() -> bool:
    metrics = [fetch(f"http://127.0.0.1:512{node}/metrics") for node in NODES]
    leaders = [read_gauge(page, "restate_num_active_partition_leaders") for page in metrics]
    replicas = [read_gauge(page, "restate_num_active_partitions") for page in metrics]
    return all(leaders) and (sum(leaders), sum(replicas)) == (RESTATE_PARTITIONS, 2 * RESTATE_PARTITIONS)


def read_gauge(metrics: str, name: str) -> float:
    return sum(float(line.split()[-1]) for line in metrics.splitlines() if line.startswith(name + "{"))


def start_postgres(processes: Processes, verdict: Path) -> str:
    # DTM opens a connection for each saga that is under way.
    return start_database(processes, verdict, "postgres", "max_connections=300", "max_prepared_transactions=0")


def start_database(processes: Processes, verdict: Path, kind: str, *settings: str) -> str:
    """Returns the connection string."""
    command: Command = [verdict.with_name("verdict-test-server"), kind, *settings]
    server = processes.start(kind, command, pipes=True, stop=signal.SIGTERM)
    assert server.child.stdout
    if not (url := str(server.child.stdout.readline()).strip()):
        raise Failure(server.describe("did not start"))
    return url


def start_dtm(processes: Processes, postgres: str) -> str:
    """Returns the address of the HTTP API."""
    processes.run(
        "psql", ["psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", f"--file={install.DTM_SCHEMA}", postgres], 60
    )
    port = urlsplit(postgres).port
    (processes.folder / "dtm.yml").write_text(
        "LogLevel: warn\n"
        "HttpPort: 6789\n"
        "GrpcPort: 6790\n"
        "JsonRpcPort: 6791\n"
        f"Store: {{Driver: postgres, Host: 127.0.0.1, Port: {port}, User: postgres, Password: unused, Db: postgres}}\n"
    )
    processes.start("dtm", [install.DTM, "-c", "dtm.yml"])
    processes.wait_until("DTM is ready", lambda: replies("http://127.0.0.1:6789/api/dtmsvr/newGid"))
    return "127.0.0.1:6789"
