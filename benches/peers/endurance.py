"""Commits millions of transactions with keys, with default settings. Then restarts, copies and restores the nodes."""

import argparse
import json
import os
import shutil
import signal
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import servers
from arguments import executable, positive
from processes import Command, Failure, Processes, isolate, new_processes, progress, replies, run_script

MILLION = 1_000_000
KEYS = ("--keys", "--repeats", "1")
ROUNDS = 3


class Run:
    def __init__(self, processes: Processes, binary: Path, clients: int) -> None:
        self.processes, self.binary = processes, binary
        self.cluster = servers.Verdict(processes, binary)
        self.load = ("--work", "votes", "--clients", str(clients))

    def command(self, *words: str) -> Command:
        return [self.binary, *words, "--node", self.cluster.addresses, "-o", "json"]

    def bench(self, *options: str) -> Any:
        return json.loads(self.processes.run("driver", self.command("bench", "--warm-up", "0s", *options), 3600))

    @contextmanager
    def bench_meanwhile(self, *options: str) -> Iterator[dict[str, Any]]:
        """The report is filled in at the end."""
        command = self.command("bench", "--warm-up", "0s", "--count", str(1_000 * MILLION), *options)
        driver = self.processes.start("meanwhile", command, pipes=True)
        report: dict[str, Any] = {}
        yield report
        driver.child.send_signal(signal.SIGINT)
        report |= json.loads(driver.child.communicate(timeout=120)[0])
        self.processes.kill(driver)
        if report["failed"]:
            raise Failure(f"transactions failed: {report['failures']}")

    def peak_memory_of(self, command: Command) -> int:
        process = self.processes.start("command", command)
        _, process.child.returncode, usage = os.wait4(process.child.pid, 0)
        self.processes.kill(process)
        if process.child.returncode:
            raise Failure(process.describe("failed"))
        return usage.ru_maxrss * 1024

    def fill(self, millions: int) -> None:
        cluster, first_term = self.cluster, self.cluster.term()
        print("| millions | rate | p99 | elections | memory | disk |\n|--:|--:|--:|--:|--:|--:|")
        with self.bench_meanwhile("--work", "votes", "--rate", "10", "--keys", "--repeats", "100") as oldest:
            for number in range(1, millions + 1):
                result = self.bench(*self.load, *KEYS, "--count", str(MILLION))
                sizes = (max(map(measure, servers.NODES)) for measure in (cluster.memory, cluster.disk))
                rate, p99 = f"{result['rate']:,.0f}/s", f"{result['latency_ms']['p99']:.1f} ms"
                row(number, rate, p99, cluster.term() - first_term, *map(megabytes, sizes))
        print("\n| then | measured |\n|---|---|")
        row("repeats of keys from the whole run", oldest["repeated"])
        row("peak memory of a node", megabytes(self.peak_of_nodes()))

    def peak_of_nodes(self) -> int:
        return max(self.cluster.memory(node, "VmHWM") for node in servers.NODES)

    def compare_keys(self, work: str) -> None:
        def rate(*options: str) -> float:
            return float(self.bench("--work", work, "--duration", "6s", *options)["rate"])

        ratio = statistics.median(rate("--keys") / rate() for _ in range(ROUNDS))
        row(f"{work}: the rate with keys, of that without", f"{ratio:.2f}")

    def restart(self) -> float:
        for node in servers.NODES:
            self.cluster.kill(node)
        began = time.monotonic()
        for node in servers.NODES:
            self.cluster.start(node)
        # The time includes adding the benchmark's resources and removing them.
        self.bench("--work", "votes", "--keys", "--count", "1", "--timeout", "60s")
        seconds = time.monotonic() - began
        self.cluster.wait_until_ready()
        return seconds

    def under_load(self, what: str, action: Callable[[], int]) -> None:
        """`action` returns the peak memory of its own process."""
        before = self.bench(*self.load, *KEYS, "--duration", "15s")["rate"]
        with self.bench_meanwhile(*self.load, *KEYS) as report:
            peak = max(action(), self.peak_of_nodes())
        row(what, f"{report['seconds']:.0f} s, {report['rate'] / before:.2f} of the rate, {megabytes(peak)}")

    def join(self) -> int:
        node = max(set(servers.NODES) - {self.cluster.leader()})
        self.cluster.kill(node)
        shutil.rmtree(self.processes.folder / f"verdict-{node}")
        self.cluster.start(node)
        self.processes.wait_until("it has joined", lambda: replies(f"http://127.0.0.1:748{node}/readyz"), 3600)
        return self.cluster.memory(node, "VmHWM")

    def restore(self) -> None:
        for node in servers.NODES:
            self.cluster.kill(node)
        lines = ['cluster = "peers"', "node = 4", 'data = "verdict-4"', 'http = "127.0.0.1:7484"']
        lines += ['join = ["127.0.0.1:7404"]', 'nodes.4 = "127.0.0.1:7404"']
        (self.processes.folder / "verdict-4.toml").write_text("\n".join(lines))
        began = time.monotonic()
        peak = self.peak_memory_of(self.command("restore", "backup", "--config", "verdict-4.toml"))
        self.cluster.start(4)
        self.processes.run("status", [self.binary, "restore", "status", "--node=127.0.0.1:7404", "--timeout=60s"], 90)
        row("a restore", f"{time.monotonic() - began:.0f} s, {megabytes(max(peak, self.cluster.memory(4, 'VmHWM')))}")


def megabytes(size: int) -> str:
    return f"{size / MILLION:,.0f} MB"


def row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--verdict", type=executable, required=True, metavar="BINARY", help="a release build of verdict")
    add("--millions", type=positive, default=20, help="default: 20")
    add("--clients", type=positive, default=256, help="default: 256")
    arguments = parser.parse_args()
    isolate(lambda: None)

    with new_processes() as processes:
        run = Run(processes, arguments.verdict, arguments.clients)
        progress("each million takes one to three minutes")
        run.fill(arguments.millions)
        for work in ("streams", "votes", "sagas"):
            run.compare_keys(work)
        row("all nodes restart: the first commit", ", ".join(f"{run.restart():.1f} s" for _ in range(ROUNDS)))
        run.under_load("a backup", lambda: run.peak_memory_of(run.command("backup", "backup")))
        run.under_load("an empty node joins", run.join)
        run.restore()


if __name__ == "__main__":
    run_script(main)
