"""Child processes: their end, their logs and their clocks."""

import contextlib
import signal
import subprocess
import sys
import time
from pathlib import Path


def start(stack, command, **options):
    """The process is killed when the stack closes."""
    process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, text=True, **options))
    stack.callback(process.kill)
    return process


def stop(process, how=signal.SIGINT, seconds=30):
    process.send_signal(how)
    process.wait(seconds)


@contextlib.contextmanager
def frozen(process):
    """Yields when it was frozen."""
    process.send_signal(signal.SIGSTOP)
    try:
        yield time.monotonic()
    finally:
        process.send_signal(signal.SIGCONT)


def print_logs(folder):
    for log in sorted(folder.glob("*.log")):
        print(f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}", file=sys.stderr)


def fake_clock(library="libfaketimeMT.so.1", **settings):
    """The variables that give a process another wall clock. `settings` are variables of libfaketime."""
    found = [each for at in ("lib*/*", "lib*") for each in Path("/usr").glob(f"{at}/faketime/{library}")]
    assert found, "install the package libfaketime"
    return {"LD_PRELOAD": str(found[0]), "FAKETIME_DONT_FAKE_MONOTONIC": "1", **settings}


def remove_clock_files(process):
    """libfaketime removes its files only at a normal exit."""
    for name in ("faketime_shm", "sem.faketime_sem"):
        Path(f"/dev/shm/{name}_{process.pid}").unlink(missing_ok=True)
