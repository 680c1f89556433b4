"""A real node for the tests of an application. The pytest fixtures around it are in `verdict.pytest_plugin`."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sysconfig
import tempfile
import time
import weakref
from collections.abc import Mapping
from pathlib import Path

from ._calls import run
from ._locations import locate
from .async_client import AsyncClient
from .client import Client
from .types import Unknown, new_xid

_START_TIMEOUT = 60
_PORT_ATTEMPTS = 5


class Node:
    """A cluster of one node, on a free port of 127.0.0.1, with a temporary folder. It serves once it is made.

    `resources` maps each name to "stream", the URL of a participant, or the connection string of a database. `binary`
    is by default VERDICT_BINARY, or `verdict` on the PATH or in this Python environment. `config` is TOML with more
    sections of the configuration.
    """

    def __init__(
        self, resources: Mapping[str, str] | None = None, *, binary: str | Path | None = None, config: str = ""
    ):
        name = binary or os.environ.get("VERDICT_BINARY") or "verdict"
        # The wheel installs it into this environment, which may not be activated.
        program = shutil.which(name) or shutil.which(name, path=sysconfig.get_path("scripts"))
        if program is None:
            raise FileNotFoundError(f"found no program {name}: put `verdict` on the PATH, or set VERDICT_BINARY")
        self.address = ""
        """Such as 127.0.0.1:40123."""
        self._folder = Path(tempfile.mkdtemp(prefix="verdict-"))
        self._processes: list[subprocess.Popen[bytes]] = []
        self._stop = weakref.finalize(self, _clean_up, os.getpid(), self._processes, self._folder)
        try:
            sections = self._write_resources(resources or {}) + config
            # Another program may take the port before the node does.
            while not self._start(program, sections):
                if "in use" not in self.log() or len(self._processes) == _PORT_ATTEMPTS:
                    raise RuntimeError(f"the node did not start:\n{self.log()}")
        except BaseException:
            self.stop()
            raise

    def _write_resources(self, resources: Mapping[str, str]) -> str:
        kinds, databases = "[resources]\n", ""
        for number, (name, target) in enumerate(resources.items()):
            kind, dsn = ("", "") if target.startswith("http") else locate(target)
            if kind in ("postgres", "mysql"):
                (self._folder / f"{number}.dsn").write_text(dsn, encoding="utf-8")
                databases += f'[databases.{json.dumps(name)}]\ndsn_file = "{number}.dsn"\n'
                target = kind
            kinds += f"{json.dumps(name)} = {json.dumps(target)}\n"
        return kinds + databases

    def _start(self, program: str, sections: str) -> bool:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.address = f"127.0.0.1:{port}"
        file = self._folder / "node.toml"
        head = f'cluster = "test"\nnode = 1\ndata = "data-{port}"\n[nodes]\n1 = "{self.address}"\n'
        file.write_text(head + sections, encoding="utf-8")
        # Such variables would override the file.
        variables = {name: value for name, value in os.environ.items() if not name.startswith("VERDICT_")}
        with open(self._folder / "node.log", "wb") as log:
            command = [program, "serve", "--config", str(file)]
            process = subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._processes.append(process)
        by = time.monotonic() + _START_TIMEOUT
        with self.client(deadline=0.5) as client:
            while process.poll() is None and time.monotonic() < by:
                # Before that line, the port may belong to another node.
                if "listening" in self.log():
                    with contextlib.suppress(Unknown):
                        run(client._calls.cluster())
                        client.get(new_xid())
                        return process.poll() is None
                time.sleep(0.01)
        return False

    def client(self, *, deadline: float = 10) -> Client:
        """A new client of this node. It ignores the TLS files and the token of the environment."""
        client = Client([self.address], deadline=deadline)
        client._calls.channels.drop_credentials()
        return client

    def async_client(self, *, deadline: float = 10) -> AsyncClient:
        """Like `client`, for asyncio."""
        client = AsyncClient([self.address], deadline=deadline)
        client._calls.channels.drop_credentials()
        return client

    def log(self) -> str:
        """What the node has logged, until it is stopped."""
        return (self._folder / "node.log").read_text(encoding="utf-8", errors="replace")

    def stop(self) -> None:
        """Ends the node and deletes its data."""
        self._stop()

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def _clean_up(owner: int, processes: list[subprocess.Popen[bytes]], folder: Path) -> None:
    # The end of a forked worker leaves the node running.
    if os.getpid() == owner:
        for process in processes:
            process.kill()
            process.wait()
        shutil.rmtree(folder, ignore_errors=True)
