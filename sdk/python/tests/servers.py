"""The servers of the tests: a cluster of `verdict dev`, and PostgreSQL.

Each test file is run as: python FILE PATH_OF_THE_VERDICT_BINARY
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[3]
sys.path.append(str(ROOT / ".ci"))
from ports import first_free_port  # noqa: E402
from python_examples import execute, is_up, query, start_postgres, wait_for  # noqa: E402

__all__ = [
    "BINARY",
    "ROOT",
    "Bank",
    "Cluster",
    "ImpatientCluster",
    "execute",
    "first_free_port",
    "free_ports",
    "query",
    "stop",
    "wait_for",
]

has_binary = len(sys.argv) > 1 and Path(sys.argv[1]).is_file()
BINARY = Path(sys.argv.pop(1)).resolve() if has_binary else ROOT / "target/debug/verdict"
for name in ("VERDICT_NODES", "VERDICT_TOKEN"):
    os.environ.pop(name, None)


def free_ports(count):
    first = first_free_port(count)
    return list(range(first, first + count))


def stop(process):
    process.send_signal(signal.SIGINT)
    process.wait(timeout=30)


class Cluster:
    """`verdict dev`, with the demo's participants and resources of its own."""

    def __init__(self, *resources, port=None):
        self.port = port or first_free_port(9)
        self.nodes = [f"127.0.0.1:{self.port + node}" for node in range(3)]
        flags = [part for resource in resources for part in ("--resource", resource)]
        command = [BINARY, "dev", "--port", str(self.port), *flags]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    def wait(self):
        """Until it has a leader."""
        line = self.process.stdout.readline()
        self.nodes = line.strip().split("=")[1].split(",")
        return self

    def signal_node(self, number, kind=signal.SIGKILL):
        """`verdict dev` starts a killed node again."""
        children = subprocess.check_output(["ps", "-o", "pid=,args=", "--ppid", str(self.process.pid)], text=True)
        (node,) = [line for line in children.splitlines() if f"node-{number}.toml" in line]
        os.kill(int(node.split()[0]), kind)

    def kill_leader(self):
        status = subprocess.check_output([BINARY, "cluster", "status", "--node", self.nodes[0], "-o", "json"])
        self.signal_node(json.loads(status)["leader"])

    def stop(self):
        stop(self.process)
        self.process.stdout.close()


class ImpatientCluster:
    """Three nodes that presume after four seconds that an unknown transaction was aborted, in the place of 90.

    `databases` are the URLs of resources, and `streams` the names of others. `transitions` is how many a node keeps for watchers.
    """

    def __init__(self, databases, streams, *, transitions=50_000):
        port = first_free_port(3)
        self.folder = Path(tempfile.mkdtemp(prefix="verdict-python-"))
        self.nodes = [f"127.0.0.1:{port + node}" for node in range(3)]
        addresses = "".join(f'{number} = "{address}"\n' for number, address in enumerate(self.nodes, 1))
        resources = "".join(f'{name} = "postgres"\n' for name in databases)
        resources += "".join(f'{name} = "stream"\n' for name in streams)
        common = f'[timeouts]\nvote = "2s"\nmax_vote = "2s"\ngrace = "4s"\n[limits]\ntransitions = {transitions}\n'
        common += f"[nodes]\n{addresses}[resources]\n{resources}"
        for name, url in databases.items():
            (self.folder / f"{name}.dsn").write_text(url)
            common += f'[databases.{name}]\ndsn_file = "{name}.dsn"\n'
        self.processes = []
        for node in (1, 2, 3):
            config = self.folder / f"node-{node}.toml"
            config.write_text(f'cluster = "test"\nnode = {node}\ndata = "node-{node}"\n{common}')
            with open(self.folder / f"node-{node}.log", "w") as log:
                self.processes.append(subprocess.Popen([BINARY, "serve", "--config", config], stderr=log))

    def stop(self):
        for process in self.processes:
            stop(process)
        shutil.rmtree(self.folder, ignore_errors=True)


class Bank:
    """A PostgreSQL server with the databases `bank` and `shop`, each with a table account (id, balance)."""

    def __init__(self):
        self.folder = Path(tempfile.mkdtemp(prefix="verdict-python-"))
        port = first_free_port(1)
        self.process = start_postgres(self.folder, port)
        self.server, self.bank, self.shop = [
            f"postgres://postgres@127.0.0.1:{port}/{name}" for name in ("postgres", "bank", "shop")
        ]
        wait_for("PostgreSQL is up", lambda: is_up(self.server))
        execute(self.server, "ALTER SYSTEM SET lock_timeout = '10s'")
        execute(self.server, "SELECT pg_reload_conf()")
        for url in (self.bank, self.shop):
            execute(self.server, f"CREATE DATABASE {url.rsplit('/', 1)[1]}")
            execute(url, "CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0))")
            execute(url, "INSERT INTO account SELECT id, 100 FROM generate_series(1, 40) id")

    def balances(self, account=1):
        return [query(url, f"SELECT balance FROM account WHERE id = {account}")[0] for url in (self.bank, self.shop)]

    def count_prepared(self):
        return query(self.server, "SELECT count(*) FROM pg_prepared_xacts")[0]

    def stop(self):
        stop(self.process)
        shutil.rmtree(self.folder, ignore_errors=True)
