"""Java and Python share an outbox and an inbox, with a real relay between them.

Usage: python test_events.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import json
import subprocess
import uuid
import zlib

import verdict
from fixtures import Driver
from rig import BINARY
from rig.databases import MariaDb, Postgres
from rig.ports import free_ports
from rig.processes import start
from rig.servers import Server
from test_scenarios import DRIVERS, expect, wait_until
from verdict.types import new_xid

LANES = 3
EVENT = {
    "topic": "booked",
    "key": "trip '7' 🚌?",
    "payload": '\0"\\\xff',
    "headers": {"by": '<"é\\🚌>'},
    "xid": str(new_xid()),
}


class Python:
    """Answers as a driver does."""

    def __init__(self, server):
        self._server = server

    def ask(self, do, database, payload, rollback=False, **fields):
        with contextlib.closing(self._server.connect()) as db:
            db.cursor().execute("BEGIN")
            reply = getattr(self, do)(db, payload.encode("latin-1"), **fields)
            db.cursor().execute("ROLLBACK" if rollback else "COMMIT")
        return reply

    def publish(self, db, payload, xid, **fields):
        return {"id": str(verdict.Outbox().add(db, payload=payload, xid=uuid.UUID(xid), **fields))}

    def consume(self, db, payload, consumer, order, headers):
        handled = []

        def handle(_, event):
            texts = {"id": str(event.id), "xid": str(event.xid), "payload": event.payload.decode("latin-1")}
            handled.append(texts | {name: getattr(event, name) for name in ("topic", "key", "headers", "version")})

        applied = verdict.Inbox(consumer).apply(db, verdict.Event.read(headers, payload), verdict.Order[order], handle)
        return {"applied": applied.name, "handled": handled}


def read_messages(broker, name):
    stream = f"{name}:{zlib.crc32(EVENT['key'].encode()) % LANES}:{EVENT['topic']}"
    output = subprocess.check_output(["redis-cli", "-u", broker.url, "--json", "XRANGE", stream, "-", "+"])
    messages = []
    for _, fields in json.loads(output.decode("latin-1")):
        values = dict(zip(fields[::2], fields[1::2], strict=True))
        payload = values.pop("payload")
        headers = {header: value.encode("latin-1").decode() for header, value in values.items()}
        messages.append({"payload": payload, "headers": headers})
    return messages


def check(stack, server, broker, java):
    stack.callback(server.stop)
    server.command("outbox", "init", f"--lanes={LANES}")
    (server.folder / "broker.url").write_text(broker.url)
    with open(server.folder / "relay.toml", "a") as config:
        config.write(f'[broker]\nkind = "redis"\nurl_file = "broker.url"\nname = "{server.kind}"\n')
    relay = start(stack, [BINARY, "relay"], cwd=server.folder)

    sdks, sent = [java, Python(server)], []
    for version, sdk in enumerate(sdks, 1):
        event = EVENT | {"version": version}
        sdk.ask(do="publish", database=server.url, rollback=True, **event)
        sent.append(event | {"id": sdk.ask(do="publish", database=server.url, **event)["id"]})
    wait_until(lambda: {"published": len(read_messages(broker, server.kind))}, {"published": 2})
    # A restored producer would use the version again.
    sdks[0].ask(do="publish", database=server.url, **EVENT, version=2)
    wait_until(lambda: {"published": len(read_messages(broker, server.kind))}, {"published": 3})
    first, second, reused = read_messages(broker, server.kind)

    for number, (one, other) in enumerate([sdks, reversed(sdks)]):
        for sdk, order, message, applied, handled in [
            (one, "ANY", first, "NOW", sent[:1]),
            (other, "ANY", first, "BEFORE", []),
            (one, "VERSION", second, "PARKED", []),
            (other, "VERSION", second, "BEFORE", []),
            (other, "VERSION", first, "NOW", sent),
            (one, "VERSION", second, "BEFORE", []),
            (one, "VERSION", reused, "PARKED", []),
            (other, "VERSION", reused, "BEFORE", []),
            (one, "VERSION", second, "BEFORE", []),
        ]:
            reply = sdk.ask(do="consume", database=server.url, consumer=f"{order} {number}", order=order, **message)
            expect(reply, {"applied": applied, "handled": handled})
    relay.terminate()
    relay.wait()
    check_restore(stack, server, broker)
    print(f"ok     {server.kind}")


def check_restore(stack, server, broker):
    """A dump is loaded under a running relay. It sends the dump's events again, and then the new ones."""

    def publish(payload):
        Python(server).ask(do="publish", database=server.url, **EVENT | {"payload": payload})

    def wait_for_payloads(*expected):
        def read():
            return {"payloads": tuple(it["payload"] for it in read_messages(broker, server.kind)[earlier:])}

        wait_until(read, {"payloads": expected})

    if server.kind == "postgres":
        dump, load = ["pg_dump", "--format=custom", server.url], ["pg_restore", "--clean", f"--dbname={server.url}"]
    else:
        login = ["--no-defaults", "--host=127.0.0.1", f"--port={server.login['port']}", "--user=root", "shop"]
        dump, load = ["mariadb-dump", *login], ["mariadb", *login]
    earlier = len(read_messages(broker, server.kind))
    publish("dumped")
    content = subprocess.check_output(dump)
    log = server.folder / "relay.log"
    start(stack, [BINARY, "relay"], cwd=server.folder, stderr=stack.enter_context(log.open("w")))
    publish("undone")
    wait_for_payloads("dumped", "undone")
    subprocess.run(load, input=content, check=True)
    publish("new")
    wait_for_payloads("dumped", "undone", "dumped", "new")
    if server.kind == "postgres":
        # A parallel restore has loaded the relay's rows, and may still be loading the parked events.
        subprocess.run([*load, "--section=pre-data", "--section=data"], input=content, check=True)
        wait_until(lambda: {"waits": "has no primary key yet" in log.read_text()}, {"waits": True})
        wait_for_payloads("dumped", "undone", "dumped", "new")
        subprocess.run([*load, "--if-exists", "--section=post-data"], input=content, check=True)
        wait_for_payloads("dumped", "undone", "dumped", "new", "dumped")


def main():
    with contextlib.ExitStack() as stack:
        # Events need no cluster.
        java = Driver(stack, DRIVERS["java"], [f"127.0.0.1:{free_ports(1)[0]}"])
        stack.callback((broker := Server("redis")).stop)
        for kind in (Postgres, MariaDb):
            check(stack, kind(), broker, java)


if __name__ == "__main__":
    main()
