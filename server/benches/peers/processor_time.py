"""How many processors the application and its databases use. Coordinators do not count."""

import contextlib
import os
import time
from pathlib import Path

COORDINATORS = ("dtm", "etcd", "restate-server")


def average_use(verdict: Path, after: float, seconds: float) -> float:
    time.sleep(after)
    before, began = seconds_so_far(verdict), time.monotonic()
    time.sleep(seconds)
    return (seconds_so_far(verdict) - before) / (time.monotonic() - began)


def seconds_so_far(verdict: Path) -> float:
    """Of the other processes in this network namespace, with their children that have ended."""
    namespace, ticks = os.readlink("/proc/self/ns/net"), 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if process.name != str(os.getpid()) and os.readlink(process / "ns/net") == namespace:
                program = (process / "exe").readlink()
                if program.name not in COORDINATORS and program != verdict.resolve():
                    ticks += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")
