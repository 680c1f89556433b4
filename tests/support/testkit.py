"""What the Python tests of all folders share. Each test is run as: python FILE PATH_OF_THE_VERDICT_BINARY [TEST ...]

Its import needs only the standard library, because some tests run without the SDK.
"""

import contextlib
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parents[2]
_has_binary = len(sys.argv) > 1 and Path(sys.argv[1]).exists()
BINARY = Path(sys.argv.pop(1)).resolve() if _has_binary else ROOT / "target/debug/verdict"
# Below the ports that systems use for outgoing connections, and above 10080, which browsers and `fetch` refuse.
BLOCKS = range(10_096, 32_000, 16)


def free_ports(count: int) -> list[int]:
    """Free ports in a row, for tests that run side by side.

    A port is unbound until its server starts, and while it restarts. So a process reserves a block of TCP ports: it
    binds the UDP port with the block's first number until it exits. Tests in other languages reserve the same blocks.
    """
    if count > BLOCKS.step:
        raise ValueError(f"a block has {BLOCKS.step} ports, not {count}")
    for first in random.SystemRandom().sample(BLOCKS, len(BLOCKS)):
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as reservation:
            reservation.bind(("127.0.0.1", first))
            for port in range(first, first + count):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            reservation.detach()
            return list(range(first, first + count))
    raise RuntimeError("no free ports")


def wait_for[Value](
    what: str, condition: Callable[[], Value | None], seconds: float = 20, pause: float = 0.05
) -> Value:
    by = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < by, f"not within {seconds} s: {what}"
        time.sleep(pause)
    return value


def is_listening(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def query(url: str, sql: str) -> tuple[Any, ...] | None:
    """Runs SQL on a new connection to PostgreSQL. Returns the first row, if there is one."""
    import psycopg

    with psycopg.connect(url, autocommit=True) as database:
        cursor = database.execute(sql)
        return cursor.fetchone() if cursor.description else None


def execute(url: str, sql: str) -> None:
    query(url, sql)


class Server:
    """A database or a broker that accepts connections. `verdict-test-server --help` explains the arguments."""

    def __init__(self, *arguments: str) -> None:
        program = BINARY.with_name("verdict-test-server")
        if not program.is_file():
            raise FileNotFoundError(f"{program} is missing: run `cargo build -p verdict-testkit`")
        self._process = subprocess.Popen([program, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._process.stdout
        self.url = self._process.stdout.readline().decode().strip()
        if not self.url:
            self.stop()
            raise RuntimeError(f"{program.name} {' '.join(arguments)} has failed, and has printed why")
        self.port = urlsplit(self.url).port

    def crash(self) -> None:
        """Kills a database, and waits until it runs again with the same files."""
        assert self._process.stdout
        self._process.send_signal(signal.SIGUSR1)
        assert self._process.stdout.readline(), "it has not started again"

    def stop(self) -> None:
        # A forked child may keep the pipe open.
        with self._process:
            self._process.terminate()

    def __enter__(self) -> Server:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
