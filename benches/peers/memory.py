"""Prints how much the memory of a node grows for each open transaction."""

import argparse
import http.client
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import servers
from arguments import executable
from processes import Failure, isolate, new_processes, run_script

RESOURCES = ("first", "second")
CLIENTS = 32
# The work before the first and before the second reading. By the first, buffers and caches are full.
OPEN = (16_000, 32_000)


def begin_transactions(node: int, count: int) -> None:
    """They stay open. Each has two branches with payloads of 16 bytes."""
    branches = [{"resource": resource, "payload": "." * 16} for resource in RESOURCES]
    body = json.dumps({"branches": branches, "timeout": "1h"})

    def run_client(_: int) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", 7480 + node, timeout=30)
        for _ in range(count // CLIENTS):
            connection.request("POST", "/v1/transactions", body)
            reply = connection.getresponse().read().decode()
            if json.loads(reply).get("state") != "ACTIVE":
                raise Failure(f"a transaction did not begin: {reply}")

    with ThreadPoolExecutor(CLIENTS) as clients:
        list(clients.map(run_client, range(CLIENTS)))


def read_memory(cluster: servers.Verdict) -> list[int]:
    """The lowest of several readings: a snapshot takes memory for a moment, and the allocator returns it late."""
    readings = []
    for _ in range(8):
        time.sleep(0.5)
        readings.append([cluster.memory(node) for node in servers.NODES])
    return [min(of_node) for of_node in zip(*readings, strict=True)]


def print_growth(what: str, cluster: servers.Verdict, counts: tuple[int, int], add: Callable[[int], object]) -> None:
    add(counts[0])
    before = read_memory(cluster)
    add(counts[1])
    growth = [(late - early) / counts[1] for early, late in zip(before, read_memory(cluster), strict=True)]
    leader = growth.pop(cluster.leader() - 1)
    print(f"| {what} | {leader:,.0f} bytes | {max(growth):,.0f} bytes |", flush=True)


def measure_open(binary: Path) -> None:
    with new_processes() as processes:
        cluster = servers.Verdict(processes, binary, RESOURCES)
        print_growth("an open transaction", cluster, OPEN, lambda count: begin_transactions(cluster.leader(), count))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--verdict", type=executable, required=True, metavar="BINARY", help="a release build of verdict"
    )
    arguments = parser.parse_args()
    isolate(lambda: None)
    print("| memory for | leader | follower |\n|---|--:|--:|")
    measure_open(arguments.verdict)


if __name__ == "__main__":
    run_script(main)
