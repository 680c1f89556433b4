"""Measures Verdict in turns with other systems, and prints a Markdown table. README.md has the method."""

import argparse
import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

import install
import seata
from arguments import executable, output_file, positive
from measure import EARLIER, NODE_ENLISTING, NODE_LIBRARIES, UNNAMED, Load, Sample, measure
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
    "sagas-postgres": "sagas of three writes to PostgreSQL, Node, 64 clients",
    "transfers-java": "transfers, Java, 16 threads",
    "transfers-java-services": "transfers between two services, Java, 16 threads",
    "transfers-java-delay": "transfers, Java, one thread, 1 ms on each link",
    "transfers-java-hot": "transfers from one hot row, Java, 16 threads, 1 ms on each link",
    "transfers-java-local": "transfers within one database, Java, 16 threads",
    "transfers-java-shared": "transfers both ways among ten accounts, Java, 16 threads",
    "transfers-java-names": "transfers with named branches, Java, 16 threads",
    "transfers-quarkus": "transfers under Narayana, as in Quarkus, 16 threads",
    "transfers": "transfers, Rust, 64 clients",
    "transfers-go": "transfers, Go, 64 clients",
    "transfers-node": "transfers, Node, 16 clients",
    **{f"transfers-node-{name}": f"transfers that join, Node, {name}, 16 clients" for name in NODE_LIBRARIES},
    "transfers-python": "transfers, Python, 8 threads",
    "transfers-python-1": "transfers, Python, one thread",
    "transfers-python-asyncio": "transfers, Python with asyncio, 8 tasks",
    "transfers-python-async-sessions": "transfers, Python with AsyncSession, 8 tasks",
    "transfers-python-session-table": "transfers to a branch table with a Session, Python, 8 threads",
    "transfers-python-async-table": "transfers to a branch table with an AsyncSession, Python, 8 tasks",
    "transfers-names": "transfers with named branches, Rust, 64 clients",
    "transfers-go-names": "transfers with named branches, Go, 64 clients",
    "transfers-node-names": "transfers with named branches, Node, 16 clients",
    "transfers-python-names": "transfers with named branches, Python, 8 threads",
    "votes": "votes brought along",
    "streams": "participants on streams",
    "endpoints": "participants at endpoints",
    "votes-1": "votes brought along, one client",
    "votes-500": "votes brought along, 500 a second",
    "sagas": "sagas of three empty steps, Node",
}


def beside(row: str, peer: str, clients: int, goal: float | None = None) -> Pair:
    work = row.removesuffix("-1").removesuffix("-names")
    return Pair(row, Load("Verdict", work, clients), Load(peer, "puts" if peer == "etcd" else work, clients), goal)


PAIRS = [
    beside("sagas-postgres", "DTM", 64, 1.3),
    beside("sagas-postgres", "Restate", 64),
    beside("transfers-java", "Narayana", 16, 0.8),
    beside("transfers-java", "Atomikos", 16, 1),
    *(beside("transfers-java", mode, 16, 2) for mode in seata.MODES),
    *(beside("transfers-java-services", mode, 16, 2) for mode in seata.MODES),
    beside("transfers-java-delay", "Narayana", 1, 1),
    beside("transfers-java-hot", "Narayana", 16, 1),
    beside("transfers-java-local", "Narayana", 16, 1),
    beside("transfers-java-shared", "Narayana", 16, 5),
    beside("transfers-java-names", UNNAMED, 16, 0.95),
    Pair(
        "transfers-quarkus",
        Load("Verdict as in Quarkus", "transfers-java", 16),
        Load("Verdict", "transfers-java", 16),
        0.9,
    ),
    beside("transfers", "drivers alone", 64, 0.6),
    beside("transfers-go", "drivers alone", 64, 0.6),
    beside("transfers-node", "drivers alone", 16, 0.6),
    *(beside(f"transfers-node-{name}", NODE_ENLISTING, 16, 0.9) for name in NODE_LIBRARIES),
    beside("transfers-python", "drivers alone", 8, 0.45),
    beside("transfers-python-1", "drivers alone", 1, 0.5),
    *(
        Pair(row, Load("Verdict", row, 8), Load("Verdict with PyMySQL", existing, 8), 0.9)
        for row, existing in [
            ("transfers-python-asyncio", "transfers-python"),
            ("transfers-python-async-sessions", "transfers-python-sessions"),
            ("transfers-python-session-table", "transfers-python-table"),
            ("transfers-python-async-table", "transfers-python-table"),
        ]
    ),
    beside("transfers-names", UNNAMED, 64, 0.95),
    beside("transfers-go-names", UNNAMED, 64, 0.95),
    beside("transfers-node-names", UNNAMED, 16, 0.95),
    beside("transfers-python-names", UNNAMED, 8, 0.95),
    beside("votes", "etcd", 64, 3),
    beside("streams", "etcd", 64, 2),
    beside("endpoints", "etcd", 64, 1.1),
    beside("votes-1", "etcd", 1, 1.3),
    Pair("votes-500", Load("Verdict", "votes", rate=500), Load(EARLIER, "votes", rate=500)),
    beside("sagas", "DTM", 64),
    beside("sagas", "Restate", 64, 8),
]
PEERS = [*install.INSTALLERS, "Narayana", "Atomikos"]


