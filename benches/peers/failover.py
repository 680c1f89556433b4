"""Kills the leader of three nodes again and again, and prints how long a client waits for its next commit."""

import argparse
import json
import math
import random
import statistics
import time

import install
import servers
from arguments import executable, output_file, positive
from processes import Failure, Process, isolate, new_processes, progress, run_script

RESOURCES = ("first", "second")


def await_commit(client: Process) -> int:
    """Returns when the first commit ended that began after this call, in nanoseconds of the monotonic clock."""
    assert client.child.stdin and client.child.stdout
    try:
        print(file=client.child.stdin, flush=True)
        return int(client.child.stdout.readline())
    except BrokenPipeError, ValueError:
        raise Failure(client.describe("has stopped committing")) from None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--verdict", type=executable, required=True, metavar="BINARY", help="a release build of verdict"
    )
    parser.add_argument("--kills", type=positive, default=50, help="default: 50")
    parser.add_argument("--json", type=output_file, metavar="FILE", help="write the results with each kill")
    arguments = parser.parse_args()
    isolate(install.install_node_drivers)

    waits_ms = []
    with new_processes() as processes:
        cluster = servers.Verdict(processes, arguments.verdict, RESOURCES)
        client = processes.start("client", ["node", install.DRIVERS / "failover.ts", cluster.addresses], pipes=True)
        await_commit(client)
        for number in range(1, arguments.kills + 1):
            # The client avoids a node for a second after it failed. Chance spreads the kills between two heartbeats.
            time.sleep(random.uniform(1.5, 2))
            leader = cluster.leader()
            killed_ns = time.monotonic_ns()
            cluster.kill(leader)
            waits_ms.append((await_commit(client) - killed_ns) / 1e6)
            progress(f"kill {number} of {arguments.kills}: node {leader}, {waits_ms[-1]:.0f} ms")
            cluster.start(leader)
            cluster.wait_until_ready()

    median, longest = statistics.median(waits_ms), max(waits_ms)
    p90 = sorted(waits_ms)[math.ceil(0.9 * len(waits_ms)) - 1]
    print("| kills | median | p90 | longest |\n|--:|--:|--:|--:|")
    print(f"| {len(waits_ms)} | {median:.0f} ms | {p90:.0f} ms | {longest:.0f} ms |")
    if arguments.json:
        results = {"median_ms": median, "p90_ms": p90, "longest_ms": longest, "waits_ms": waits_ms}
        arguments.json.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    run_script(main)
