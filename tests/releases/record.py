"""Records the fixtures of a release into fixtures/VERSION, with that release's programs. See README.md."""

import argparse
import json
from pathlib import Path

import rust_examples
import spring_properties
import surface
from api import compile_descriptors, fetch
from backups import restored_answers
from build import build, cargo, check_out
from cluster import Cluster
from machine import Machine
from recorded_cluster import RecordedCluster
from release import OPENED_AT, RECORDED_AT, Release
from tables import record_branch_tables, record_outboxes
from workload import Workload

PROGRAMS = [
    "sdk/python/example/*.py",
    "sdk/typescript/example/*.ts",
    "sdk/go/README.md",
    "examples/python/*.py",
    "proto/proto/**/*.proto",
    "docs/any-language.md",
    # The test of examples/python, and what it imports.
    "examples/python/tests/test_examples.py",
    "tests/support/**/*.py",
]


def record_answers(machine: Machine, release: Release, binary: Path) -> None:
    cluster = RecordedCluster(machine, release, binary)
    cluster.start()
    release.write("answers", cluster.answers())
    if not release.is_first:
        release.write("openapi", json.loads(fetch(machine, 1, "/openapi.json")))
    cluster.finish_work()
    release.write("results", cluster.results())
    if not release.is_first:
        exposition = surface.scrape(cluster)
        release.write("metrics", surface.metric_facts(machine.run(binary, "metrics", "list"), exposition))
    release.write("outputs", surface.output_facts(cluster))


def record_interfaces(machine: Machine, release: Release, binary: Path, sources: Path) -> None:
    release.write_bytes("api.binpb", compile_descriptors(sources))
    release.write("commands", surface.command_facts(machine, binary))
    release.write("keys", surface.configuration_keys((sources / "examples/node.toml").read_text()))


def record_programs(release: Release, sources: Path) -> None:
    release.pack("programs", sources, PROGRAMS)
    rust_examples.record(release, sources)
    spring_properties.record(release, sources)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", help="such as 0.1.4. The table in docs/upgrading.md must name its commit")
    parser.add_argument("--binary", type=Path, help="the release's `verdict`, if it is built already")
    arguments = parser.parse_args()
    release = Release(arguments.version)
    try:
        commit = release.commit
    except LookupError as error:
        parser.error(str(error))
    if release.folder.exists():
        parser.error(f"{release.folder} exists: move it away to record the release again")
    sources = check_out(commit)
    binary = (arguments.binary or build(sources)).resolve()
    release.folder.mkdir(parents=True)
    # The first two releases do not have this example. Their ledgers are in the repository.
    if not release.is_early:
        ledger = release.folder / "protocol.ledger"
        cargo(sources, "run", "-p", "verdict-protocol", "--example", "record_ledger", str(ledger))
    if release.has_supported_programs:
        record_programs(release, sources)
    with Machine() as machine:
        record_interfaces(machine, release, binary, sources)
        if not release.is_first:
            record_outboxes(machine, release, binary)
    with Machine(RECORDED_AT) as machine:
        Workload(Cluster(machine, release, binary)).record(sources)
    with Machine() as machine:
        record_branch_tables(machine, release, sources)
    with Machine(OPENED_AT) as machine:
        record_answers(machine, release, binary)
    if not release.is_early:
        with Machine(OPENED_AT) as machine:
            release.write("restored", restored_answers(RecordedCluster(machine, release, binary)))
    if release.has_version_6:
        with Machine(OPENED_AT) as machine:
            release.write("followed", restored_answers(RecordedCluster(machine, release, binary), following=True))
    print(f"recorded {release.folder}")


if __name__ == "__main__":
    main()
