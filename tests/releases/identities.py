"""Databases whose identities a cluster of version 7 remembers. They have no branches.

No call returns a remembered identity. So the tests connect both databases to a server that the cluster must doubt, and
that it would trust if it had lost its records.
"""

from typing import Any

from cluster import Cluster
from databases import Postgres
from machine import Machine, wait_for
from transfers import SYSTEM

# The database of each part of the recording, and the servers that it is on in turn. The tests use the server SYSTEM.
# So the snapshot has a doubt about that server, and the log has a trusted identity of another one.
DATABASES = {"snapshot": ("returned", [SYSTEM + 1, SYSTEM]), "log": ("moved", [SYSTEM + 1])}
NAMES = [name for name, _ in DATABASES.values()]


def declare(tables: str, names: list[str]) -> str:
    """Adds the databases to the configuration of a node."""
    for name in names:
        tables = tables.replace("[resources]\n", f'[resources]\n{name} = "postgres"\n')
        tables += f'[databases.{name}]\ndsn_file = "{name}.dsn"\n'
    return tables


def disconnect(machine: Machine, names: list[str]) -> None:
    for name in names:
        (machine.folder / f"{name}.dsn").write_text(f"postgres://postgres@{machine.address('nothing')}/postgres")


def connect(machine: Machine, postgres: Postgres) -> None:
    """Nodes reach the server from their next start. A database of their own hides the branches of the transfers."""
    postgres.sql("CREATE DATABASE archive")
    for name in NAMES:
        (machine.folder / f"{name}.dsn").write_text(f"{postgres.url.rpartition('/')[0]}/archive")


def read_status(cluster: Cluster, name: str) -> Any:
    return next(status for status in cluster.call("Operator/ListResources").resources if status.resource == name)


def wait_for_doubt(cluster: Cluster, name: str) -> None:
    wait_for(f"the cluster doubts the identity of {name}", lambda: f"{SYSTEM}/1" in read_status(cluster, name).error)


def record_identities(cluster: Cluster, part: str) -> None:
    name, systems = DATABASES[part]
    for system in systems:
        with Machine() as host:
            (cluster.machine.folder / f"{name}.dsn").write_text(Postgres(host, system).url)
            cluster.restart()
            # The leader records an identity before it reports the result of the sweep.
            if system == SYSTEM:
                wait_for_doubt(cluster, name)
            else:
                wait_for(f"the leader reaches {name}", lambda: read_status(cluster, name).reached)
            disconnect(cluster.machine, NAMES)
            cluster.restart()
