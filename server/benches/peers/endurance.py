"""Puts three nodes under full load for millions of transactions, and prints latency, elections, memory and disk."""

import argparse
import json
from dataclasses import dataclass
from pathlib import Path

import servers
from arguments import executable, positive
from processes import Processes, isolate, new_processes, progress, run_script

MILLION = 1_000_000
MIB = 1 << 20
# With the defaults, outcomes are kept for two hours.
RETENTION = {"outcomes": "3m", "lifetime": "1m"}


@dataclass(frozen=True)
class Stage:
    """One million transactions, and the largest node after them."""

    seconds: float
    p99_ms: float
    memory: int
    disk: int


def run_stage(processes: Processes, cluster: servers.Verdict, binary: Path) -> Stage:
    options = ["--node", cluster.addresses, "--work", "votes", "--warm-up", "0s", "--count", str(MILLION), "-o", "json"]
    result = json.loads(processes.run("driver", [binary, "bench", *options], 3600))
    memory, disk = (max(map(measure, servers.NODES)) for measure in (cluster.memory, cluster.disk))
    return Stage(result["seconds"], result["latency_ms"]["p99"], memory, disk)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--verdict", type=executable, required=True, metavar="BINARY", help="a release build of verdict")
    add("--millions", type=positive, default=10, help="default: 10")
    arguments = parser.parse_args()
    isolate(lambda: None)

    with new_processes() as processes:
        cluster = servers.Verdict(processes, arguments.verdict, retention=RETENTION)
        first_term, elapsed = cluster.term(), 0.0
        progress("each row takes one to three minutes")
        print("| millions | after | rate | p99 | elections | memory | disk |\n|--:|--:|--:|--:|--:|--:|--:|")
        for millions in range(1, arguments.millions + 1):
            stage = run_stage(processes, cluster, arguments.verdict)
            elapsed += stage.seconds
            cells = [str(millions), f"{elapsed:.0f} s", f"{MILLION / stage.seconds:,.0f}/s", f"{stage.p99_ms:.1f} ms"]
            cells += [str(cluster.term() - first_term), f"{stage.memory // MIB} MiB", f"{stage.disk // MIB} MiB"]
            print("|", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    run_script(main)
