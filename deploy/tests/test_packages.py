"""Installs each package outside the checkout, and uses it.

Usage: python test_packages.py FOLDER    the packages that package.py wrote there; each runs the demo
       python test_packages.py BINARY    packs it first; only the wheel runs the demo
"""

import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from common import GIVEN, run
from rig import ROOT
from rig.ports import free_ports
from rig.tiers import only_in_full

PACK = [sys.executable, ROOT / "deploy/package.py"]
KINDS = ["tar.gz", "deb", "whl"]
WITH_DEMO = KINDS if GIVEN.is_dir() else ["whl"]
USES_SDK = """
from verdict.testing import Node
with Node() as node, node.client(deadline=60) as client:
    assert client.transaction().commit()
"""


@only_in_full
class Packages(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.packages = GIVEN
        if GIVEN.is_file():
            cls.packages = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
            run(*PACK, "--binary", GIVEN, "--out", cls.packages, "--compression=0", "--max-mb=1000")

    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # Neither Rust nor another `verdict` can be found.
        self.outside = {"cwd": self.folder, "env": {"PATH": str(self.folder), "HOME": str(self.folder)}}

    def find_package(self, kind):
        (package,) = self.packages.glob(f"*.{kind}")
        return package

    def check_program(self, kind, program):
        commit = re.search(r"commit (\w+)", run(program, "--version", **self.outside))[1]
        self.assertIn(commit, self.find_package(kind).name)
        self.assertNotIn(".symtab", run("readelf", "--sections", program))
        for feature in (b"librdkafka", b"opentelemetry.proto.collector.trace"):
            self.assertTrue(feature in program.read_bytes(), feature)
        if kind in WITH_DEMO:
            self.assertIn("The audit passed.", run(program, "demo", **self.outside))

    def test_the_tar_file(self):
        run("tar", "-xf", self.find_package("tar.gz"), "-C", self.folder, "--strip-components=1")
        program = self.folder / "bin/verdict"
        self.check_program("tar.gz", program)
        complete = "source $0; COMP_WORDS=(verdict doc) COMP_CWORD=1; _verdict verdict doc verdict; echo $COMPREPLY"
        script = self.folder / "share/bash-completion/completions/verdict"
        self.assertEqual(run("bash", "-c", complete, script), "doctor\n")

        out = self.folder / "refused"
        for binary, error in [(program, "the limit is 1 MB"), (sys.executable, "of Verdict"), (out / "x", "No such")]:
            self.assertIn(error, run(*PACK, "--binary", binary, "--out", out, "--max-mb=1", fails=True))
            self.assertEqual(list(out.iterdir()), [])

    def test_the_debian_package(self):
        package, root = self.find_package("deb"), self.folder
        depends = run("dpkg-deb", "--field", package, "Depends").strip()
        for library in ("libc6", "libssl", "zlib1g"):
            self.assertRegex(depends, rf"{library}\w* \(>= ")
        # The empty root has no packages, so this system must meet the dependencies.
        run("dpkg-checkbuilddeps", "-I", "-d", depends, os.devnull)
        for name in ("etc", "var/lib/dpkg", "var/lib/verdict"):
            (root / name).mkdir(parents=True)
        dpkg = ["fakeroot", "dpkg", f"--root={root}", f"--log={root}/log", "--force-script-chrootless,depends,bad-path"]
        for _ in ("install", "upgrade"):
            run(*dpkg, "--install", package)
        unit = root / "usr/lib/systemd/system/verdict.service"
        user = re.search(r"^User=(.*)", unit.read_text(), re.M)[1]
        self.assertRegex((root / "etc/passwd").read_text(), rf"(?m)^{user}:")
        self.check_program("deb", root / "usr/bin/verdict")

        # What the unit needs from a system.
        (root / "bin").mkdir()
        shutil.copy("/bin/sh", root / "bin")
        unit.with_name("sysinit.target").write_text("[Unit]\n")
        for each in (unit, unit.with_name("verdict-backup.service")):
            run("systemd-analyze", "verify", f"--root={root}", "--recursive-errors=no", each)
        self.assertEqual(list(root.glob("**/*.wants/*")), [], "no unit is enabled")

        data = root / "var/lib/verdict/data"
        data.touch()
        run(*dpkg, "--purge", "verdict")
        self.assertFalse((root / "usr/bin/verdict").exists())
        self.assertTrue(data.exists())

    def test_the_wheel_beside_the_sdk(self):
        wheel, venv = self.find_package("whl"), self.folder / "venv"
        self.assertTrue(wheel.name.endswith(f"-linux_{platform.machine()}.whl"))
        sdk = shutil.copytree(ROOT / "sdk/python", self.folder / "sdk", ignore=shutil.ignore_patterns("build", "tests"))
        run(sys.executable, "-m", "venv", "--without-pip", venv)
        python, program = venv / "bin/python", venv / "bin/verdict"
        pip = [sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check"]
        run(*pip, "install", "--no-compile", wheel, sdk)
        self.check_program("whl", program)
        run(python, "-c", USES_SDK, **self.outside)

        command = [program, "dev", "--port", str(free_ports(9)[0])]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **self.outside) as dev:
            try:
                nodes = dev.stdout.readline().strip().removeprefix("export VERDICT_NODES=")
                run(program, "tx", "commit", "seats=bus 42, seat 7", "--node", nodes, "--timeout=60s", **self.outside)
            finally:
                dev.send_signal(signal.SIGINT)
                dev.communicate(timeout=60)

        run(*pip, "uninstall", "--yes", "verdict-server")
        self.assertIn("found no program verdict", run(python, "-c", USES_SDK, fails=True, **self.outside))


if __name__ == "__main__":
    unittest.main()
