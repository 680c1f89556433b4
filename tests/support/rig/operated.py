"""The base of tests that act as the operator: three nodes with default settings, their backups and restores."""

import contextlib
import time
import unittest
import urllib.request

import verdict

from . import BINARY
from .cluster import Nodes
from .ports import free_addresses
from .processes import start
from .waits import LIMIT, wait_for


class Operated(unittest.TestCase):
    def found(self, *settings, has_http=False):
        """The nodes 4 and 5 have addresses too, and can join or be restored."""
        self.stack, self.nodes = self.enterContext(contextlib.ExitStack()), Nodes(*settings, count=5, has_http=has_http)
        self.stack.callback(self.nodes.stop)
        self.folder, self.addresses, (self.metrics,) = self.nodes.folder, self.nodes.addresses, free_addresses(1)
        self.configure, self.command, self.ask = self.nodes.configure, self.nodes.command, self.nodes.ask
        self.nodes.start_founders()
        self.client = self.connect()
        self.ask("cluster", "limits")

    def connect(self):
        return self.stack.enter_context(verdict.Client(self.addresses.values(), deadline=LIMIT))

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

    def restore(self, backup, **options):
        self.ask("restore", backup, "--config", config := self.configure(5), **options)
        self.nodes.start(5, config)
