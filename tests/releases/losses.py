"""Databases that went back in time under a cluster of version 8. The tests never connect them."""

import uuid
from typing import Any, NamedTuple

from cluster import Cluster
from databases import Postgres
from identities import read_status
from machine import Machine, wait_for
from transfers import SYSTEM

FIRST_SYSTEM = SYSTEM + 2
# Above the numbers that initdb uses, so that a new server has not reached it.
NUMBER = 3000


class Database(NamedTuple):
    name: str
    next_system: int
    """The system identifier of the server that replaces its first one."""


# An older copy of a server has lost the commit for certain. Another system makes the first one a former server.
DATABASES = {"snapshot": Database("rewound", FIRST_SYSTEM), "log": Database("replaced", FIRST_SYSTEM + 1)}
NAMES = [database.name for database in DATABASES.values()]


def vote(resource: str) -> dict[str, object]:
    """Of a branch on the first server."""
    return {"number": 1, "resource": resource, "vote": "PREPARED", "payload": f"{NUMBER}@{FIRST_SYSTEM}/1".encode()}


def move(cluster: Cluster, name: str, postgres: Postgres) -> None:
    (cluster.machine.folder / f"{name}.dsn").write_text(postgres.url)
    cluster.restart()


def list_losses(cluster: Cluster, name: str) -> Any:
    return cluster.call("Doctor/ListLosses", resource=name, limit=10).transactions


def lose_commit(cluster: Cluster, part: str, xid: bytes) -> None:
    """Commits a transaction in the database of this part, and then gives the database a server that lacks it."""
    name, next_system = DATABASES[part]
    dsn = cluster.machine.folder / f"{name}.dsn"
    disconnected = dsn.read_text()
    with Machine() as host:
        postgres = Postgres(host, FIRST_SYSTEM)
        move(cluster, name, postgres)
        wait_for(f"the leader reaches {name}", lambda: read_status(cluster, name).reached)
        gid = f"verdict:{cluster.call('Operator/ClusterStatus').cluster.hex()}:{uuid.UUID(bytes=xid)}:1"
        postgres.skip_to_transaction(NUMBER)
        postgres.sql(f"BEGIN; CREATE TABLE paid (); PREPARE TRANSACTION '{gid}'")
        cluster.call("Transactions/Begin", xid=xid, key=f"{part} lost")
        cluster.call("Transactions/Commit", xid=xid, branches=[vote(name)])
        wait_for("the commit ends", lambda: cluster.state(xid) == "ENDED COMMITTED")
        # The leader records the position of a server at most once a minute.
        cluster.restart(later_seconds=61)
        wait_for(f"the leader reaches {name} again", lambda: read_status(cluster, name).reached)
    with Machine() as host:
        move(cluster, name, Postgres(host, next_system))
        wait_for(f"{name} has lost the commit", lambda: xid in [lost.xid for lost in list_losses(cluster, name)])
        dsn.write_text(disconnected)
        cluster.restart()


def repair_commit(cluster: Cluster, part: str, note: dict[str, str]) -> None:
    """Records the repair of the commit that the database of this part has lost."""
    (lost,) = list_losses(cluster, DATABASES[part].name)
    cluster.call("Doctor/RecordRepair", xid=lost.xid, revision=lost.revision, note=note)


def former_server_answer(cluster: Cluster) -> str:
    branches = [vote(DATABASES["log"].name)]
    return str(cluster.call("Transactions/Commit", xid=cluster.machine.new_xid(), branches=branches).reason.source_code)
