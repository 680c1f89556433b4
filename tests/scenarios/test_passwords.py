"""No command sends a password to another machine before it has verified that machine, unless the user chooses so.

The servers are this test's own, at an address beyond loopback in a network namespace that has no way out.

Usage: python test_passwords.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import os
import socket
import socketserver
import ssl
import struct
import subprocess
import sys
import tempfile
import threading
import unittest
from collections.abc import Callable
from pathlib import Path

from rig import BINARY
from rig.configs import write_config
from rig.ports import free_ports, is_listening
from rig.servers import Server
from rig.waits import wait_for

REMOTE = "192.0.2.1"
PASSWORD = "quince"
# A login packet of MySQL has only a hash of the password, which follows the user's name.
MYSQL_USER = f"user_of_{PASSWORD}"
SSL_REQUEST = struct.pack("!II", 8, 80877103)
MYSQL_CLIENT_SSL = 0x800
RELAY = """[database]
kind = "{kind}"
{source}
[broker]
kind = "{broker}"
url_file = "broker.url"
name = "shop"
"""
COMMANDS = (
    "outbox status --config relay.toml",
    "inbox parked --config relay.toml",
    "relay --config relay.toml",
    "resource check --all --config node.toml",
    "serve --config node.toml",
)


def run_in_own_network() -> int:
    """Runs this program again. PostgreSQL refuses to run as root."""
    network = f'ip link set lo up && ip address add {REMOTE}/32 dev lo && exec "$@"'
    command = ["unshare", "--map-root-user", "--net", "sh", "-c", network, "sh"]
    command += ["unshare", "--map-user=65534", "--map-group=65534", sys.executable, *sys.orig_argv[1:]]
    return subprocess.run(command, env=os.environ | {"IN_OWN_NETWORK": "1"}).returncode


def ask_as_postgres(peer: socket.socket, tls: ssl.SSLContext | None) -> bytes:
    if peer.recv(4096) == SSL_REQUEST:
        peer.sendall(b"S" if tls else b"N")
        peer = tls.wrap_socket(peer, server_side=True) if tls else peer
        peer.recv(4096)
    with peer:
        peer.sendall(b"R" + struct.pack("!II", 8, 3))
        return peer.recv(4096)


def ask_as_mysql(peer: socket.socket, tls: ssl.SSLContext | None) -> bytes:
    capabilities = 0xF7FF | (MYSQL_CLIENT_SSL if tls else 0)
    greeting = b"\x0a8.0.0\0" + struct.pack("<I8sxHBHHB10x", 1, b"s" * 8, capabilities, 45, 2, 0x000F, 21)
    greeting += b"s" * 12 + b"\0mysql_native_password\0"
    peer.sendall(struct.pack("<I", len(greeting)) + greeting)
    start = peer.recv(36)
    if tls and int.from_bytes(start[4:8], "little") & MYSQL_CLIENT_SSL:
        peer = tls.wrap_socket(peer, server_side=True)
    with peer:
        return peer.recv(4096)


def ask_as_nats(peer: socket.socket, _tls: ssl.SSLContext | None) -> bytes:
    peer.sendall(b'INFO {"auth_required":true}\r\n')
    return peer.recv(4096)


def ask_as_redis(peer: socket.socket, _tls: ssl.SSLContext | None) -> bytes:
    return peer.recv(4096)


def ask_as_rabbitmq(peer: socket.socket, _tls: ssl.SSLContext | None) -> bytes:
    peer.recv(8)
    start = struct.pack("!HHBBII5sI5s", 10, 10, 0, 9, 0, 5, b"PLAIN", 5, b"en_US")
    peer.sendall(struct.pack("!BHI", 1, 0, len(start)) + start + b"\xce")
    return peer.recv(4096)


Ask = Callable[[socket.socket, ssl.SSLContext | None], bytes]


class Listener:
    """Asks each client for its password, and keeps the answer of each connection."""

    def __init__(self, test: unittest.TestCase, ask: Ask, tls: ssl.SSLContext | None = None) -> None:
        self.answers: list[bytes] = []

        def handle(peer: socket.socket, *_: object) -> None:
            try:
                self.answers.append(ask(peer, tls))
            except OSError:
                self.answers.append(b"")

        server = test.enterContext(socketserver.ThreadingTCPServer((REMOTE, 0), handle))  # type: ignore[arg-type]
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        test.addCleanup(server.shutdown)
        self.address = f"{REMOTE}:{server.server_address[1]}"

    def has_password(self) -> bool:
        return any(PASSWORD.encode() in answer for answer in self.answers)


class Passwords(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="verdict-passwords-")))
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith("VERDICT_")}
        self.trusted, self.untrusted = self.create_certificate("trusted"), self.create_certificate("untrusted")

    def create_certificate(self, name: str) -> ssl.SSLContext:
        command = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256".split()
        command += ["-subj", f"/CN={name}", "-out", f"{name}.pem", "-keyout", f"{name}.key"]
        command += ["-addext", f"subjectAltName=IP:{REMOTE}", "-addext", "basicConstraints=CA:FALSE"]
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.folder / f"{name}.pem", self.folder / f"{name}.key")
        return context

    def start(self, stack: contextlib.ExitStack, command: str) -> subprocess.Popen[bytes]:
        with open(self.folder / "log", "w") as log:
            arguments = [str(BINARY), *command.split()]
            process = subprocess.Popen(arguments, cwd=self.folder, env=self.variables, stdout=log, stderr=log)
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    def log(self) -> str:
        return (self.folder / "log").read_text()

    def start_cluster(self, dsn: str) -> None:
        port = free_ports(9)[0]
        self.start(self.enterContext(contextlib.ExitStack()), f"dev --port {port} --resource bank={dsn}")
        wait_for("the cluster runs", lambda: "tx history" in self.log() and is_listening(f"127.0.0.1:{port}"), 60)
        (self.folder / "log").rename(self.folder / "cluster.log")
        self.point = f"point dump bank --node 127.0.0.1:{port} --dsn-file bank=bank.dsn --max-pause 5s"

    def sends_password(self, command: str, dsn: str, tls: ssl.SSLContext | None) -> bool:
        kind = dsn.partition(":")[0]
        listener = Listener(self, ask_as_postgres if kind == "postgres" else ask_as_mysql, tls)
        (self.folder / "bank.dsn").write_text(dsn.format(listener.address))
        (self.folder / "broker.url").write_text("nats://127.0.0.1:1")
        (self.folder / "relay.toml").write_text(RELAY.format(kind=kind, source='dsn_file = "bank.dsn"', broker="nats"))
        settings = f'resources.bank = "{kind}"', 'databases.bank.dsn_file = "bank.dsn"'
        write_config(self.folder / "node.toml", 1, {1: f"127.0.0.1:{self.node_port}"}, *settings)
        with contextlib.ExitStack() as stack:
            process = self.start(stack, command)
            # A node goes on. Its second connection would be a fallback to plain text.
            wait_for(command, lambda: process.poll() is not None or len(listener.answers) > 1, 60)
            wait_for(f"{command} connects: {self.log()}", lambda: listener.answers)
        return listener.has_password()

    def check_database(self, url: str, defaults: list[str], ca: str, unverified: str, plain: str) -> None:
        self.node_port = free_ports(1)[0]
        self.start_cluster(url.format("127.0.0.1:1"))
        for command in (*COMMANDS, f"{self.point} --to dump"):
            for query in defaults:
                for tls in (self.untrusted, None):
                    with self.subTest(command=command, query=query, has_tls=tls is not None):
                        self.assertFalse(self.sends_password(command, f"{url}?{query}", tls))
            for query, tls in ((ca, self.trusted), (unverified, self.untrusted), (plain, None)):
                with self.subTest(command=command, query=query):
                    self.assertTrue(self.sends_password(command, f"{url}?{query}", tls), self.log())
        self.sends_password(COMMANDS[0], url, None)
        self.assertIn(plain, self.log())

    def test_postgres(self) -> None:
        ca = "sslrootcert=trusted.pem"
        defaults = ["", ca, "ssl=true", "sslmode=require&require_auth=scram-sha-256"]
        self.check_database(f"postgres://app:{PASSWORD}@{{}}/bank", defaults, ca, "sslmode=require", "sslmode=disable")

    def test_mysql(self) -> None:
        url, ca = f"mysql://{MYSQL_USER}:{PASSWORD}@{{}}/bank", "ssl-ca=trusted.pem"
        self.check_database(url, ["", ca, "ssl=true"], ca, "ssl-mode=REQUIRED", "ssl-mode=DISABLED")

    def test_pg_dump_verifies_a_real_server_as_the_command_does(self) -> None:
        files = [f"ssl_cert_file={self.folder}/trusted.pem", f"ssl_key_file={self.folder}/trusted.key"]
        (self.folder / "hba.conf").write_text("hostssl all all all trust\n")
        settings = ["ssl=on", *files, f"hba_file={self.folder}/hba.conf", f"listen_addresses=127.0.0.1,{REMOTE}"]
        server = self.enterContext(Server("postgres", *settings))
        self.start_cluster(server.url)
        dsn = server.url.replace("127.0.0.1", REMOTE)
        self.variables["SSL_CERT_FILE"] = str(self.folder / "trusted.pem")
        for target, query in (("by-system", ""), ("by-file", "?sslrootcert=trusted.pem")):
            (self.folder / "bank.dsn").write_text(dsn + query)
            with contextlib.ExitStack() as stack:
                process = self.start(stack, f"{self.point} --to {target}")
                self.assertEqual(process.wait(120), 0, self.log())

    def check_broker(self, broker: str, url: str, ask: Ask, remedy: str) -> None:
        listener = Listener(self, ask)
        (self.folder / "broker.url").write_text(f"{url}@{listener.address}")
        config = RELAY.format(kind="sqlite", source='path = "shop.db"', broker=broker)
        (self.folder / "shop.db").touch()
        (self.folder / "relay.toml").write_text(config)
        with contextlib.ExitStack() as stack:
            self.assertEqual(self.start(stack, "outbox init").wait(60), 0, self.log())
            relay = self.start(stack, "relay")
            wait_for("the relay ends or connects", lambda: relay.poll() is not None or bool(listener.answers), 60)
            self.assertEqual(listener.answers, [])
            self.assertIn(f"use {remedy}, or set insecure = true", self.log())
            (self.folder / "relay.toml").write_text(f"insecure = true\n{config}")
            self.start(stack, "relay")
            wait_for("the password arrives", listener.has_password, 60)

    def test_brokers(self) -> None:
        for broker, url, ask, remedy in (
            ("nats", f"nats://app:{PASSWORD}", ask_as_nats, "tls://"),
            ("nats", f"nats://{PASSWORD}", ask_as_nats, "tls://"),
            ("redis", f"redis://:{PASSWORD}", ask_as_redis, "rediss://"),
            ("redis", f"redis://{PASSWORD}", ask_as_redis, "rediss://"),
            ("rabbitmq", f"amqp://app:{PASSWORD}", ask_as_rabbitmq, "amqps://"),
        ):
            with self.subTest(url=url):
                self.check_broker(broker, url, ask, remedy)


if __name__ == "__main__":
    if not os.environ.get("IN_OWN_NETWORK"):
        sys.exit(run_in_own_network())
    unittest.main()
