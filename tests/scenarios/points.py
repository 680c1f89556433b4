"""What the tests of `verdict point` share: databases of all products, servers for their copies, and a load."""

import contextlib
import functools
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import quote

from drivers.spread import write
from rig import BINARY, waits
from rig.configs import database_settings
from rig.operated import Operated
from rig.processes import start
from rig.queries import connect, prepared, sql, url_of
from rig.servers import MYSQL_PROGRAMS, Server
from rig.tiers import IS_FULL
from rig.waits import LIMIT

PRODUCTS = {"bank": "postgres", "books": "postgres", "shop": "mariadb", "depot": "mariadb", "stock": "mysql"}
PASSWORD = 'se cret"#@$'
TABLES = [
    "CREATE TABLE moved (id varchar(40) PRIMARY KEY)",
    "CREATE TABLE account (id int PRIMARY KEY, balance int)",
    "INSERT INTO account VALUES " + ", ".join(f"({account}, 0)" for account in range(20)),
    "CREATE TABLE note (id varchar(200) PRIMARY KEY)",
    "CREATE TABLE counter (id int PRIMARY KEY, notes int)",
    "INSERT INTO counter VALUES (1, 0)",
]
# After MariaDB's programs of the same names.
os.environ["PATH"] += f":{MYSQL_PROGRAMS}"
wait_for = functools.partial(waits.wait_for, seconds=waits.LIMIT, pause=0.1)


def moved(url):
    return {xid for (xid,) in sql(url, "SELECT id FROM moved")}


def contents(url):
    return [sorted(sql(url, f"SELECT * FROM {table}")) for table in ("moved", "account", "note", "counter")]


