"""Records the fixtures of a release into fixtures/VERSION, with that release's programs. See README.md."""

import argparse
import json
import subprocess
import sys
from pathlib import Path

import surface
from api import compile_descriptors
from backups import restored_answers
from build import build, build_java, cargo, check_out
from cluster import Cluster
from go_names import go_facts, read_example
from java_names import java_facts
from machine import HERE, Machine
from recorded_cluster import RecordedCluster
from release import OPENED_AT, RECORDED_AT, TYPESCRIPT_MODULES, Release
from tables import record_branch_tables, record_outboxes
from workload import Workload

PROGRAMS = [
    "sdk/python/example/*.py",
    "sdk/typescript/example/*.ts",
    "examples/python/*.py",
    "proto/proto/**/*.proto",
    "docs/any-language.md",
]
# The test of examples/python and what it imports. A release has only some of these.
EXAMPLE_TESTS = [
    "examples/python/tests/test_examples.py",
    "tests/support/testkit.py",
    "client/testkit/python/testkit.py",
    ".ci/python_examples.py",
    ".ci/ports.py",
]


def record_answers(machine: Machine, release: Release, binary: Path) -> None:
    cluster = RecordedCluster(machine, release, binary)
    cluster.start()
    release.write("answers", cluster.answers())
    if not release.is_first:
        release.write("openapi", json.loads(surface.fetch(machine, 1, "/openapi.json")))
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
    if release.is_first:
        return
    release.pack("programs", sources, PROGRAMS + [name for name in EXAMPLE_TESTS if (sources / name).exists()])
    python = sources / "sdk/python/src"
    modules = ["verdict", *sorted(f"verdict.{path.stem}" for path in python.glob("verdict/[a-z]*.py"))]
    facts = machine.run(sys.executable, "-B", HERE / "python_names.py", *modules, env={"PYTHONPATH": str(python)})
    release.write("python", {"modules": modules, "facts": set(facts.splitlines())})
    files = [sources / f"sdk/typescript/src/{name}.ts" for name in TYPESCRIPT_MODULES]
    facts = machine.run("node", HERE / "typescript_names.mjs", *(files if release.has_version_7 else files[:1]))
    release.write("typescript", set(facts.splitlines()))
    if not release.is_early:
        build_java(sources)
        release.write("java", java_facts(machine, sources))
    if release.has_version_6:
        release.write("go", {"facts": go_facts(sources), "example": read_example(sources)})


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
    # The first two releases do not have this example. Their ledgers and Rust examples are in the repository.
    if not release.is_early:
        ledger = release.folder / "protocol.ledger"
        cargo(sources, "run", "-p", "verdict-protocol", "--example", "record_ledger", str(ledger))
        subprocess.run([sys.executable, HERE / "rust_examples.py", "record", release.version, sources], check=True)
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
