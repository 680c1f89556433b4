"""A database server that a test can also shut down, freeze, and start again with other files."""

import contextlib
import os
import shutil
import signal
import subprocess
from pathlib import Path

from fixtures import LIMIT
from servers import Server, wait_for


def read_state(pid):
    """The letter that `ps` shows for a process or a thread."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    return "Z"


class Restartable(Server):
    """`verdict-test-server` removes the files when its server ends, so the first shutdown takes the server over."""

    def __init__(self, kind, *arguments):
        super().__init__(kind, *arguments)
        is_postgres, self._own = kind == "postgres", None
        self._stop_signal = signal.SIGINT if is_postgres else signal.SIGTERM
        self._kill_signal = signal.SIGQUIT if is_postgres else signal.SIGKILL
        self._command = Path(f"/proc/{self.pid}/cmdline").read_text().rstrip("\0").split("\0")
        (data,) = [it.removeprefix("--datadir=") for it in self._command if it.endswith("/server/data")]
        self.data = Path(data)

    @property
    def pid(self):
        parent = self._process.pid
        return self._own.pid if self._own else int(Path(f"/proc/{parent}/task/{parent}/children").read_text())

    @contextlib.contextmanager
    def frozen(self):
        """Only for a server that is a single process."""
        os.kill(pid := self.pid, signal.SIGSTOP)
        try:
            threads = os.listdir(f"/proc/{pid}/task")
            wait_for("all threads have stopped", lambda: all(read_state(it) in "TZ" for it in threads), LIMIT)
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    @contextlib.contextmanager
    def down(self, is_clean=True):
        """Afterwards the server starts, but does not yet accept connections."""
        pid, owner = self.pid, self.data.stat()
        self._process.send_signal(signal.SIGSTOP)
        try:
            os.kill(pid, self._stop_signal if is_clean else self._kill_signal)
            wait_for("the server has ended", lambda: read_state(pid) == "Z", LIMIT)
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
                self._own.send_signal(self._kill_signal)
        super().stop()
        shutil.rmtree(self.data.parents[1], ignore_errors=True)
