"""How many processors the application with its databases uses, and how many the coordinator's servers."""

import contextlib
import os
import time
from pathlib import Path
from typing import NamedTuple

COORDINATORS = ("dtm", "etcd", "restate-server")
SEATA_SERVER = b"io.seata.server.ServerApplication"


class Use(NamedTuple):
    application: float
    servers: float


def average_use(verdict: Path, after: float, seconds: float) -> Use:
    time.sleep(after)
    before, began = seconds_so_far(verdict), time.monotonic()
    time.sleep(seconds)
    later, took = seconds_so_far(verdict), time.monotonic() - began
    return Use((later.application - before.application) / took, (later.servers - before.servers) / took)


def seconds_so_far(verdict: Path) -> Use:
    """Of the other processes in this network namespace, with their children that have ended."""
    namespace, seconds = os.readlink("/proc/self/ns/net"), {False: 0.0, True: 0.0}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if process.name != str(os.getpid()) and os.readlink(process / "ns/net") == namespace:
                program = (process / "exe").readlink()
                command = (process / "cmdline").read_bytes()
                is_node = (program == verdict.resolve() and b"\0serve\0" in command) or SEATA_SERVER in command
                ticks = sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15]))
                seconds[is_node or program.name in COORDINATORS] += ticks / os.sysconf("SC_CLK_TCK")
    return Use(application=seconds[False], servers=seconds[True])
