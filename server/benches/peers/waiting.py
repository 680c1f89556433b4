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

ROUNDS = 3
# Long enough for a snapshot.
ROUND_TIME = "20s"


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


def measure_rates(processes: Processes, binary: Path, cluster: servers.Verdict) -> list[float]:
    bench: list[str | Path] = [binary, "bench", "--node", cluster.addresses, "--work", "sagas", "-o", "json"]
    return [json.loads(processes.run("driver", [*bench, "--duration", ROUND_TIME], 600))["rate"] for _ in range(ROUNDS)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--verdict", type=executable, required=True, metavar="BINARY", help="a release build")
    parser.add_argument("--sagas", type=int, default=100_000, metavar="COUNT")
    arguments = parser.parse_args()
    binary, count = arguments.verdict, arguments.sagas
    isolate(lambda: None)
    with new_processes() as processes:
        cluster = servers.Verdict(processes, binary)
        processes.run("admin", [binary, "resource", "add", "approval", "signal", "--node", cluster.addresses], 60)
        alone = measure_rates(processes, binary, cluster)
        # The first third takes the memory that the other work has freed.
        start_sagas(cluster.leader(), range(count // 3))
        before = read_memory(cluster)
        start_sagas(cluster.leader(), range(count // 3, count))
        growth = [late - early for early, late in zip(before, read_memory(cluster), strict=True)]
        growth = [each // (count - count // 3) for each in growth]
        print(f"bytes for each: {growth.pop(cluster.leader() - 1)} at the leader, {max(growth)} at a follower")
        term = cluster.term()
        beside = measure_rates(processes, binary, cluster)
        print(f"short sagas a second: {[round(it) for it in alone]} alone, {[round(it) for it in beside]} beside them")
        ratio = statistics.median(beside) / statistics.median(alone)
        print(f"ratio of the medians: {ratio:.2f}; elections: {cluster.term() - term}")


if __name__ == "__main__":
    run_script(main)
