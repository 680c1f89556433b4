"""Counts the instructions of three nodes for one commit with callgrind. README.md has the method."""

import argparse
import json
import shutil
from pathlib import Path

import servers
from arguments import executable, positive
from processes import Failure, isolate, new_processes, run_script

CALLGRIND = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--callgrind-out-file=callgrind.%p"]
# Callgrind slows the nodes down. With the usual timers, heartbeats and elections would count for too much.
SLOW_TIMERS = '[log]\nheartbeat = "1s"\nelection_min = "5s"\nelection_max = "10s"'


def count(binary: Path, work: str, clients: int, seconds: int, profiles: Path | None) -> list[float]:
    """Returns the instructions of each node for one commit, the leader's first."""
    with new_processes() as processes:
        cluster = servers.Verdict(processes, binary, wrapper=CALLGRIND, tables=SLOW_TIMERS)
        bench = [str(binary), "bench", "--node", cluster.addresses, "--work", work, "-o", "json"]
        bench += ["--clients", str(clients), "--warm-up", "0s", "--duration"]
        processes.run("warm-up", [*bench, "3s"], 120)
        leader, counts = cluster.leader(), []
        pids = [str(cluster.pid(node)) for node in sorted(servers.NODES, key=lambda node: node != leader)]
        processes.run("zero", ["callgrind_control", "--zero", *pids], 60)
        result = json.loads(processes.run("bench", [*bench, f"{seconds}s"], seconds + 120))
        processes.run("dump", ["callgrind_control", "--dump", *pids], 60)
        if result["failed"] != 0 or cluster.leader() != leader:
            raise Failure(f"commits failed, or the leader changed: {result}")
        for name, pid in zip(("leader", "follower-1", "follower-2"), pids, strict=True):
            profile = processes.folder / f"callgrind.{pid}.1"
            counts.append(int(profile.read_text().rpartition("totals:")[2]) / (result["rate"] * seconds))
            if profiles:
                profiles.mkdir(parents=True, exist_ok=True)
                shutil.copy(profile, profiles / f"{work}-{clients}-{name}")
        return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--verdict", type=executable, required=True, metavar="BINARY", help="a release build of verdict")
    add("--work", choices=["votes", "streams", "endpoints", "sagas"], default="votes", help="default: votes")
    add("--clients", type=positive, nargs="+", default=[1, 64], help="default: 1 64")
    add("--seconds", type=positive, default=15, help="default: 15")
    add("--profiles", type=Path, metavar="FOLDER", help="keep the profiles, for callgrind_annotate")
    arguments = parser.parse_args()
    isolate(lambda: None)
    print("| clients | leader | both followers | all |\n|--:|--:|--:|--:|")
    for clients in arguments.clients:
        counts = count(arguments.verdict, arguments.work, clients, arguments.seconds, arguments.profiles)
        print(f"| {clients} | {counts[0]:,.0f} | {sum(counts[1:]):,.0f} | {sum(counts):,.0f} |", flush=True)


if __name__ == "__main__":
    run_script(main)
