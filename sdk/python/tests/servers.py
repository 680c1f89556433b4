"""The servers of the tests: nodes from `verdict.testing`, and PostgreSQL from the test kit."""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

from verdict import _nodes, testing

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests/support"))
from testkit import BINARY, ROOT, Server, execute, free_ports, is_listening, query, wait_for  # noqa: E402, F401

for name in ("VERDICT_NODES", "VERDICT_TOKEN"):
    os.environ.pop(name, None)


def stop(process):
    process.send_signal(signal.SIGINT)
    process.wait(timeout=30)


def print_logs(nodes):
    for log in sorted(nodes.folder.glob("*.log")):
        print(f"--- {log.name}\n{log.read_text()[-3000:]}", file=sys.stderr)


class Nodes(_nodes.Nodes):
    """For tests that write the configuration files themselves."""

    def __init__(self):
        super().__init__(BINARY)

    def stop(self):
        print_logs(self)
        super().stop()


class Cluster(testing.Cluster):
    """On reserved ports. `demo` adds the demo's participants `seats` and `wallet`."""

    def __init__(self, resources=None, *, demo=False, config="", ports=None):
        self._ports, self._participants = ports, []
        listen = {kind: f"127.0.0.1:{free_ports(1)[0]}" for kind in ("seats", "wallet") if demo}
        resources = {kind: f"http://{address}" for kind, address in listen.items()} | (resources or {})
        super().__init__(resources, binary=BINARY, config=config)
        self.processes = self._nodes.processes
        for kind, address in listen.items():
            command = [BINARY, "participant", "run", "--exit-with-parent", f"--kind={kind}", f"--listen={address}"]
            command += [f"--database={self._nodes.folder / kind}.db", f"--node={','.join(self.addresses)}"]
            with open(self._nodes.folder / f"{kind}.log", "w") as log:
                self._participants.append(subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log))
        wait_for("the participants listen", lambda: all(map(is_listening, listen.values())), 60)

    def _choose_ports(self):
        return self._ports or free_ports(3)

    def stop(self):
        for participant in self._participants:
            with participant:
                participant.kill()
        print_logs(self._nodes)
        super().stop()


def start_with_tls(test, folder, more_config=""):
    """Starts a cluster that `verdict init` has configured in `folder`. Returns the addresses."""
    addresses, nodes = [f"127.0.0.1:{port}" for port in free_ports(3)], Nodes()
    test.addCleanup(nodes.stop)
    subprocess.check_output([BINARY, "init", "--cluster", "shop", "--nodes", ",".join(addresses), "--out", folder])
    subprocess.check_output([BINARY, "certs", "create", "client", "checkout", "--folder", folder])
    for node in (1, 2, 3):
        config = Path(folder, f"node-{node}/node.toml")
        config.write_text(config.read_text() + more_config)
        nodes.start(node, config)
    return addresses


def start_pgbouncer(stack, url, *settings):
    """Each transaction gets a session without any state. Returns its URL."""
    (port,), server = free_ports(1), urlsplit(url)
    config = Path(stack.enter_context(tempfile.TemporaryDirectory()), "pgbouncer.ini")
    lines = ["[databases]", f"* = host=127.0.0.1 port={server.port} user={server.username}", "[pgbouncer]"]
    lines += ["listen_addr = 127.0.0.1", f"listen_port = {port}", "unix_socket_dir =", "auth_type = any"]
    lines += ["pool_mode = transaction", "server_reset_query_always = 1", *settings]
    config.write_text("\n".join([*lines, "ignore_startup_parameters = extra_float_digits\n"]))
    command = ["/usr/sbin/pgbouncer", "-q", *["-u", "nobody"] * (os.geteuid() == 0), config]
    stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
    wait_for("PgBouncer listens", lambda: is_listening(f"127.0.0.1:{port}"))
    return url.replace(f":{server.port}/", f":{port}/")


class Bank(Server):
    """A PostgreSQL server with the databases `bank` and `shop`, each with a table account (id, balance)."""

    def __init__(self):
        self._files = tempfile.TemporaryDirectory(prefix="verdict-python-")
        self.folder = Path(self._files.name)
        log = f"--log={self.folder}/postgres.log"
        super().__init__("postgres", "lock_timeout=10s", "--database=bank", "--database=shop", log)
        self.server, self.bank, self.shop = [
            self.url.removesuffix("bank") + name for name in ("postgres", "bank", "shop")
        ]
        for url in (self.bank, self.shop):
            execute(url, "CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0))")
            execute(url, "INSERT INTO account SELECT id, 100 FROM generate_series(1, 40) id")

    def balances(self, account=1):
        return [query(url, f"SELECT balance FROM account WHERE id = {account}")[0] for url in (self.bank, self.shop)]

    def count_prepared(self):
        return query(self.server, "SELECT count(*) FROM pg_prepared_xacts")[0]

    def stop(self):
        super().stop()
        self._files.cleanup()