def parse_arguments() -> tuple[argparse.Namespace, list[Pair]]:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--verdict", type=executable, required=True, metavar="BINARY", help="a release build of verdict")
    add("--earlier", type=executable, metavar="BINARY", help="an earlier release, for the row votes-500")
    add("--rounds", type=positive, default=3, help="default: 3")
    add("--seconds", type=positive, default=20, help="length of a measurement after its warm-up; default: 20")
    add("--only", nargs="+", choices=TITLES, metavar="ROW", help=f"some of: {', '.join(TITLES)}")
    add("--without", nargs="+", choices=PEERS, default=[], help="leave these peers out")
    add("--json", type=output_file, metavar="FILE", help="write the results with each round")
    add("--plot", type=output_file, metavar="FILE.svg", help="draw the results")
    arguments = parser.parse_args()
    rows = arguments.only or TITLES
    has_rust = any(row in rows for row in ("transfers", "transfers-names"))
    if has_rust and not arguments.verdict.with_name("verdict-bench-transfers").exists():
        parser.error("transfers in Rust need verdict-bench-transfers beside the binary")
    pairs = [pair for pair in PAIRS if pair.row in rows and pair.peer.product not in arguments.without]
    if not arguments.earlier:
        if "votes-500" in (arguments.only or ()):
            parser.error("the row votes-500 needs --earlier")
        pairs = [pair for pair in pairs if pair.peer.system != EARLIER]
    if not pairs:
        parser.error("--without leaves no row to measure")
    return arguments, pairs


def install_peers(pairs: list[Pair]) -> None:
    for peer, install_peer in install.INSTALLERS.items():
        if any(pair.peer.product == peer for pair in pairs):
            try:
                install_peer()
            except (Failure, OSError) as error:
                raise Failure(f"cannot install {peer}: {error}. `--without {peer}` measures the others") from None
    for language, install_drivers in install.DRIVER_INSTALLERS.items():
        if any(pair.verdict.language == language for pair in pairs):
            install_drivers()


def measure_again_if_peer_fails(load: Load, verdict: Path, seconds: int) -> Sample:
    try:
        return measure(load, verdict, seconds)
    except Failure as failure:
        if load.is_verdict:
            raise
        progress(f"{load.system} failed, and is measured once more: {failure}")
        return measure(load, verdict, seconds)


def measure_in_turns(
    pairs: list[Pair], verdict: Path, earlier: Path, rounds: int, seconds: int
) -> dict[Load, list[Sample]]:
    samples: dict[Load, list[Sample]] = {load: [] for pair in pairs for load in (pair.verdict, pair.peer)}
    for number in range(1, rounds + 1):
        # Every second round runs backwards, so that a machine that slows down favours no system.
        for load in list(samples)[:: 1 if number % 2 else -1]:
            sample = measure_again_if_peer_fails(load, earlier if load.system == EARLIER else verdict, seconds)
            samples[load].append(sample)
            what = f"{load.system}, {load.work}, " + (
                f"{load.rate} a second" if load.rate else f"{load.clients} at a time"
            )
            figures = f"{sample.rate:,.1f}/s, p99 {sample.p99_ms:,.1f} ms"
            figures += f", processor {sample.processor_ms:.2f} ms" if sample.processor_ms else ""
            progress(f"round {number} of {rounds}: {what}: {figures}")
    return samples


def main() -> None:
    arguments, pairs = parse_arguments()
    isolate(lambda: install_peers(pairs))
    rounds, seconds = arguments.rounds, arguments.seconds
    samples = measure_in_turns(pairs, arguments.verdict, arguments.earlier, rounds, seconds)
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
