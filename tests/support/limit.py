"""Runs a command with a time limit, then kills every process that the command has left.

Usage: python3 limit.py SECONDS COMMAND ...

`timeout` is not enough: it kills one process group, and tests start servers in groups of their own.
"""

import ctypes
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
SIGNALS = {signal.SIGCHLD, signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM}


def children() -> list[int]:
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            if b"\nPPid:\t%d\n" % os.getpid() in Path("/proc", pid, "status").read_bytes():
                found.append(int(pid))
    return found


def run(seconds: int, command: list[str]) -> int:
    # A shell's background jobs ignore SIGINT and SIGQUIT, with which tests stop servers. Python ignores the others.
    ignored = [signal.SIGINT, signal.SIGQUIT, signal.SIGPIPE, signal.SIGXFSZ]
    child = os.posix_spawnp(command[0], command, os.environ, setsigmask=[], setsigdef=ignored)
    signal.alarm(seconds)
    while (received := signal.sigwait(SIGNALS)) == signal.SIGCHLD:
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                code = os.waitstatus_to_exitcode(ended[1])
                return code if code >= 0 else 128 - code
    if received == signal.SIGALRM:
        print(f"stopped at the time limit of {seconds} s: {' '.join(command)}", file=sys.stderr)
    return 128 + received


if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    # Orphans become children of this process.
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        sys.exit("cannot adopt orphaned processes")
    try:
        sys.exit(run(int(sys.argv[1]), sys.argv[2:]))
    finally:
        while left := children():
            for pid in left:
                os.kill(pid, signal.SIGKILL)
            os.wait()
