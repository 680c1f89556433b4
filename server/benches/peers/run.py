"""Measures Verdict in turns with etcd, Restate and DTM, and prints a Markdown table. README.md has the method."""

import argparse
import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

import install
from arguments import executable, output_file, positive
from measure import Load, Sample, measure, measure_transfers
from processes import Failure, isolate, progress, run_script
from report import Comparison, Series, draw_plot, format_table


@dataclass(frozen=True)
class Pair:
    """Verdict's load beside a peer's, and the ratio of their rates that Verdict aims at."""

    row: str
    verdict: Load
    peer: Load
    goal: float | None = None


TITLES = {
    "votes": "votes brought along",
    "streams": "participants on streams",
    "endpoints": "participants at endpoints",
    "votes-1": "votes brought along, one client",
    "sagas": "sagas of three empty steps, from Node",
    "sagas-postgres": "sagas of three writes to PostgreSQL, from Node",
    "transfers": "transfers from PostgreSQL to MariaDB, from Rust",
    "transfers-node": "transfers from Node, 16 clients",
    "transfers-python": "transfers from Python, 8 threads",
    "transfers-python-1": "transfers from Python, one thread",
}
TRANSFERS = Pair("transfers", Load("Verdict", "transfers"), Load("plain client", "transfers"), 0.6)
PAIRS = [
    Pair("votes", Load("Verdict", "votes"), Load("etcd", "puts"), 4),
    Pair("streams", Load("Verdict", "streams"), Load("etcd", "puts"), 2.5),
    Pair("endpoints", Load("Verdict", "endpoints"), Load("etcd", "puts"), 1.2),
    Pair("votes-1", Load("Verdict", "votes", clients=1), Load("etcd", "puts", clients=1), 1.3),
    Pair("sagas", Load("Verdict", "sagas"), Load("Restate", "sagas"), 8),
    Pair("sagas", Load("Verdict", "sagas"), Load("DTM", "sagas")),
    Pair("sagas-postgres", Load("Verdict", "sagas-postgres"), Load("Restate", "sagas-postgres")),
    Pair("sagas-postgres", Load("Verdict", "sagas-postgres"), Load("DTM", "sagas-postgres"), 1.2),
    TRANSFERS,
    Pair("transfers-node", Load("Verdict", "transfers-node", 16), Load("plain client", "transfers-node", 16), 0.6),
    Pair("transfers-python", Load("Verdict", "transfers-python", 8), Load("plain client", "transfers-python", 8), 0.55),
    Pair(
        "transfers-python-1", Load("Verdict", "transfers-python", 1), Load("plain client", "transfers-python", 1), 0.5
    ),
]


def parse_arguments() -> tuple[argparse.Namespace, list[Pair]]:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--verdict", type=executable, required=True, metavar="BINARY", help="a release build of verdict")
    add("--transfers", type=executable, metavar="EXECUTABLE", help="the benchmark `transfers`, for its row")
    add("--rounds", type=positive, default=3, help="default: 3")
    add("--seconds", type=positive, default=20, help="length of a measurement after its warm-up; default: 20")
    add("--only", nargs="+", choices=TITLES, metavar="ROW", help=f"some of: {', '.join(TITLES)}")
    add("--without", nargs="+", choices=install.INSTALLERS, default=[], help="leave these peers out")
    add("--json", type=output_file, metavar="FILE", help="write the results with each round")
    add("--plot", type=output_file, metavar="FILE.svg", help="draw the results")
    arguments = parser.parse_args()
    rows = arguments.only or [row for row in TITLES if row != "transfers" or arguments.transfers]
    if "transfers" in rows and not arguments.transfers:
        parser.error("the row transfers needs --transfers")
    pairs = [pair for pair in PAIRS if pair.row in rows and pair.peer.system not in arguments.without]
    if not pairs:
        parser.error("--without leaves no row to measure")
    return arguments, pairs


def install_peers(pairs: list[Pair]) -> None:
    for peer, install_peer in install.INSTALLERS.items():
        if any(pair.peer.system == peer for pair in pairs):
            try:
                install_peer()
            except (Failure, OSError) as error:
                raise Failure(f"cannot install {peer}: {error}. `--without {peer}` measures the others") from None
    if any(pair.verdict.is_from_node for pair in pairs):
        install.install_node_drivers()
    if any(pair.verdict.work == "transfers-python" for pair in pairs):
        install.install_python_drivers()


def measure_in_turns(pairs: list[Pair], verdict: Path, rounds: int, seconds: int) -> dict[Load, list[Sample]]:
    samples: dict[Load, list[Sample]] = {load: [] for pair in pairs for load in (pair.verdict, pair.peer)}
    for number in range(1, rounds + 1):
        # Every second round runs backwards, so that a machine that slows down favours no system.
        for load in list(samples)[:: 1 if number % 2 else -1]:
            sample = measure(load, verdict, seconds)
            samples[load].append(sample)
            what = f"{load.system}, {load.work}, {load.clients} at a time"
            progress(f"round {number} of {rounds}: {what}: {sample.rate:,.0f}/s, p99 {sample.p99_ms:,.1f} ms")
    return samples


def main() -> None:
    arguments, pairs = parse_arguments()
    isolate(lambda: install_peers(pairs))
    rounds, seconds = arguments.rounds, arguments.seconds
    if not arguments.only and not arguments.transfers:
        progress("left out the row transfers: it needs --transfers")

    samples = measure_in_turns([pair for pair in pairs if pair != TRANSFERS], arguments.verdict, rounds, seconds)
    if TRANSFERS in pairs:
        progress("measuring transfers")
        medians = measure_transfers(arguments.transfers, seconds, TRANSFERS.verdict.clients, rounds)
        samples |= {load: [medians[load.system]] for load in (TRANSFERS.verdict, TRANSFERS.peer)}
    series = {load: Series.of(load.system, each) for load, each in samples.items()}
    results = [
        Comparison(pair.row, TITLES[pair.row], series[pair.verdict], series[pair.peer], pair.goal) for pair in pairs
    ]

    print(format_table(results))
    processors = len(os.sched_getaffinity(0))
    if arguments.json:
        rows = [{**asdict(each), "ratio": each.ratio} for each in results]
        method = {"rounds": rounds, "seconds": seconds, "processors": processors, "versions": install.VERSIONS}
        arguments.json.write_text(json.dumps({**method, "rows": rows}, indent=2) + "\n")
    if arguments.plot:
        caption = f"Medians of {rounds} × {seconds} s. Servers and clients share {processors} processors."
        arguments.plot.write_text(draw_plot(results, caption), encoding="utf-8")


if __name__ == "__main__":
    run_script(main)
