"""Database servers, brokers and PgBouncer."""

import contextlib
import functools
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

from . import BINARY, ROOT
from .ports import free_ports, is_listening
from .processes import start
from .waits import LIMIT, wait_for

MYSQL_PROGRAMS = f"{ROOT}/target/servers/mysql/bin"


class Server:
    """A database or a broker that accepts connections. `verdict-test-server --help` explains the arguments."""

    def __init__(self, kind, *arguments):
        program = BINARY.with_name("verdict-test-server")
        if not program.is_file():
            raise FileNotFoundError(f"{program} is missing: run `cargo build -p verdict-testkit`")
        self._is_postgres, self._is_taken_over, self._own = kind.endswith("postgres"), False, None
        self._process = subprocess.Popen([program, kind, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.url = self._process.stdout.readline().decode().strip()
        if not self.url:
            self.stop()
            raise RuntimeError(f"{program.name} {' '.join([kind, *arguments])} has failed, and has printed why")
        self.port = urlsplit(self.url).port

    @property
    def _pid(self):
        parent = self._process.pid
        return self._own.pid if self._own else int(Path(f"/proc/{parent}/task/{parent}/children").read_text())

    @functools.cached_property
    def _command(self):
        return Path(f"/proc/{self._pid}/cmdline").read_text().rstrip("\0").split("\0")

    @functools.cached_property
    def data(self):
        """The folder of a database."""
        (folder,) = [it.removeprefix("--datadir=") for it in self._command if it.endswith("/server/data")]
        return Path(folder)

    def _exit_signal(self, is_clean):
        if self._is_postgres:
            return signal.SIGINT if is_clean else signal.SIGQUIT
        return signal.SIGTERM if is_clean else signal.SIGKILL

    def crash(self):
        """Kills a database, and waits until it runs again with the same files. It does not work after `down`."""
        self._process.send_signal(signal.SIGUSR1)
        assert self._process.stdout.readline(), "it has not started again"

    @contextlib.contextmanager
    def frozen(self):
        """Only for a server that is a single process."""
        os.kill(pid := self._pid, signal.SIGSTOP)
        try:
            threads = os.listdir(f"/proc/{pid}/task")
            wait_for("all threads have stopped", lambda: all(_read_state(it) in "TZ" for it in threads), LIMIT)
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    @contextlib.contextmanager
    def down(self, is_clean=True):
        """Shuts a database down. Afterwards it starts, but does not yet accept connections.

        `verdict-test-server` removes the files when its server ends, so the first shutdown takes the server over.
        """
        pid, owner, self._is_taken_over = self._pid, self.data.stat(), True
        self._process.send_signal(signal.SIGSTOP)
        try:
            os.kill(pid, self._exit_signal(is_clean))
            wait_for("the server has ended", lambda: _read_state(pid) == "Z", LIMIT)
        finally:
            for process in filter(None, (self._process, self._own)):
                with process:
                    process.kill()
        yield
        user = {"user": owner.st_uid, "group": owner.st_gid, "extra_groups": []} if os.geteuid() == 0 else {}
        with open(self.data.parents[1] / "server.log", "a") as log:
            command = ["setpriv", "--pdeathsig", "KILL", *self._command]
            self._own = subprocess.Popen(command, cwd="/", stdin=subprocess.DEVNULL, stdout=log, stderr=log, **user)

    def stop(self):
        if self._own:
            with self._own:
                self._own.send_signal(self._exit_signal(is_clean=False))
        # A forked child may keep the pipe open.
        with self._process:
            self._process.terminate()
        if self._is_taken_over:
            shutil.rmtree(self.data.parents[1], ignore_errors=True)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()


def _read_state(pid):
    """The letter that `ps` shows for a process or a thread."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    return "Z"


def start_pgbouncer(stack, url, *settings):
    """Each transaction gets a session without any state. Returns its URL."""
    (port,), server = free_ports(1), urlsplit(url)
    config = Path(stack.enter_context(tempfile.TemporaryDirectory()), "pgbouncer.ini")
    lines = ["[databases]", f"* = host=127.0.0.1 port={server.port} user={server.username}", "[pgbouncer]"]
    lines += ["listen_addr = 127.0.0.1", f"listen_port = {port}", "unix_socket_dir =", "auth_type = any"]
    lines += ["pool_mode = transaction", "server_reset_query_always = 1", *settings]
    config.write_text("\n".join([*lines, "ignore_startup_parameters = extra_float_digits\n"]))
    start(stack, ["/usr/sbin/pgbouncer", "-q", *["-u", "nobody"] * (os.geteuid() == 0), config])
    wait_for("PgBouncer listens", lambda: is_listening(f"127.0.0.1:{port}"))
    return url.replace(f":{server.port}/", f":{port}/")