class Points(Operated):
    products = ("postgres", "mariadb", "mysql")

    @classmethod
    def setUpClass(cls):
        def start_all(*settings):
            return {it: cls.enterClassContext(Server(it, *settings * (it != "postgres"))) for it in cls.products}

        cls.servers = start_all("log-bin=log", "sync-binlog=1", "server-id=7", "max-binlog-size=200000")
        cls.spares = start_all("log-bin=log", "sync-binlog=1", "server-id=8")
        if "mariadb" in cls.products:
            # It refuses a replay that brings GTIDs out of order.
            strict = "SET GLOBAL gtid_strict_mode = 1, SESSION gtid_seq_no = 1 << 40"
            sql(cls.spares["mariadb"].url, strict, "CREATE USER late")
        privileges = {"mariadb": "BINLOG MONITOR", "mysql": "REPLICATION CLIENT, XA_RECOVER_ADMIN"}
        for product in privileges.keys() & cls.products:
            user = [f"CREATE USER app IDENTIFIED BY '{PASSWORD}'"]
            user += [f"GRANT PROCESS, {privileges[product]} ON *.* TO app"]
            sql(cls.servers[product].url, *user, *(f"GRANT ALL ON {name}.* TO app" for name in PRODUCTS))

    def begin(self, *names):
        self.files = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.numbers = itertools.count()
        self.urls = self.create_databases(self.servers, names)
        # Otherwise a busy machine would cause elections.
        lines = ['resources.approval = "signal"', *([] if IS_FULL else ['log.election_max = "2s"'])]
        for name, url in self.urls.items():
            sql(url, *TABLES)
            self.urls[name] = url.replace("root@", f"app:{quote(PASSWORD, safe='')}@")
            lines += database_settings(name, self.urls[name], self.files, PRODUCTS[name])
        self.found(*lines, has_http=True)
        self.write()

    def create_databases(self, servers, names):
        for name in names:
            server, force = servers[PRODUCTS[name]], " (FORCE)" * (PRODUCTS[name] == "postgres")
            self.assertEqual(prepared(server.url), [])
            sql(server.url, f"DROP DATABASE IF EXISTS {name}{force}", f"CREATE DATABASE {name}")
        return {name: url_of(servers[PRODUCTS[name]], name) for name in names}

    def write(self, *names):
        with contextlib.ExitStack() as stack:
            urls = {name: self.urls[name] for name in names or self.urls}
            databases = {name: stack.enter_context(connect(url, autocommit=False)) for name, url in urls.items()}
            return write(self.client, databases)

    @contextlib.contextmanager
    def load(self, cluster=None, pause=0.1):
        """16 clients, none of which may fail."""
        settings = {"nodes": list(self.addresses.values())[:3], "urls": self.urls, "clients": 8, "pause": pause}
        program, writers = [sys.executable, Path(__file__).with_name("drivers") / "spread.py"], []
        for own in ({"cluster": cluster}, {"cluster": None}):
            command = [*program, json.dumps(settings | own)]
            writers.append(start(self.stack, command, stdout=subprocess.PIPE))
        try:
            self.proceed()
            yield
        finally:
            ends = [(writer.communicate(timeout=LIMIT)[0], writer.returncode) for writer in writers]
            wait_for("nothing is prepared", lambda: not any(map(prepared, self.urls.values())))
        self.assertEqual(ends, [("", 0)] * 2)

    def proceed(self):
        goal = len(moved(self.urls["bank"])) + 16
        wait_for("the clients commit", lambda: len(moved(self.urls["bank"])) >= goal)

    def arguments(self, verb, *names):
        folder = self.files / "points" / str(next(self.numbers))
        return folder, ["point", verb, *(names or self.urls), "--config=1.toml", f"--to={folder}"]

    def take(self, verb, *flags):
        """Returns the folder and the manifest."""
        folder, arguments = self.arguments(verb)
        manifest = self.ask(*arguments, *flags, *([] if IS_FULL else ["--attempts=30"]))
        self.assertEqual(json.loads((folder / "manifest.json").read_text()), manifest)
        return folder, manifest

    def wrap(self, name, program, script, path=None):
        """Runs shell commands before the real program, but not for the checks. Returns the flag."""
        (folder := self.files / f"programs-{name}").mkdir(exist_ok=True)
        cases = f'case "$*" in *--version*|*--where=0*|*--no-blobs*) ;; *) {script} ;; esac'
        (folder / program).write_text(f'#!/bin/sh\n{cases}\nexec {shutil.which(program, path=path)} "$@"\n')
        (folder / program).chmod(0o755)
        return f"--programs={name}={folder}"

    def try_restore(self, folder, urls, *flags):
        for name, url in urls.items():
            (self.files / f"{name}.copy").write_text(url)
        targets = [f"--dsn-file={name}={self.files / name}.copy" for name in urls]
        command = [BINARY, "point", "restore", *urls, f"--from={folder}", "--output=json", *targets, *flags]
        return subprocess.run(command, capture_output=True, text=True, timeout=600)

    def restore_point(self, folder, urls, *flags):
        done = self.try_restore(folder, urls, *flags)
        self.assertTrue(done.returncode == 0 and "warning" not in done.stderr, done.stderr)
        return json.loads(done.stdout)

    def assert_not_restored(self, why, *arguments):
        done = self.try_restore(*arguments)
        self.assertTrue(done.returncode and why in done.stderr, done)

    def copy_binary_logs(self, *names):
        """Returns the flags that name the copies."""
        for name in names:
            server, folder = self.servers[PRODUCTS[name]], self.files / f"logs-{name}"
            folder.mkdir(exist_ok=True)
            data = Path(sql(server.url, "FLUSH BINARY LOGS", "SELECT @@datadir")[0][0])
            for file, *_ in sql(server.url, "SHOW BINARY LOGS")[:-1]:
                (folder / file).write_bytes((data / file).read_bytes())
        return [f"--binary-logs={name}={self.files}/logs-{name}" for name in names]

    def assert_agree(self, urls):
        """Returns the transactions that all have."""
        first = moved(next(iter(urls.values())))
        for name, url in urls.items():
            rows, accounts, notes, ((_, counted),) = contents(url)
            self.assertEqual({xid for (xid,) in rows} ^ first, set(), name)
            self.assertEqual((sum(balance for _, balance in accounts), counted), (len(first), len(notes)), name)
            self.assertEqual(prepared(url), [], name)
        return first
