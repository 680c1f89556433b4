"""Three nodes with default settings, and their operator's commands."""

import contextlib
import json
import subprocess
import time
import unittest
import urllib.request

import verdict
from fixtures import LIMIT, start
from servers import BINARY, Nodes, free_ports, wait_for

FOUNDERS = (1, 2, 3)


class Operated(unittest.TestCase):
    def found(self, *resources):
        self.stack, self.nodes, self.resources = self.enterContext(contextlib.ExitStack()), Nodes(), resources
        self.stack.callback(self.nodes.stop)
        self.metrics, *addresses = (f"127.0.0.1:{port}" for port in free_ports(6))
        self.folder, self.addresses = self.nodes.folder, dict(enumerate(addresses, 1))
        for node in FOUNDERS:
            self.nodes.start(node, self.configure(node, joins=False))
        self.client = self.connect()
        self.ask("cluster", "limits")

    def connect(self):
        return self.stack.enter_context(verdict.Client(self.addresses.values(), deadline=LIMIT))

    def configure(self, node, joins=True):
        lines = ['cluster = "test"', f"node = {node}", f'data = "{node}"', *self.resources]
        lines += [f'nodes.{each} = "{self.addresses[each]}"' for each in ([node] if joins else FOUNDERS)]
        lines += [f"join = {[self.addresses[each] for each in FOUNDERS]}"] if joins else []
        (config := self.folder / f"{node}.toml").write_text("\n".join(lines))
        return config

    def command(self, *arguments, nodes=(), **options):
        nodes = ",".join(self.addresses[node] for node in nodes or self.nodes.processes or FOUNDERS)
        command = [BINARY, *map(str, arguments), f"--node={nodes}", f"--timeout={LIMIT}s"]
        return subprocess.run(command, capture_output=True, timeout=900, cwd=self.folder, **options)

    def ask(self, *arguments, codes=(0,), **options):
        done = self.command(*arguments, "-o", "json", **options)
        self.assertTrue(done.returncode in codes and done.stdout and b'"exit_code"' not in done.stdout, done)
        return json.loads(done.stdout)

    def assert_refused(self, why, *arguments):
        done = self.command(*arguments)
        self.assertTrue(done.returncode and why.encode() in done.stderr, done)

    def follow(self):
        nodes = ",".join(self.addresses[node] for node in self.nodes.processes)
        command = [BINARY, "backup", "--follow", "kept", f"--metrics={self.metrics}", f"--node={nodes}"]
        return start(self.stack, command, cwd=self.folder)

    def kept_until(self):
        """The following backup claims to have all that was acknowledged before this time."""
        now = time.monotonic()
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{self.metrics}/metrics") as reply:
            return now - float(reply.read().split()[-1]) - 0.001
        return 0

    def catch_up(self):
        wait_for("the backup has started", self.kept_until, LIMIT)
        now = time.monotonic()
        wait_for("the backup has caught up", lambda: self.kept_until() > now, LIMIT)
        return now

    def lose_all(self):
        for node in list(self.nodes.processes):
            self.nodes.kill(node)

    def restore(self, backup, **options):
        self.ask("restore", backup, "--config", config := self.configure(5), **options)
        self.nodes.start(5, config)
