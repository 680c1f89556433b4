"""Starts PostgreSQL, Verdict and both services in a temporary folder, and places some orders."""

import argparse
import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
LIBRARIES = ["fastapi", "httpx", "psycopg[binary,pool]", "uvicorn"]
TABLES = {
    "orders": "CREATE TABLE customer (name text, balance int); INSERT INTO customer VALUES ('alice', 100), ('bob', 20)",
    "stock": "CREATE TABLE product AS SELECT 'lamp' AS name, 30 AS price, 2 AS items",
}
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def install_python() -> Path:
    """Returns an interpreter that has the SDK and the libraries."""
    imports = "import fastapi, httpx, psycopg_pool, uvicorn, verdict"
    if subprocess.run([sys.executable, "-c", imports], stderr=subprocess.DEVNULL).returncode == 0:
        return Path(sys.executable)
    python = ROOT / "target/shop/bin/python"
    subprocess.run([sys.executable, "-m", "venv", python.parents[1]], check=True)
    subprocess.run([python, "-m", "pip", "install", "--quiet", ROOT / "sdk/python", *LIBRARIES], check=True)
    return python


def install_node(folder: Path) -> None:
    """The SDK's own folder has Express and pg too."""
    sdk = ROOT / "sdk/typescript"
    if not (sdk / "dist").exists():
        subprocess.run(["npm", "ci", "--ignore-scripts"], cwd=sdk, check=True)
        subprocess.run(["npm", "run", "build"], cwd=sdk, check=True)
    modules = folder / "node_modules"
    modules.mkdir()
    (modules / "verdict-client").symlink_to(sdk)
    for library in ("express", "pg"):
        (modules / library).symlink_to(sdk / "node_modules" / library)
    shutil.copy(HERE / "stock.mjs", folder)


def find_program(name: str) -> str:
    """Debian keeps PostgreSQL's programs outside of PATH."""
    folders = [os.environ["PATH"], *sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")), reverse=True)]
    return shutil.which(name, path=os.pathsep.join(folders)) or sys.exit(f"{name} is missing: see README.md")


def wait_for_port(port: int, process: subprocess.Popen[bytes]) -> None:
    while process.poll() is None:
        with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.1)
    sys.exit(f"{process.args!r} has failed")


class Shop:
    def __init__(self, stack: contextlib.ExitStack, port: int) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._verdict_port = port
        self._database_port, self._stock_port, self.orders_port = range(port + 9, port + 12)

    def _url(self, database: str) -> str:
        return f"postgres://postgres@127.0.0.1:{self._database_port}/{database}"

    def sql(self, database: str, statement: str) -> str:
        command = [find_program("psql"), "-XAtq", self._url(database), "-c", statement]
        return subprocess.check_output(command, text=True).strip()

    def start_databases(self) -> None:
        data = self._folder / "postgres"
        data.mkdir()
        # PostgreSQL does not run as root.
        user = "nobody" if os.geteuid() == 0 else None
        if user:
            self._folder.chmod(0o755)
            shutil.chown(data, user)

        def run(program: str, *arguments: str) -> None:
            command = [find_program(program), f"--pgdata={data}", *arguments]
            subprocess.run(command, user=user, cwd=data, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "--username=postgres", "--auth=trust", "--no-sync")
        options = f"-c max_prepared_transactions=100 -h 127.0.0.1 -p {self._database_port} -k ''"
        run("pg_ctl", "start", f"--log={data}/log", f"--options={options}")
        self._stack.callback(run, "pg_ctl", "stop", "--mode=immediate")
        for database, tables in TABLES.items():
            self.sql("postgres", f"CREATE DATABASE {database}")
            self.sql(database, tables)

    def _start(self, command: list[str], port: int, **variables: str) -> None:
        process = subprocess.Popen(command, cwd=self._folder, env=os.environ | variables, stdout=subprocess.DEVNULL)
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        wait_for_port(port, process)

    def start_services(self, verdict: str) -> None:
        python = str(install_python())
        install_node(self._folder)
        resources = [f"--resource={database}={self._url(database)}" for database in TABLES]
        self._start([verdict, "dev", f"--port={self._verdict_port}", *resources], self._verdict_port)
        nodes = ",".join(f"127.0.0.1:{self._verdict_port + node}" for node in range(3))
        self._start(
            ["node", "stock.mjs"],
            self._stock_port,
            VERDICT_NODES=nodes,
            DATABASE_URL=self._url("stock"),
            PORT=str(self._stock_port),
        )
        options = [f"--app-dir={HERE}", f"--port={self.orders_port}", "--log-level=error"]
        self._start(
            [python, "-Bm", "uvicorn", *options, "orders:app"],
            self.orders_port,
            VERDICT_NODES=nodes,
            DATABASE_URL=self._url("orders"),
            STOCK_URL=f"http://127.0.0.1:{self._stock_port}",
        )

    def order(self, customer: str) -> None:
        url = f"http://127.0.0.1:{self.orders_port}/orders?customer={customer}&product=lamp"
        try:
            with DIRECT.open(url, data=b"") as response:
                result = f"paid {json.load(response)['paid']}"
        except urllib.error.HTTPError as error:
            result = json.load(error)["detail"]
        balance = self.sql("orders", f"SELECT balance FROM customer WHERE name = '{customer}'")
        items = self.sql("stock", "SELECT items FROM product")
        print(f"{customer} orders a lamp: {result}. Balance {balance}, lamps {items}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=7401, help="the first of twelve ports")
    parser.add_argument("--verdict", default="verdict", help="the program")
    parser.add_argument("--stay", action="store_true", help="keep running until Ctrl-C")
    arguments = parser.parse_args()
    verdict = str(Path(find_program(arguments.verdict)).resolve())
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as stack:
        shop = Shop(stack, arguments.port)
        shop.start_databases()
        shop.start_services(verdict)
        for customer in ("alice", "bob", "alice", "alice"):
            shop.order(customer)
        while arguments.stay:
            time.sleep(60)


if __name__ == "__main__":
    main()
