"""Starts and ends the processes of a measurement, in a network namespace that has only loopback."""

import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FrameType
from typing import NoReturn

OUTER_NAMESPACE = "PEERS_OUTER_NAMESPACE"
# Variables that would change a system's options, or send its calls to a proxy.
SETTINGS = ("VERDICT_", "ETCD_", "RESTATE_", "PG")
PROXIES = ("http_proxy", "https_proxy", "all_proxy", "grpc_proxy")
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
START_SECONDS = 90

Command = Sequence[str | Path]


class Failure(Exception):
    """An error that ends the run with a message."""


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def run_script(main: Callable[[], None]) -> None:
    """Runs `main` so that a signal unwinds it, which ends its processes."""

    def interrupt(number: int, _frame: FrameType | None) -> NoReturn:
        for other in STOP_SIGNALS:
            signal.signal(other, signal.SIG_IGN)
        sys.exit(128 + number)

    for number in STOP_SIGNALS:
        signal.signal(number, interrupt)
    try:
        main()
    except (Failure, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")


def is_isolated() -> bool:
    here = os.readlink("/proc/self/ns/net")
    return os.environ.get(OUTER_NAMESPACE, here) != here


def isolate(prepare: Callable[[], None]) -> None:
    """Calls `prepare` with the network, then starts this script again in a new namespace. Returns only there."""
    if is_isolated():
        return
    folder = tempfile.gettempdir()
    if subprocess.check_output(["stat", "-f", "-c", "%T", folder], text=True).strip() in ("tmpfs", "ramfs"):
        raise Failure(f"{folder} is in memory, where forced writes cost nothing: set TMPDIR to a folder on a disk")
    prepare()
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(SETTINGS) and name.lower() not in PROXIES
    }
    environment[OUTER_NAMESPACE] = os.readlink("/proc/self/ns/net")
    # Not --map-root-user: PostgreSQL refuses to run as root.
    user = [] if os.geteuid() == 0 else ["--map-current-user", "--keep-caps"]
    with_loopback = ["sh", "-c", 'PATH=$PATH:/usr/sbin:/sbin ip link set lo up && exec "$@"', "sh"]
    os.execvpe("unshare", ["unshare", "--net", *user, *with_loopback, sys.executable, *sys.argv], environment)


def fetch(url: str) -> str:
    """Raises OSError unless the reply is a success."""
    with urllib.request.urlopen(url, timeout=5) as reply:
        return str(reply.read().decode())


def replies(url: str) -> bool:
    """For `wait_until`, which reports the last OSError."""
    fetch(url)
    return True


class Process:
    """A process with a log file. With `pipes`, only its standard error goes there."""

    def __init__(self, name: str, command: Command, folder: Path, pipes: bool) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        with self.log.open("a") as log:
            self.child = subprocess.Popen(
                command,
                cwd=folder,
                env={**os.environ, "TMPDIR": str(folder)},
                stdin=subprocess.PIPE if pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if pipes else log,
                stderr=log,
                text=True,
                start_new_session=True,
            )

    def stop(self, number: signal.Signals) -> None:
        if self.child.poll() is None:
            os.killpg(self.child.pid, number)
            self.child.wait()

    def describe(self, event: str) -> str:
        last_lines = self.log.read_text(errors="replace").splitlines()[-25:]
        return "\n    ".join([f"{self.name} {event}", *last_lines])


class Processes:
    """The processes of one measurement, and the folder for their data."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.folder = folder
        self.cleanup = cleanup
        self._running: list[Process] = []

    def start(
        self,
        name: str,
        command: Command,
        *,
        pipes: bool = False,
        stop: signal.Signals = signal.SIGKILL,
    ) -> Process:
        if not is_isolated():
            raise Failure(f"{name} may start only in a network namespace of its own")
        # The kernel sends the signal if this script is killed.
        tied = ["setpriv", f"--pdeathsig={stop.name}", *command]
        process = Process(name, tied, self.folder, pipes)
        self.cleanup.callback(process.stop, stop)
        self._running.append(process)
        return process

    def kill(self, process: Process) -> None:
        process.stop(signal.SIGKILL)
        self._running.remove(process)

    def run(self, name: str, command: Command, seconds: float) -> str:
        """Returns the output of a command that succeeds within `seconds`, if no server has ended meanwhile."""
        process = self.start(name, command, pipes=True)
        self._running.remove(process)
        try:
            output, _ = process.child.communicate(timeout=seconds)
        except subprocess.TimeoutExpired:
            raise Failure(process.describe(f"did not end within {seconds:g} s")) from None
        self.check_running()
        if process.child.returncode != 0:
            raise Failure(process.describe(f"ended with status {process.child.returncode} {output}".strip()))
        return output

    def check_running(self) -> None:
        for process in self._running:
            if process.child.poll() is not None:
                raise Failure(process.describe(f"ended with status {process.child.returncode}"))

    def wait_until(self, what: str, condition: Callable[[], bool], seconds: float = START_SECONDS) -> None:
        deadline = time.monotonic() + seconds
        last_error = ""
        while time.monotonic() < deadline:
            self.check_running()
            try:
                if condition():
                    return
            except OSError as error:
                last_error = f": {error}"
            time.sleep(0.1)
        logs = [process.describe("logged:") for process in self._running]
        raise Failure("\n".join([f"waited {seconds} s until {what}{last_error}", *logs]))


@contextmanager
def new_processes() -> Iterator[Processes]:
    with tempfile.TemporaryDirectory(prefix="verdict-peers-") as folder, ExitStack() as cleanup:
        # PostgreSQL may run as another user.
        os.chmod(folder, 0o711)
        yield Processes(Path(folder), cleanup)
