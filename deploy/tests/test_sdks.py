"""Installs the SDKs into empty projects, from their packages and from a git URL, and uses them.

Usage: python test_sdks.py PATH_OF_THE_VERDICT_BINARY

Needs the registries of pip, npm and Cargo. `install_java` in .ci/jobs installs the jars.
"""

import os
import shutil
import sys
import tempfile
import tomllib
import unittest
from pathlib import Path

from common import GIVEN, run
from rig import ROOT
from rig.tiers import only_in_full

PYTHON_COMMITS = """
from verdict.testing import Node
with Node() as node, node.client(deadline=60) as client:
    print(bool(client.transaction().commit()))
"""
# First as a program of its own, then in a program that has imported the SDK.
RUNS_EXAMPLE = """
import os, runpy, subprocess, sys
from verdict.testing import Node
example = sys.argv.pop()
with Node() as node:
    os.environ["VERDICT_NODES"] = node.address
    subprocess.run([sys.executable, example], check=True)
    sys.path.append(os.path.dirname(example))
    runpy.run_path(example)
"""
NODE_COMMITS = """
import { Client } from "verdict-client";
import { startNode } from "verdict-client/testing";
const node = await startNode();
console.log(node.client instanceof Client && (await node.client.transaction().commit()).committed);
await node.stop();
"""
NPM_OPTIONS = ["--no-audit", "--no-fund", "--prefer-offline"]
LICENCE = (ROOT / "LICENSE").read_text()

FOLDER = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="verdict-sdks-")))
REPOSITORY = FOLDER / "verdict"


