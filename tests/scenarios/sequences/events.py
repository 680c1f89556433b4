"""Three nodes with default settings, two databases under load, and what can happen to them."""

import contextlib
import functools
import re
import subprocess
import tempfile
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

import points  # noqa: F401 - finds the programs of MySQL
from rig import BINARY, replicated, waits
from rig.cluster import FOUNDERS
from rig.configs import database_settings
from rig.operated import Operated
from rig.waits import LIMIT

from .load import WRITERS, Load

KINDS = {kind.product: kind for kind in (replicated.Postgres, replicated.MariaDb, replicated.Mysql)}
# Most conditions start a program.
wait_for = functools.partial(waits.wait_for, seconds=waits.LIMIT, pause=0.2)


def find_confirmations(advice):
    return set(re.findall("`verdict (resource confirm .*?)`", advice))


@dataclass
class Copy:
    content: object
    """A replica, a disk, a dump, or the folder of a point."""
    times: tuple
    """It has the state of some moment between these two."""


class Events(Operated):
    def begin(self, product):
        stack = self.enterContext(contextlib.ExitStack())
        self.bank, self.shop, self.former = KINDS[product](stack), replicated.Postgres(stack), None
        self.databases = {"bank": self.bank, "shop": self.shop}
        self.files, lines = Path(stack.enter_context(tempfile.TemporaryDirectory())), []
        for name, database in self.databases.items():
            lines += database_settings(name, database.url, self.files)
        self.found(*lines)
        self.wait_until_reached()
        self.load = Load(self.stack, list(self.addresses.values()), self.databases)

    def wait_until_reached(self):
        wait_for("the leader reaches both", lambda: all(each["reached"] for each in self.ask("resource", "list")))

    def doctor(self):
        return self.command("doctor").stdout.decode()

    def confirm(self):
        for command in find_confirmations(self.doctor()):
            done = self.command(*command.split())
            self.assertEqual(done.returncode, 0, done)

    def count_prepared(self):
        return sum(len(database.prepared()) for database in self.databases.values())

    def quiesce(self):
        self.load.pause()
        wait_for("nothing is prepared", lambda: not self.count_prepared())

    def take_copy(self, event):
        """Takes what the event will go back to, under load."""
        replica = self.start_replica() if event.kind in ("switchover", "failover") else None
        self.load.proceed()
        began, content = time.time(), replica
        match event.kind:
            case "failover":
                self.bank.catch_up(replica)
                self.bank.cut_off(replica)
            case "disk":
                content = self.bank.copy_disk()
            case "dump":
                content = self.bank.dump()
            case "point":
                content = self.dump_point()
            case "return":
                return self.former
        return Copy(content, (began, time.time()))

    def start_replica(self):
        self.load.resume()
        if self.bank.product == "postgres":
            return self.bank.start_replica()
        replica = self.bank.start_empty()
        self.quiesce()
        self.bank.seed_replica(replica)
        return replica

    def name_servers(self, servers):
        """Returns the flags with which `verdict point` logs in as the administrator."""
        for name, server in servers.items():
            (self.files / f"{name}.admin").write_text(self.databases[name].admin_url_of(server))
        return [f"--dsn-file={name}={self.files / name}.admin" for name in servers]

    def dump_point(self):
        folder = self.files / str(uuid.uuid4())
        flags = self.name_servers({name: database.primary for name, database in self.databases.items()})
        self.ask("point", "dump", *self.databases, *flags, f"--to={folder}", "--attempts=30")
        return folder

    def cause(self, event, copy):
        """Returns when the databases serve again. Slow preparations come before the change of the leader."""
        spares = {name: self.databases[name].start_empty() for name in event.databases if "other server" in event.way}
        self.load.proceed()
        if event.kind in ("dump", "point"):
            self.quiesce()
        if event.leader_delay is None:
            self.disturb_leader(event)
        match event.kind:
            case "switchover":
                self.bank.switch_over(copy.content).stop()
            case "restart":
                self.bank.restart(self.bank.primary, is_clean=event.way == "clean")
            case "failover":
                self.fail_over(event, copy)
            case "return":
                self.return_to(copy.content, event.way)
            case "disk" if event.way == "written past":
                self.bank.restore_disk(copy.content, writes_past=True)
            case "disk":
                self.bank.restore_disk(copy.content)
            case "dump":
                self.load_dump(event, copy.content, spares)
            case "point":
                self.restore_point(event, copy.content, spares)
        for name, spare in spares.items():
            self.databases[name].primary.stop()
            self.databases[name].lead_to(spare)
        self.load.resume()
        if event.leader_delay is not None:
            time.sleep(event.leader_delay)
            self.disturb_leader(event)
        self.start_missing_nodes()

    def disturb_leader(self, event):
        if event.leader == "moves":
            self.ask("cluster", "transfer-leader")
        elif event.leader == "dies":
            self.start_missing_nodes()
            self.nodes.kill(wait_for("a node leads", lambda: self.ask("cluster", "status", codes=(0, 1))["leader"]))

    def start_missing_nodes(self):
        for node in set(FOUNDERS) - set(self.nodes.processes):
            self.nodes.start(node)

    def fail_over(self, event, copy):
        former, began = self.bank.primary, time.time()
        if event.way == "the former stops":
            former.stop()
        with self.bank.down(former, is_clean=False) if event.way == "the former restarts" else contextlib.nullcontext():
            self.bank.promote(copy.content)
            self.bank.lead_to(copy.content)
        self.former = Copy(former, (began, time.time()))

    def return_to(self, former, way):
        if way == "listed first":
            hosts = f"127.0.0.1:{former.port},127.0.0.1:{self.bank.address.port}"
            (self.files / "bank").write_text(self.bank.url.replace(f"127.0.0.1:{self.bank.address.port}", hosts))
            # A new leader connects at once.
            self.start_missing_nodes()
            self.ask("cluster", "transfer-leader")
        elif way == "by mistake":
            # After a pause all clients connect again, so that none stays with the right server.
            self.load.pause()
            right, failures = self.bank.primary, len(self.load.failures)
            self.bank.lead_to(former)
            self.load.resume()
            wait_for("commits are refused", lambda: len(self.load.failures) >= failures + WRITERS)
            self.bank.lead_to(right)
        else:
            self.bank.primary.stop()
            self.bank.lead_to(former)
            self.accept_former()

    def accept_former(self):
        goal, confirmed = len(self.load.committed) + WRITERS + 1, set()

        def is_accepted():
            if "a server that has been replaced" in (advice := self.doctor()):
                # Until the next sweep, the advice can name the stopped server. The cluster then refuses the command.
                commands = find_confirmations(advice) - confirmed
                confirmed.update(it for it in commands if self.command(*it.split()).returncode == 0)
            return self.load.has_committed(goal)

        wait_for("the cluster accepts the former server", is_accepted)

    def remove_former(self):
        (self.files / "bank").write_text(self.bank.url)
        if self.former and self.former.content is not self.bank.primary:
            self.former.content.stop()
        self.former = None

    def load_dump(self, event, dump, spares):
        if event.drops:
            self.bank.recreate_database()
        if event.way == "long after a drop":
            # The leader gets the time to look at the empty database. Nothing shows when it has.
            time.sleep(2)
        self.bank.load(spares.get("bank", self.bank.primary), dump, replaces=event.way == "in place")

    def restore_point(self, event, folder, spares):
        if not spares:
            # The manual demands that no node runs during a restore in place.
            self.nodes.kill_all()
            for name in event.databases:
                self.databases[name].recreate_database()
        flags = self.name_servers(spares or {name: self.databases[name].primary for name in event.databases})
        command = [BINARY, "point", "restore", *event.databases, f"--from={folder}", *flags]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT)
        self.assertEqual(done.returncode, 0, done)
        if not spares:
            self.start_missing_nodes()
