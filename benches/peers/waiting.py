"""Prints what sagas that wait for a week cost: memory for each, and how much of its rate other work loses."""

import argparse
import http.client
import json
import statistics
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import servers
from arguments import executable
from memory import CLIENTS, read_memory
from processes import Failure, Processes, isolate, new_processes, run_script

ROUNDS = 12
# Long enough for several snapshots.
TIMES = ["--warm-up", "1s", "--duration", "10s"]


def post(connection: http.client.HTTPConnection, path: str, body: object, key: str = "") -> dict[str, str]:
    connection.request("POST", path, json.dumps(body), {"Idempotency-Key": key} if key else {})
    reply = connection.getresponse()
    fields: dict[str, str] = json.loads(reply.read())
    if reply.status != 200:
        raise Failure(f"{path}: {fields}")
    return fields


def start_sagas(node: int, numbers: range) -> None:
    """Each has a key and three steps with inputs of 16 bytes. The first is done, and the second waits."""
    steps = [{"resource": "approval", "payload_text": "." * 16}] * 3

    def run_client(client: int) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", 7480 + node, timeout=30)
        for number in numbers[client::CLIENTS]:
            saga = post(connection, "/v1/sagas", {"steps": steps, "time_limit": "7d", "wait": "0s"}, f"order {number}")
            post(connection, f"/v1/sagas/{saga['xid']}/signal", {"approve": True, "step": 1})

    with ThreadPoolExecutor(CLIENTS) as clients:
        list(clients.map(run_client, range(CLIENTS)))


def measure_rates(processes: Processes, binary: Path, clusters: list[servers.Verdict]) -> list[list[float]]:
    """The clusters take turns, because the speed of a shared machine drifts."""
    rates: dict[servers.Verdict, list[float]] = {cluster: [] for cluster in clusters}
    for number in range(ROUNDS):
        for cluster in clusters[:: -1 if number % 2 else 1]:
            bench: list[str | Path] = [binary, "bench", "--node", cluster.addresses, "--work", "sagas", "-o", "json"]
            rates[cluster].append(json.loads(processes.run("driver", [*bench, *TIMES], 600))["rate"])
    return list(rates.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--verdict", type=executable, required=True, metavar="BINARY", help="a release build")
    parser.add_argument("--sagas", type=int, default=100_000, metavar="COUNT")
    arguments = parser.parse_args()
    binary, count = arguments.verdict, arguments.sagas
    isolate(lambda: None)
    with new_processes() as processes, new_processes() as others:
        cluster = servers.Verdict(processes, binary)
        processes.run("admin", [binary, "resource", "add", "approval", "signal", "--node", cluster.addresses], 60)
        # The first third fills buffers and caches.
        start_sagas(cluster.leader(), range(count // 3))
        before = read_memory(cluster)
        start_sagas(cluster.leader(), range(count // 3, count))
        growth = [late - early for early, late in zip(before, read_memory(cluster), strict=True)]
        growth = [each // (count - count // 3) for each in growth]
        print(f"bytes for each: {growth.pop(cluster.leader() - 1)} at the leader, {max(growth)} at a follower")
        term = cluster.term()
        empty = servers.Verdict(others, binary, host="127.0.0.2")
        alone, beside = measure_rates(processes, binary, [empty, cluster])
        print(f"short sagas a second: {statistics.mean(alone):.0f} alone, {statistics.mean(beside):.0f} beside them")
        ratios = sorted(one / other for one, other in zip(beside, alone, strict=True))
        print(f"ratio: {sum(beside) / sum(alone):.2f}; by round {ratios[0]:.2f} to {ratios[-1]:.2f}")
        print(f"elections: {cluster.term() - term}")


if __name__ == "__main__":
    run_script(main)
