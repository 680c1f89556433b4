"""HAProxy as a TCP load balancer, and a network from which only it can be reached."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from rig.processes import start
from rig.waits import LIMIT, wait_for

PROGRAM = shutil.which("haproxy", path=f"{os.environ['PATH']}:/usr/sbin") or "haproxy"
DEFAULTS = ["defaults", "mode tcp", "timeout connect 5s", "timeout client 10m", "timeout server 10m"]
DEFAULTS += ["retries 3", "option redispatch 1"]


def listener(address: str, servers: Iterable[str]) -> list[str]:
    """A section that passes connections to the servers in turn."""
    return [f"bind {address}", "balance roundrobin", *(f"server s{n} {each}" for n, each in enumerate(servers))]


class HaProxy:
    """For example `HaProxy(stack, [listener(address, nodes)])`. It ends with the stack."""

    def __init__(self, stack: contextlib.ExitStack, sections: Iterable[list[str]], prefix: Sequence[str] = ()):
        self._stack, self._prefix = stack, prefix
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        lines = ["global", "nbthread 1", "maxconn 400", *DEFAULTS]
        for number, section in enumerate([*sections, [f"bind {self._folder}/ready"]]):
            lines += [f"listen l{number}", *section]
        (self._folder / "config").write_text("\n".join([*lines, ""]))
        self.start()

    def start(self) -> None:
        (ready := self._folder / "ready").unlink(missing_ok=True)
        command = [*self._prefix, "setpriv", "--pdeathsig=KILL", PROGRAM, "-db", "-f", self._folder / "config"]
        self.process: subprocess.Popen[str] = start(self._stack, command)
        wait_for("HAProxy listens", lambda: ready.exists() or self.process.poll() is not None, LIMIT)
        assert self.process.poll() is None, "HAProxy has exited"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def restart(self) -> None:
        self.kill()
        self.start()


class Outside:
    """A network namespace with only these addresses. A command runs there if it starts with `prefix`.

    `balancer` passes each address of `routes` to its servers. Those in `silent` take connections, and never reply.
    Those in `plain`, such as a database's, are reached without the balancer.
    """

    def __init__(
        self,
        stack: contextlib.ExitStack,
        routes: dict[str, list[str]],
        silent: Iterable[str] = (),
        plain: Sequence[str] = (),
    ):
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        sockets = {address: f"{folder}/{number}" for number, address in enumerate([*routes, *plain])}
        HaProxy(stack, [listener(sockets[address], [address]) for address in plain])
        self.balancer = HaProxy(stack, [listener(sockets[address], servers) for address, servers in routes.items()])
        sections = [listener(address, [path]) for address, path in sockets.items()]
        wait = ["tcp-request inspect-delay 10m", "tcp-request content reject if WAIT_END"]
        sections += [[f"bind {address}", *wait] for address in silent]
        unshare = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        bridge = HaProxy(stack, sections, unshare)
        self.prefix = ["nsenter", f"--target={bridge.process.pid}", "--user", "--net", "--preserve-credentials"]
