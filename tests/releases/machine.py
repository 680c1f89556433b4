"""The processes of one test, with a folder, a loopback address and a clock of their own."""

import functools
import os
import secrets
import socket
import subprocess
import tempfile
import time
import uuid
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import rig
from rig import processes, waits
from rig.ports import is_listening
from rig.servers import Server

HERE = Path(__file__).resolve().parent
ROOT: Path = rig.ROOT
PATIENCE_SECONDS = waits.LIMIT
wait_for = functools.partial(waits.wait_for, seconds=PATIENCE_SECONDS)
stop = functools.partial(processes.stop, seconds=PATIENCE_SECONDS)


class Machine(ExitStack):
    """At its end it kills its processes, and after an error it prints their logs."""

    def __init__(self, now: float | None = None) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="verdict-releases-")))
        # No other test takes the port of a stopped node, and the addresses inside of a fixture lead nowhere.
        self.host = "127." + ".".join(str(1 + secrets.randbelow(254)) for _ in range(3))
        self.offset_seconds = 0 if now is None else int(now - time.time())
        self._addresses: dict[str, str] = {}
        self.push(self._print_logs)

    def address(self, name: str) -> str:
        """A free address, which stays the same for this name."""
        while name not in self._addresses:
            with socket.socket() as probe:
                probe.bind((self.host, 0))
                address = f"{self.host}:{probe.getsockname()[1]}"
            if address not in self._addresses.values():
                self._addresses[name] = address
        return self._addresses[name]

    def new_xid(self) -> bytes:
        now_ms = int((time.time() + self.offset_seconds) * 1000)
        return uuid.UUID(int=now_ms << 80 | 7 << 76 | 2 << 62 | secrets.randbits(62)).bytes

    def new_postdated_xid(self, exponent: int) -> bytes:
        """For a saga with a time limit of at most 2^exponent hours."""
        later_ms = int.from_bytes(self.new_xid()[:6], "big") + (3_600_000 << exponent)
        return later_ms.to_bytes(6, "big") + bytes([0x7F, 0xE0 + exponent, 0xAD, 0xA7, 0xED]) + secrets.token_bytes(5)

    def clock(self) -> dict[str, str]:
        """The variables that give a process this machine's wall clock."""
        if not self.offset_seconds:
            return {}
        return processes.fake_clock("libfaketime.so.1", FAKETIME=f"{self.offset_seconds:+d}")

    def start(
        self, name: str, *command: object, env: Mapping[str, str] | None = None, **options: Any
    ) -> subprocess.Popen[bytes]:
        with open(self.folder / f"{name}.log", "ab") as log:
            process = subprocess.Popen(
                [*map(str, command)], cwd=self.folder, env=self.environment(env), stdout=log, stderr=log, **options
            )
        self.callback(kill, process)
        return process

    def serve(self, name: str, *command: object, **options: Any) -> subprocess.Popen[bytes]:
        """Starts a process, and waits until it listens at the address of this name."""
        process = self.start(name, *command, **options)
        wait_for(f"{name} listens", lambda: process.poll() is not None or is_listening(self.address(name)))
        assert process.poll() is None, self.log(name)
        return process

    def start_server(self, *arguments: str) -> str:
        """Starts a database or a broker, and returns its connection string."""
        return self.enter_context(Server(*arguments)).url

    def attempt(
        self, *command: object, env: Mapping[str, str] | None = None, **options: Any
    ) -> subprocess.CompletedProcess[str]:
        options = {"cwd": self.folder, "env": self.environment(env), "timeout": 400, **options}
        return subprocess.run([*map(str, command)], capture_output=True, text=True, **options)

    def run(self, *command: object, **options: Any) -> str:
        result = self.attempt(*command, **options)
        assert result.returncode == 0, f"{result.args}: exit code {result.returncode}\n{result.stdout}{result.stderr}"
        return result.stdout

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def environment(self, more: Mapping[str, str] | None) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("VERDICT_")}
        own = {"USER": "operator", "XDG_CONFIG_HOME": str(self.folder), "no_proxy": "*", "RUST_BACKTRACE": "0"}
        return {**inherited, **own, **(more or {})}

    def _print_logs(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind:
            processes.print_logs(self.folder)


def kill(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        process.kill()
        process.wait()
        processes.remove_clock_files(process)
