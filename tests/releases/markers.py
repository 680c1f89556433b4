"""Databases whose markers a cluster of version 9 has logged. The tests never connect them."""

from cluster import Cluster
from databases import Postgres
from identities import disconnect
from machine import Machine, wait_for

# A change of the server removes the logged markers, so each part of the recording has a database of its own.
DATABASES = {"snapshot": "marked", "log": "stamped"}
NAMES = list(DATABASES.values())


def record_marker(cluster: Cluster, part: str) -> None:
    name = DATABASES[part]
    with Machine() as host:
        postgres = Postgres(host)
        # The leader writes no marker into a database without tables.
        postgres.sql("CREATE TABLE orders ()")
        (cluster.machine.folder / f"{name}.dsn").write_text(postgres.url)
        cluster.restart()
        wait_for(
            f"{name} has a marker's table", lambda: postgres.sql("SELECT to_regclass('verdict_cluster.marker')") != [""]
        )
        wait_for(f"{name} has a marker", lambda: postgres.sql("SELECT 1 FROM verdict_cluster.marker"))
        # No call shows the logged marker. The leader proposes it at once, and `check_folders` fails without it.
        cluster.append_entries(5)
        disconnect(cluster.machine, [name])
        cluster.restart()