@only_in_full
def setUpModule():
    """Copies the tracked files into a new repository. With a shallow checkout, pip starts thousands of processes."""
    for name in list(os.environ):
        if name.startswith(("VERDICT_", "GIT_")) or name == "PYTHONPATH":
            del os.environ[name]
    os.environ["VERDICT_BINARY"] = str(GIVEN)
    for name in run("git", "ls-files", "-z", cwd=ROOT).split("\0"):
        if (ROOT / name).is_file():
            (REPOSITORY / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, REPOSITORY / name)
    git = ["git", "-C", REPOSITORY, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    run(*git, "init")
    run(*git, "add", "--all", "--force")
    run(*git, "commit", "--no-gpg-sign", "--no-verify", "--message=Copy the tracked files")


def file_names(folder, pattern="*"):
    return {file.name for file in folder.glob(pattern) if file.is_file()}


class Project(unittest.TestCase):
    def setUp(self):
        self.project = Path(tempfile.mkdtemp(prefix="project-", dir=FOLDER))

    def run_here(self, *command, **variables):
        return run(*command, cwd=self.project, env={**os.environ, **variables})


class Python(Project):
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check")

    @classmethod
    def setUpClass(cls):
        tools, cls.packages = FOLDER / "tools", FOLDER / "packages"
        run(*cls.pip, "install", "--no-compile", "--target", tools, "build", "setuptools")
        build = [sys.executable, "-m", "build", "--no-isolation", "--outdir", cls.packages, REPOSITORY / "sdk/python"]
        run(*build, cwd=FOLDER, env={**os.environ, "PYTHONPATH": str(tools)})

    def install_and_commit(self, *requirements):
        venv = self.project / "venv"
        python = venv / "bin/python"
        run(sys.executable, "-m", "venv", "--without-pip", venv)
        self.run_here(*self.pip, "--python", python, "install", "--no-compile", *requirements)
        (installed,) = venv.glob("lib/*/site-packages/verdict")
        for pattern in ("*", "*/*.py"):
            self.assertEqual(file_names(installed, pattern), file_names(REPOSITORY / "sdk/python/src/verdict", pattern))
        (metadata,) = installed.parent.glob("verdict_client-*.dist-info")
        self.assertEqual((metadata / "licenses/LICENSE").read_text(), LICENCE)
        self.assertEqual(self.run_here(python, "-c", PYTHON_COMMITS), "True\n")
        return python

    def test_the_wheel_beside_the_grpc_examples_and_generated_code(self):
        (wheel,) = self.packages.glob("*.whl")
        examples = REPOSITORY / "examples/python"
        python = self.install_and_commit(wheel, "-r", examples / "requirements.txt")
        self.assertEqual(self.run_here(python, "-c", RUNS_EXAMPLE, examples / "commit.py").split(), ["COMMITTED"] * 2)

        protoc = [python, "-m", "grpc_tools.protoc", f"-I{REPOSITORY}/proto/proto", "verdict/v1/verdict.proto"]
        self.run_here(*protoc, "--python_out=.", "--grpc_python_out=.")
        self.run_here(python, "-c", "from verdict import Client; from verdict.v1 import verdict_pb2_grpc")

    def test_the_sdist(self):
        (sdist,) = self.packages.glob("*.tar.gz")
        self.install_and_commit(sdist)

    def test_a_git_url(self):
        self.install_and_commit(f"git+{REPOSITORY.as_uri()}#subdirectory=sdk/python")


class TypeScript(Project):
    source = REPOSITORY / "sdk/typescript"

    def install_and_commit(self, package):
        (self.project / "package.json").write_text("{}")
        # With these variables a native module can be neither downloaded nor compiled.
        no_native_module = {"npm_config_build_from_source": "true", "CC": "false", "CXX": "false"}
        self.run_here("npm", "install", *NPM_OPTIONS, package, **no_native_module)
        installed = self.project / "node_modules/verdict-client"
        self.assertEqual(file_names(installed, "verdict*"), file_names(self.source, "verdict*"))
        self.assertLessEqual({"index.d.ts", "testing.d.ts"}, file_names(installed / "dist"))
        self.assertEqual((installed / "LICENSE").read_text(), LICENCE)
        self.assertEqual(self.run_here("node", "--input-type=module", "-e", NODE_COMMITS, NO_COLOR="1"), "true\n")

    def test_the_tarball(self):
        run("npm", "ci", "--ignore-scripts", *NPM_OPTIONS, cwd=self.source)
        run("npm", "pack", "--pack-destination", self.project, cwd=self.source)
        (tarball,) = self.project.glob("*.tgz")
        self.install_and_commit(tarball)

    def test_a_git_url(self):
        if [int(part) for part in run("npm", "--version").split(".")[:2]] < [11, 16]:
            self.skipTest("npm before 11.16 ignores allowScripts, and builds better-sqlite3")
        commit = run("git", "rev-parse", "HEAD", cwd=REPOSITORY).strip()
        url = f"git+{REPOSITORY.as_uri()}#{commit}::path:sdk/typescript"
        (self.project / ".npmrc").write_text("allow-git=all\n")
        self.install_and_commit(url)
        # `npm ci` installs what the lock names.
        self.assertIn(f'"resolved": "{url}"', (self.project / "package-lock.json").read_text())


class Rust(Project):
    def test_a_git_url_resolves(self):
        crates = {"verdict-client": [], "verdict-participant": ["postgres"], "verdict-outbox": ["postgres"]}
        manifest = '[package]\nname = "shop"\nedition = "2024"\n[lib]\npath = "lib.rs"\n[dependencies]\n'
        for name, features in crates.items():
            manifest += f'{name} = {{ git = "{REPOSITORY.as_uri()}", features = {features} }}\n'
        (self.project / "Cargo.toml").write_text(manifest)
        # Cargo would keep each run's clone in the user's home.
        home = self.project / "cargo"
        home.mkdir()
        for config in Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")).glob("config*"):
            (home / config.name).symlink_to(config)
        self.run_here("cargo", "generate-lockfile", CARGO_HOME=str(home))
        locked = {package["name"] for package in tomllib.loads((self.project / "Cargo.lock").read_text())["package"]}
        self.assertLessEqual(set(crates), locked)
        self.assertNotIn("verdict-server", locked)


if __name__ == "__main__":
    unittest.main()
