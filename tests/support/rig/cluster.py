"""Real nodes, from the launcher of the Python SDK."""

import contextlib
import json
import subprocess
import urllib.request
from pathlib import Path

from verdict import _nodes, testing

from . import BINARY
from .configs import write_config
from .ports import free_addresses, free_ports, is_listening
from .processes import print_logs, start
from .waits import LIMIT, wait_for

FOUNDERS = (1, 2, 3)


class Cluster(testing.Cluster):
    """The SDK's public cluster, on reserved ports. `demo` adds the demo's participants `seats` and `wallet`."""

    def __init__(self, resources=None, *, demo=False, config="", ports=None):
        self._ports, self._participants = ports, contextlib.ExitStack()
        listen = {kind: free_addresses(1)[0] for kind in ("seats", "wallet") if demo}
        resources = {kind: f"http://{address}" for kind, address in listen.items()} | (resources or {})
        super().__init__(resources, binary=BINARY, config=config)
        self.processes = self._nodes.processes
        for kind, address in listen.items():
            command = [BINARY, "participant", "run", "--exit-with-parent", f"--kind={kind}", f"--listen={address}"]
            command += [f"--database={self._nodes.folder / kind}.db", f"--node={','.join(self.addresses)}"]
            with open(self._nodes.folder / f"{kind}.log", "w") as log:
                start(self._participants, command, stderr=log)
        wait_for("the participants listen", lambda: all(map(is_listening, listen.values())), 60)

    def _choose_ports(self):
        return self._ports or free_ports(3)

    def stop(self):
        self._participants.close()
        print_logs(self._nodes.folder)
        super().stop()


class Nodes(_nodes.Nodes):
    """For tests that change members or settings, or run the operator's commands. No node runs at first.

    The nodes 1 to `count` have addresses. In `folder`, node N has the file N.toml and the data folder N.
    """

    def __init__(self, *settings, count=3, founders=FOUNDERS, has_http=False):
        super().__init__(BINARY)
        self.settings, self.founders = settings, founders
        self.addresses = dict(enumerate(free_addresses(count), 1))
        self.http = dict(enumerate(free_addresses(count), 1)) if has_http else {}

    def configure(self, node, *more, joins=True, **options):
        """Returns the file. A node that joins knows only its own number, and asks the founders for the others."""
        lines = [*self.settings, *more, *([f'http = "{self.http[node]}"'] if self.http else [])]
        lines += [f"join = {[self.addresses[each] for each in self.founders]}"] if joins else []
        members = {each: self.addresses[each] for each in ([node] if joins else self.founders)}
        return write_config(self.folder / f"{node}.toml", node, members, *lines, **options)

    def start(self, node, config=None):
        """Kills the node first if it runs. Does not wait for it."""
        super().start(node, config or self.folder / f"{node}.toml")

    def start_founders(self):
        for node in self.founders:
            self.start(node, self.configure(node, joins=False))

    def kill_all(self):
        for node in list(self.processes):
            self.kill(node)

    def command(self, *arguments, nodes=(), seconds=LIMIT, timeout=900, **options):
        """Runs `verdict` at these nodes, or at those that run. With `seconds=None`, it has its default --timeout."""
        nodes = ",".join(self.addresses[node] for node in nodes or self.processes or self.founders)
        command = [BINARY, *map(str, arguments), f"--node={nodes}", *([f"--timeout={seconds}s"] if seconds else [])]
        return subprocess.run(command, capture_output=True, timeout=timeout, cwd=self.folder, **options)

    def ask(self, *arguments, codes=(0,), **options):
        """The JSON of a command that has ended with one of these exit codes, and without an error."""
        done = self.command(*arguments, "-o", "json", **options)
        assert done.returncode in codes and done.stdout and b'"exit_code"' not in done.stdout, done
        return json.loads(done.stdout)

    def read_metrics(self, node):
        with urllib.request.urlopen(f"http://{self.http[node]}/metrics", timeout=LIMIT) as reply:
            return reply.read().decode()

    def stop(self):
        print_logs(self.folder)
        super().stop()


def start_with_tls(test, folder, more_config=""):
    """Starts a cluster that `verdict init` has configured in `folder`. Returns the addresses."""
    test.addCleanup((nodes := Nodes()).stop)
    addresses = list(nodes.addresses.values())
    subprocess.check_output([BINARY, "init", "--cluster", "shop", "--nodes", ",".join(addresses), "--out", folder])
    subprocess.check_output([BINARY, "certs", "create", "client", "checkout", "--folder", folder])
    for node in FOUNDERS:
        config = Path(folder, f"node-{node}/node.toml")
        config.write_text(config.read_text() + more_config)
        nodes.start(node, config)
    return addresses
