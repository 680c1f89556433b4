"""Real nodes for the tests of an application. The pytest fixtures around them are in `verdict.pytest_plugin`."""

from __future__ import annotations

import contextlib
import json
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TypeVar

from ._db._locations import locate
from ._nodes import Nodes
from ._rpc import _api
from ._rpc._calls import run
from .async_client import AsyncClient
from .client import Client
from .types import Unknown, new_xid

_START_TIMEOUT = 60
_PORT_ATTEMPTS = 5
# The exit code of a node whose port is taken. An invalid configuration has another.
_EXIT_FAILED = 1

_Self = TypeVar("_Self", bound="_Started")


class _Started:
    _numbers: tuple[int, ...]

    def __init__(
        self, resources: Mapping[str, str] | None = None, *, binary: str | Path | None = None, config: str = ""
    ):
        self._nodes = Nodes(binary)
        try:
            sections = self._write_resources(resources or {}) + config
            attempts = 1
            # Another program may take a port before its node does.
            while not self._form(sections):
                exit_codes = [process.poll() for process in self._nodes.processes.values()]
                if _EXIT_FAILED not in exit_codes or attempts == _PORT_ATTEMPTS:
                    logs = "\n".join(map(self._nodes.log, self._numbers))
                    raise RuntimeError(f"the node did not start:\n{logs}")
                attempts += 1
        except BaseException:
            self.stop()
            raise

    def _write_resources(self, resources: Mapping[str, str]) -> str:
        kinds, databases = "[resources]\n", ""
        for number, (name, target) in enumerate(resources.items()):
            kind, dsn = ("", "") if target.startswith("http") else locate(target)
            if kind in ("postgres", "mysql"):
                (self._nodes.folder / f"{number}.dsn").write_text(dsn, encoding="utf-8")
                databases += f'[databases.{json.dumps(name)}]\ndsn_file = "{number}.dsn"\n'
                target = kind
            kinds += f"{json.dumps(name)} = {json.dumps(target)}\n"
        return kinds + databases

    def _choose_ports(self) -> list[int]:
        with contextlib.ExitStack() as probes:
            return [
                probes.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in self._numbers
            ]

    def _form(self, sections: str) -> bool:
        ports = self._choose_ports()
        self._addresses = [f"127.0.0.1:{port}" for port in ports]
        nodes = "".join(f'{number} = "{self._addresses[number - 1]}"\n' for number in self._numbers)
        for number in self._numbers:
            head = f'cluster = "test"\nnode = {number}\ndata = "data-{number}-{ports[0]}"\n[nodes]\n{nodes}'
            self._config(number).write_text(head + sections, encoding="utf-8")
            self._nodes.start(number, self._config(number))
        return self._wait_for_leader() is not None

    def _config(self, number: int) -> Path:
        return self._nodes.folder / f"node-{number}.toml"

    def _wait_for_leader(self) -> int | None:
        """None if a node has ended by itself, or the time is up."""
        by, processes = time.monotonic() + _START_TIMEOUT, self._nodes.processes
        with self.client(deadline=0.5) as client:
            while all(process.poll() is None for process in processes.values()) and time.monotonic() < by:
                # Before that line, the port may belong to another node.
                if all("listening" in self._nodes.log(number) for number in processes):
                    with contextlib.suppress(Unknown):
                        run(client._calls.cluster())
                        client.get(new_xid())
                        request = _api.message("ClusterStatusRequest")()
                        leader: int = run(client._calls.call("Operator", "ClusterStatus", request)).leader
                        if leader in processes and processes[leader].poll() is None:
                            return leader
                time.sleep(0.01)
        return None

    def client(self, *, deadline: float = 10) -> Client:
        """A new client. It ignores the TLS files and the token of the environment."""
        client = Client(self._addresses, deadline=deadline)
        client._calls.channels.drop_credentials()
        return client

    def async_client(self, *, deadline: float = 10) -> AsyncClient:
        """Like `client`, for asyncio."""
        client = AsyncClient(self._addresses, deadline=deadline)
        client._calls.channels.drop_credentials()
        return client

    def stop(self) -> None:
        """Ends the nodes and deletes their data."""
        self._nodes.stop()

    def __enter__(self: _Self) -> _Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


class Node(_Started):
    """A cluster of one node, on a free port of 127.0.0.1, with a temporary folder. It serves once it is made.

    `resources` maps each name to "stream", the URL of a participant, or the connection string of a database. `binary`
    is by default VERDICT_BINARY, or `verdict` on the PATH or in this Python environment. `config` is TOML with more
    sections of the configuration.
    """

    _numbers = (1,)

    def __init__(
        self, resources: Mapping[str, str] | None = None, *, binary: str | Path | None = None, config: str = ""
    ):
        super().__init__(resources, binary=binary, config=config)
        self.address = self._addresses[0]
        """Such as 127.0.0.1:40123."""

    def log(self) -> str:
        """What the node has logged, until it is stopped."""
        return self._nodes.log(1)


class Cluster(_Started):
    """Like `Node`, with the nodes 1, 2 and 3, for tests in which one fails."""

    _numbers = (1, 2, 3)

    @property
    def addresses(self) -> list[str]:
        """In the order of the nodes' numbers."""
        return list(self._addresses)

    def leader(self) -> int:
        """Waits until a node leads, and returns its number."""
        if (leader := self._wait_for_leader()) is None:
            raise RuntimeError("no node leads:\n" + "\n".join(map(self.log, self._numbers)))
        return leader

    def kill(self, number: int) -> None:
        """Ends a node as a crash would."""
        self._nodes.kill(self._checked(number))

    def restart(self, number: int) -> None:
        """Starts a node again with its address and its data, without waiting for it. Kills it first if it runs."""
        self._nodes.start(self._checked(number), self._config(number))

    def log(self, number: int) -> str:
        """What a node has logged since its last start, until the cluster is stopped."""
        return self._nodes.log(self._checked(number))

    def _checked(self, number: int) -> int:
        if number not in self._numbers:
            raise ValueError(f"there is no node {number!r}: the nodes are 1, 2 and 3")
        return number
