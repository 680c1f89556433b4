"""The released examples in Python and TypeScript run with today's SDKs and server, and the one in Go compiles."""

import re
import subprocess
import sys
import unittest
from pathlib import Path

from cluster import Cluster
from machine import ROOT, Machine
from release import RELEASES_WITH_PROGRAMS, select_for_run
from rig import BINARY
from rig.tiers import IS_FULL

TYPESCRIPT = ROOT / "sdk/typescript"


def read_go_example(sources: Path) -> str:
    """The complete program in the SDK's README."""
    (program,) = re.findall(r"(?s)```go\n(package main\n.*?)```", (sources / "sdk/go/README.md").read_text())
    return str(program)


class Programs(unittest.TestCase):
    def test_the_examples_of_the_sdks(self):
        for release in select_for_run(RELEASES_WITH_PROGRAMS):
            with self.subTest(release=release.version), Machine() as machine:
                release.unpack("programs", machine.folder)
                cluster, seats = Cluster(machine, release, BINARY), machine.address("seats")
                resources = f'[resources]\nrooms = "stream"\npurse = "stream"\nseats = "http://{seats}"\n'
                cluster.configure(resources + '[timeouts]\nvote = "60s"')
                cluster.restart()
                cluster.start_wallet("wallet")
                run = ["participant", "run", "--kind=seats", "--database=seats.db", "--listen", seats]
                machine.serve("seats", BINARY, *run, env=cluster.client_variables())
                booking = [sys.executable, "sdk/python/example/booking.py"]
                for service in ("rooms", "purse"):
                    machine.start(service, *booking, service, env=cluster.client_variables())
                self.run_typescript(machine, cluster.client_variables())
                for room, price, output in [(101, 30, "booked\n"), (102, 300, "not booked: .*alice has 70")]:
                    printed = machine.run(*booking, "book", room, "alice", price, env=cluster.client_variables())
                    self.assertRegex(printed, f"^{output}")

    def run_typescript(self, machine, variables):
        modules = machine.folder / "node_modules"
        modules.mkdir()
        (modules / "verdict-client").symlink_to(TYPESCRIPT)
        (modules / "@types").symlink_to(TYPESCRIPT / "node_modules/@types")
        (machine.folder / "package.json").write_text('{"type": "module"}')
        flags = "--strict --module nodenext --target es2022 --lib es2022 --types node --skipLibCheck".split()
        machine.run(TYPESCRIPT / "node_modules/.bin/tsc", *flags, "sdk/typescript/example/booking.ts")
        printed = machine.run("node", "sdk/typescript/example/booking.js", env=variables)
        self.assertRegex(printed, "^bus 9, seat 1: booked\nbus 9, seat 2: not booked: .*carol has 220.00")

    def test_the_examples_without_an_sdk(self):
        for release in select_for_run(RELEASES_WITH_PROGRAMS):
            with self.subTest(release=release.version), Machine() as machine:
                release.unpack("programs", machine.folder)
                # They load their own verdict.proto as the package `verdict`, which must hide the installed SDK.
                protos = machine.folder / "proto/proto"
                (protos / "verdict/__init__.py").touch()
                script = machine.folder / "examples/python/tests/test_examples.py"
                variables = {"PYTHONPATH": f"{protos}:{machine.folder}/tests/support"}
                printed = machine.run(sys.executable, script, BINARY, env=variables)
                self.assertIn(": ok", printed)

    def test_the_example_of_go_compiles(self):
        for release in RELEASES_WITH_PROGRAMS:
            with self.subTest(release=release.version), Machine() as machine:
                release.unpack("programs", machine.folder)
                example = read_go_example(machine.folder)
                # The tests of the SDK compile and run today's example.
                if example == read_go_example(ROOT):
                    continue
                if not IS_FULL:
                    self.skipTest("builds the SDK's dependencies: set VERDICT_TEST_FULL=1")
                (machine.folder / "main.go").write_text(example)
                build = ["go", "build", "-o", machine.folder / "example", machine.folder / "main.go"]
                subprocess.run(build, cwd=ROOT / "sdk/go", check=True)


if __name__ == "__main__":
    unittest.main()
