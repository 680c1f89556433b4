"""Records branch tables, and outboxes with inboxes, as SQL."""

import json
import sqlite3
import uuid
from contextlib import closing
from pathlib import Path
from typing import Any

from databases import Database, Mariadb, Postgres, Sqlite
from machine import Machine, stop, wait_for
from release import RECORDED_AT, Release

LISTINGS = ("outbox status", "outbox parked", "inbox parked")
# The id, the key and the payload. The second event is too large for the broker, and the third waits behind it.
EVENTS = [
    (str(uuid.UUID(int=number, version=4)), key, payload)
    for number, (key, payload) in enumerate(
        [("sent", b"0"), ("parked", b"1" * 20_000), ("parked", b"2"), ("pending", b"\x00\xff3"), ("pending", b"4")]
    )
]


def insert(database: Database, table: str, row: dict[str, Any]) -> str:
    def literal(value: object) -> str:
        if isinstance(value, bytes):
            return database.blob(value)
        return "NULL" if value is None else "'" + str(value).replace("'", "''") + "'"

    quote = "`" if database.kind == "mariadb" else '"'
    columns = ", ".join(quote + name + quote for name in row)
    return f"INSERT INTO {table} ({columns}) VALUES ({', '.join(map(literal, row.values()))});"


def record_branch_tables(machine: Machine, release: Release, sources: Path) -> None:
    """The program keeps branch tables only in SQLite. Those rows go into the release's schemas for the servers."""
    release.unpack("cluster", machine.folder)
    with closing(sqlite3.connect(machine.folder / "wallet.db")) as wallet:
        dumps = {"sqlite": "\n".join(wallet.iterdump())}
        wallet.row_factory = sqlite3.Row
        rows = [dict(row) for row in wallet.execute("SELECT * FROM verdict_branch")]
        stamp = wallet.execute("SELECT * FROM verdict_stamp").fetchone()
    servers: dict[str, Database] = {"postgres": Postgres(machine), "mysql": Mariadb(machine)}
    for folder, database in servers.items():
        (schema,) = sources.glob(f"client/**/src/**/{folder}/table/verdict_branch.sql")
        database.sql(schema.read_text())
        database.sql("".join(insert(database, "verdict_branch", row) for row in rows))
        cluster = database.blob(stamp["cluster"])
        database.sql(f"UPDATE verdict_stamp SET cluster = {cluster}, incarnation = {stamp['incarnation']}")
        dumps[database.kind] = database.dump()
    branches = [[row["xid"].hex(), row["number"], row["state"], row["payload"].decode(), row["reason"]] for row in rows]
    release.write("branches", {**dumps, "rows": branches, "stamp": [stamp["cluster"].hex(), stamp["incarnation"]]})


def start_broker(machine: Machine, max_payload: int) -> None:
    (machine.folder / "broker.url").write_text(machine.start_server("nats", f"max_payload: {max_payload}"))


def configure_relay(machine: Machine, database: Database, config: str) -> None:
    (machine.folder / "shop.dsn").write_text(database.url)
    (machine.folder / "relay.toml").write_text(config.replace("127.0.0.1:7401", machine.address("nothing")))


def list_events(machine: Machine, binary: Path) -> dict[str, Any]:
    return {command: json.loads(machine.run(binary, *command.split(), "-ojson")) for command in LISTINGS}


def record_outbox(machine: Machine, binary: Path, database: Database) -> dict[str, Any]:
    def add(events: list[tuple[str, str, bytes]]) -> None:
        for event, key, payload in events:
            row = {"id": event, "topic": "trip.booked", "key": key, "payload": payload, "headers": '{"seat": "A3"}'}
            database.sql(insert(database, "verdict_outbox", {**row, "at": at} if database.kind == "sqlite" else row))

    at = RECORDED_AT * 10**6
    place = 'path = "shop.db"' if database.kind == "sqlite" else 'dsn_file = "shop.dsn"'
    config = f'[database]\nkind = "{database.kind}"\n{place}\n[wait_for_end]\nnodes = ["127.0.0.1:7401"]\n'
    config += f'[broker]\nkind = "nats"\nurl_file = "broker.url"\nname = "{database.kind}"\ndrop_unroutable = false\n'
    configure_relay(machine, database, config)
    database.sql("SELECT 1")
    machine.run(binary, "outbox", "init")
    add(EVENTS[:3])
    relay = machine.start("relay", binary, "relay", "--name=relay")
    wait_for("two events are parked", lambda: len(database.sql("SELECT id FROM verdict_parked")) == 2)
    wait_for("the outbox is empty", lambda: not database.sql("SELECT id FROM verdict_outbox"))
    stop(relay)
    add(EVENTS[3:])
    # The program has no consumer, so the inbox gets its rows by SQL.
    applied = {"consumer": "wallet", "id": EVENTS[0][0], "written_at": at, "finished": 1}
    parked = {"consumer": "wallet", "id": EVENTS[1][0], "event_key": "parked", "place": 1, "apply_order": 1}
    parked |= {"topic": "trip.booked", "payload": b"1", "headers": "{}", "reason": "closed", "released": 0}
    database.sql(insert(database, "verdict_inbox", applied))
    database.sql(insert(database, "verdict_inbox_parked", {**parked, "parked_at": at}))
    return {"config": config, "sql": database.dump(), "listings": list_events(machine, binary)}


def record_outboxes(machine: Machine, release: Release, binary: Path) -> None:
    start_broker(machine, max_payload=10_000)
    databases: list[Database] = [Sqlite(machine), Postgres(machine), Mariadb(machine)]
    release.write("outboxes", {database.kind: record_outbox(machine, binary, database) for database in databases})
