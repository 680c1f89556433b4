"""Three nodes with default timeouts, PostgreSQL and MariaDB."""

import contextlib
import http.client
import itertools
import os
import shlex
import subprocess
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

import grpc
from fixtures import Book
from rig import BINARY
from rig.configs import database_settings, stream_settings, write_config
from rig.databases import MariaDb, Postgres
from rig.proxy import Proxy
from rig.queries import sql
from rig.waits import LIMIT, wait_for
from verdict._nodes import spawn_node
from verdict._rpc import _api

from .network import HUB, add_host

PORT, HTTP_PORT = 7401, 7407
# If the next leader misses the same resource within this many seconds, the cluster takes a handover for useless.
HANDOVER_TRIAL = 10


class Node:
    def __init__(self, stack, folder, number):
        self.number, self.host, self._stack = number, add_host(stack), stack
        self.address = f"{self.host.address}:{PORT}"
        self.log, self._config, self._program, self._data, self._flag = [
            folder / f"{number}.{ending}" for ending in ("log", "toml", "sh", "data", "hangs")
        ]

    def configure(self, members, settings, library):
        listener = f'http = "{self.host.address}:{HTTP_PORT}"'
        write_config(self._config, self.number, members, listener, *settings, data=self._data)
        disk = [f"LD_PRELOAD={library}", f"HANGING_FOLDER={self._data}", f"HANGING_FLAG={self._flag}"]
        self._program.write_text(f'#!/bin/sh\nexec {shlex.join([*self.host.prefix, "env", *disk, str(BINARY)])} "$@"\n')
        self._program.chmod(0o700)

    def start(self):
        self.process = spawn_node(self._program, self._config, self.log, {"PATH": os.environ["PATH"]})
        self._stack.enter_context(self.process)
        self._stack.callback(self.process.kill)

    @contextlib.contextmanager
    def killed(self):
        self.process.kill()
        try:
            yield
        finally:
            self.process.wait()
            self.start()

    @contextlib.contextmanager
    def hanging_disk(self):
        self._flag.touch()
        try:
            yield
        finally:
            self._flag.unlink()

    def known_leader(self):
        """Its number, or 0 if this node does not serve."""
        path, request, reply = _api.method("Operator", "ClusterStatus")
        channel = grpc.insecure_channel(self.address, [("grpc.use_local_subchannel_pool", 1)])
        with channel, contextlib.suppress(grpc.RpcError):
            status = channel.unary_unary(path, request.SerializeToString, reply.FromString)(request(), timeout=1)
            return 0 if status.not_serving else status.leader
        return 0

    def get(self, path):
        return self.request("GET", path)

    def request(self, method, path, body=None):
        """The status and the text of the reply."""
        with contextlib.closing(http.client.HTTPConnection(self.host.address, HTTP_PORT, timeout=LIMIT)) as connection:
            connection.request(method, path, body, {"content-type": "application/json"} if body else {})
            reply = connection.getresponse()
            return reply.status, reply.read().decode()


class Site:
    def __init__(self, stack, sdks):
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="verdict-failures-"))).resolve()
        library, source = folder / "hanging_disk.so", Path(__file__).with_name("hanging_disk.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        self.databases, self.books, self.accounts = {}, {}, itertools.count(1)
        self._calm_at = 0
        self.inspectors = {}
        """By xid. Each gets the statements of all applications before the database does, and may delay them."""
        self.nodes = [Node(stack, folder, number) for number in (1, 2, 3)]
        self.addresses = [node.address for node in self.nodes]
        services = [*sdks, "other"]
        settings = ["insecure = true", "form_when_empty = true", "open_metrics = true"]
        settings += stream_settings(*(f"{name}-{kind}" for name in services for kind in ("json", "bytes")))
        for name, kind in (("bank", Postgres), ("shop", MariaDb)):
            self.databases[name] = kind()
            book = self.books[name] = Book(stack, self.databases[name], 1, HUB.address)
            book.proxy.inspect = self._inspect
            # The databases listen on loopback only, and the nodes must not meet the faults of the applications' proxy.
            url = urlsplit(book.url)
            address = f"{HUB.address}:{Proxy(url.port, HUB.address).port}"
            without_tls = "?sslmode=disable" if book.is_postgres else "?ssl-mode=DISABLED"
            dsn = book.url.replace(f"127.0.0.1:{url.port}", address) + without_tls
            settings += database_settings(name, dsn, folder)
        for name in services:
            sql(self.books["bank"].url, f"CREATE DATABASE {name}")
        for node in self.nodes:
            node.configure(dict(enumerate(self.addresses, 1)), settings, library)
            node.start()

    def _inspect(self, request):
        for inspector in list(self.inspectors.values()):
            inspector(request)
        return True

    def leader(self):
        """Waits until all nodes serve and agree on it."""

        def agreed():
            assert all(node.process.poll() is None for node in self.nodes), "a node has ended"
            named = {node.known_leader() for node in self.nodes}
            return len(named) == 1 and named.pop()

        return self.nodes[wait_for("all nodes serve", agreed, LIMIT) - 1]

    @contextlib.contextmanager
    def separate_failure(self):
        """Keeps a failure that causes a handover apart from the one before it."""
        time.sleep(max(0, self._calm_at - time.monotonic()))
        yield
        self._calm_at = time.monotonic() + HANDOVER_TRIAL

    def others(self, node):
        return [other for other in self.nodes if other is not node]

    def is_replaced(self, leader):
        return any(other.known_leader() == other.number for other in self.others(leader))

    def command(self, *arguments, nodes=None):
        command = [BINARY, *arguments, f"--node={','.join(node.address for node in nodes or self.nodes)}"]
        return subprocess.run(command, env={}, capture_output=True, text=True)

    def logs(self):
        return "\n".join(f"--- node {node.number}\n{node.log.read_text()[-2500:]}" for node in self.nodes)
