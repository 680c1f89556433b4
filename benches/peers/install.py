"""Installs the peers and builds the drivers. A stamp in each folder records what it contains."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from processes import Command, Failure, progress

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
PEERS = ROOT / "target/peers"
SDK = ROOT / "sdk/typescript"
DRIVERS = HERE / "node"
JAVA = ROOT / "sdk/java"
JAVA_DRIVERS = HERE / "java/target"

VERSIONS = {"etcd": "3.7.4", "Restate": "1.8.1", "DTM": "1.19.0", "Seata": "2.0.0"}

PYTHON = PEERS / "python/bin/python"
ETCD = PEERS / "etcd/etcd"
ETCD_LOAD = PEERS / "etcd-load"
SEATA = PEERS / "seata"
DTM = PEERS / "dtm/dtm"
DTM_SCHEMA = PEERS / "dtm/dtmsvr.storage.postgres.sql"

# Restate's package has an install script that reports to its makers.
NPM_OPTIONS = ["--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]


def restate_server() -> Path:
    """The program itself: the package's command would keep a Node process beside it."""
    for program in PEERS.glob("restate/node_modules/@restatedev/restate-server-*/bin/restate-server"):
        return program
    raise Failure(f"npm installed no Restate server for this platform: remove {PEERS / 'restate'} and try again")


def run(command: Command, folder: Path, **env: str) -> None:
    if subprocess.run(command, cwd=folder, env={**os.environ, **env}, stdout=sys.stderr).returncode != 0:
        raise Failure(f"`{' '.join(map(str, command))}` failed")


def npm(folder: Path, *arguments: str) -> None:
    run(["npm", *arguments], folder)


def is_installed(folder: Path, version: str) -> bool:
    stamp = folder / ".peers"
    return stamp.exists() and stamp.read_text() == version


@contextmanager
def installing(folder: Path, version: str) -> Iterator[Path]:
    progress(f"installing {folder.relative_to(ROOT)}")
    if folder.exists():
        shutil.rmtree(folder)
    folder.mkdir(parents=True)
    yield folder
    (folder / ".peers").write_text(version)


def install_node_drivers() -> None:
    lock = (DRIVERS / "package-lock.json").read_text()
    if not is_installed(DRIVERS / "node_modules", lock):
        with installing(DRIVERS / "node_modules", lock) as folder:
            npm(DRIVERS, "ci", *NPM_OPTIONS)
            # Not a dependency: the lock file would have to follow each change of the SDK's package.json.
            (folder / "verdict-client").symlink_to(os.path.relpath(SDK, folder))
    if not (SDK / "node_modules").exists():
        npm(SDK, "ci", *NPM_OPTIONS)
    # This also generates the clients of Prisma.
    npm(SDK, "run", "--silent", "build:test")


def install_python_drivers() -> None:
    libraries = ["psycopg[binary]", "pymysql", "asyncmy", "sqlalchemy[asyncio]"]
    version = f"{libraries} for {ROOT}"
    if not is_installed(PEERS / "python", version):
        with installing(PEERS / "python", version) as folder:
            run([sys.executable, "-m", "venv", folder], PEERS)
            run([PYTHON, "-m", "pip", "install", "--quiet", *libraries, "--editable", ROOT / "sdk/python"], PEERS)


def install_java_drivers() -> None:
    run(["mvn", "--batch-mode", "--quiet", "-Ppeers", "package", "-DskipTests", "-pl", ":peers", "-am"], JAVA)


def install_go_drivers() -> None:
    run(["go", "build", "-o", PEERS / "transfers-go", "./cmd/transfers"], ROOT / "sdk/go/tests")


def java_class_path() -> str:
    return f"{JAVA_DRIVERS}/classes:{(JAVA_DRIVERS / 'classpath').read_text()}"


def install_etcd() -> None:
    version = VERSIONS["etcd"]
    if not is_installed(PEERS / "etcd", version):
        # Distributions have old releases, and `go install` refuses a module that has replacements.
        with installing(PEERS / "etcd", version) as folder:
            server = "go.etcd.io/etcd/server/v3"
            run(["go", "mod", "init", "peer"], folder)
            run(["go", "get", f"{server}@v{version}"], folder)
            run(["go", "build", "-o", ETCD, server], folder)
    run(["go", "build", "-o", ETCD_LOAD, "."], HERE / "etcd")


def install_restate() -> None:
    version = VERSIONS["Restate"]
    if not is_installed(PEERS / "restate", version):
        with installing(PEERS / "restate", version) as folder:
            npm(folder, "install", "--prefix", ".", *NPM_OPTIONS, f"@restatedev/restate-server@{version}")


def install_seata() -> None:
    poms = sorted((HERE / "seata").glob("*.xml"))
    version = "".join(pom.read_text() for pom in poms)
    if not is_installed(SEATA, version):
        with installing(SEATA, version) as folder:
            for pom in poms:
                goal = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
                options = [
                    "--batch-mode",
                    "--quiet",
                    "-DincludeScope=runtime",
                    f"-DoutputDirectory={folder / pom.stem}",
                ]
                run(["mvn", *options, "--file", pom, goal], folder)


def check_dtm() -> None:
    if not (DTM.exists() and DTM_SCHEMA.exists()):
        raise Failure(
            f"put the program {DTM.name} of release {VERSIONS['DTM']} and its {DTM_SCHEMA.name} into {DTM.parent}"
        )


INSTALLERS = {"etcd": install_etcd, "Restate": install_restate, "DTM": check_dtm, "Seata": install_seata}
DRIVER_INSTALLERS = {
    "node": install_node_drivers,
    "python": install_python_drivers,
    "java": install_java_drivers,
    "go": install_go_drivers,
}
