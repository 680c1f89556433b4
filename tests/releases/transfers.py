"""Branches that a client left prepared in PostgreSQL and MariaDB."""

import uuid
from pathlib import Path

from cluster import Cluster
from databases import Mariadb, Postgres
from machine import Machine

SYSTEM = 7312345678901234567
ACCOUNTS = "CREATE TABLE account (id int PRIMARY KEY, balance int); INSERT INTO account VALUES (1,100),(2,100),(3,100);"
# Each moves 10 between accounts of its own. The last one's client has committed both branches, and not reported it.
TRANSFERS = {"transfer committing": 1, "transfer aborting": 2, "transfer unreported": 3}
FINAL_BALANCES = (["90", "100", "90"], ["110", "100", "110"])


def disconnect_databases(machine: Machine) -> None:
    (machine.folder / "accounts.dsn").write_text(f"postgres://postgres@{machine.address('nothing')}/postgres")
    (machine.folder / "ledger.dsn").write_text(f"mysql://root@{machine.address('nothing')}/shop")


def record_transfers(cluster: Cluster, sources: Path) -> dict[str, bytes]:
    """Uses the documented names and evidence. The release checks them: it settles these branches for its answers."""
    cluster_id, xids, branches = cluster.call("Operator/ClusterStatus").cluster.hex(), {}, {}
    for name, account in TRANSFERS.items():
        # The number is above those that initdb uses.
        xid, number = cluster.machine.new_xid(), 2000 + 100 * account
        evidence = f"{number}@1" if cluster.release.is_first else f"{number}@{SYSTEM}/1"
        votes = [
            {"number": 1, "resource": "accounts", "vote": "PREPARED", "payload": evidence.encode()},
            {"number": 2, "resource": "ledger", "vote": "PREPARED", "payload": b"1000"},
        ]
        refusal = [{"number": 3, "resource": "wallet", "payload": b"{}"}] if name == "transfer aborting" else []
        xids[name] = cluster.call("Transactions/Commit", xid=xid, branches=votes + refusal).xid
        xa_name = f"X'{cluster_id}{xid.hex()}',X'00000002{b'ledger'.hex()}',1448232020"
        branches[name] = [f"verdict:{cluster_id}:{uuid.UUID(bytes=xid)}:1", number, xa_name]
    (schema,) = sources.glob("client/**/mysql/verdict_branches.sql")
    cluster.release.write("transfers", {"system": SYSTEM, "branches": branches, "mariadb": schema.read_text()})
    return xids


def restore_transfers(cluster: Cluster) -> tuple[Postgres, Mariadb]:
    """Prepares the branches with their names and numbers. Nodes reach the databases from their next start."""
    recorded, machine = cluster.release.read("transfers"), cluster.machine
    postgres, mariadb = Postgres(machine, recorded["system"]), Mariadb(machine)
    postgres.sql(ACCOUNTS)
    mariadb.sql(ACCOUNTS + recorded["mariadb"])
    for name, (gid, number, xa_name) in recorded["branches"].items():
        is_committed, where = name == "transfer unreported", f"WHERE id = {TRANSFERS[name]}"
        postgres.skip_to_transaction(number)
        work = f"BEGIN; UPDATE account SET balance = 90 {where}; SELECT txid_current(); PREPARE TRANSACTION '{gid}';"
        assert postgres.sql(work + (f"COMMIT PREPARED '{gid}'" if is_committed else "")) == [str(number)]
        work = f"""XA START {xa_name}; UPDATE account SET balance = 110 {where};
            INSERT INTO verdict_branches (gtrid, bqual, connection_id)
            VALUES ({xa_name.rsplit(",", 1)[0]}, CONNECTION_ID()); XA END {xa_name}; XA PREPARE {xa_name};"""
        mariadb.sql(work + (f"XA COMMIT {xa_name}" if is_committed else ""))
    (machine.folder / "accounts.dsn").write_text(postgres.url)
    (machine.folder / "ledger.dsn").write_text(mariadb.url)
    return postgres, mariadb


def check_transfers(postgres: Postgres, mariadb: Mariadb) -> None:
    assert not postgres.prepared() and not mariadb.prepared(), "a branch is still prepared"
    query = "SELECT balance FROM account ORDER BY id"
    balances = postgres.sql(query), mariadb.sql(query)
    assert balances == FINAL_BALANCES, balances
