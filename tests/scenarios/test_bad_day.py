"""An audited load through ordinary events in production. The books add up, the budgets hold, and `doctor` is right.

Usage: python test_bad_day.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import os
import re
import signal
import subprocess
import threading
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pymysql
import verdict
from fixtures import Driver
from haproxy import HaProxy, Outside, listener
from rig.cluster import FOUNDERS
from rig.databases import MariaDb
from rig.operated import Operated
from rig.ports import free_ports
from rig.processes import start
from rig.proxy import Proxy
from rig.queries import prepared, sql
from rig.servers import Server
from rig.tiers import only_in_full
from rig.waits import LIMIT, wait_for
from test_scenarios import DRIVERS

LOCK_SECONDS = 60
CONNECTIONS, WRITERS = 8, 4
BALANCER = "127.0.0.2:7400"
TABLE = "CREATE TABLE moved (id varchar(40))"
AGENTS = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE USER = 'agent'"
COMMITS = "SELECT INFO FROM information_schema.PROCESSLIST WHERE INFO LIKE 'XA COMMIT%'"


@only_in_full
class BadDay(Operated):
    def setUp(self):
        self.start_databases()
        files = {"bank": "postgres", "shop": "mysql"}
        self.found(
            *(f'resources.{name} = "{kind}"' for name, kind in files.items()),
            *(f'databases.{name}.dsn_file = "{self.shop.folder / name}"' for name in files),
            *(f'resources.{name} = "stream"' for name in ("json", "bytes")),
            # Only a busy machine would cause an election.
            'log.election_max = "2s"',
        )
        self.readers = [self.restart_with_log_reader(node) for node in FOUNDERS]
        members, self.front = [self.addresses[node] for node in FOUNDERS], f"127.0.0.1:{free_ports(1)[0]}"
        outside = Outside(self.stack, {BALANCER: members})
        self.balancers = [outside.balancer, HaProxy(self.stack, [listener(self.front, members)])]
        service = Driver(self.stack, [*outside.prefix, *DRIVERS["rust"]], [BALANCER])
        service.ask(do="serve", json="json", bytes="bytes", database="")
        self.run_saga()
        self.committed, self.stopped = [], threading.Event()
        pool = self.enterContext(ThreadPoolExecutor(WRITERS))
        self.addCleanup(self.stopped.set)
        self.writers = [pool.submit(self.write) for _ in range(WRITERS)]

    def start_databases(self):
        self.primary = self.enterContext(Server("postgres"))
        sql(self.primary.url, TABLE)
        self.standby = Server("postgres", f"--standby-of={self.primary.url}")
        self.addCleanup(self.standby.stop)
        hosts = f"127.0.0.1:{self.primary.port},127.0.0.1:{self.standby.port}"
        self.bank, self.shop = f"postgres://postgres@{hosts}/postgres?target_session_attrs=read-write", MariaDb()
        self.addCleanup(self.shop.stop)
        for statement in (TABLE, "CREATE USER agent IDENTIFIED BY 'first'", "GRANT ALL ON *.* TO agent"):
            self.shop.sql(statement)
        # A dump keeps its locks while nobody reads its output.
        self.shop.sql("CREATE TABLE archive AS SELECT REPEAT('x', 1000000) AS text")
        sql(self.bank, "CREATE TABLE archive AS SELECT repeat('x', 1000000) AS text")
        (self.shop.folder / "bank").write_text(self.bank)
        self.give_password("first")

    def give_password(self, password):
        (self.shop.folder / "shop").write_text(self.shop.url.replace("root", f"agent:{password}"))

    def restart_with_log_reader(self, node):
        (log := self.folder / f"node-{node}.log").unlink()
        os.mkfifo(log)
        pipe = self.enterContext(open(log, "r+b", buffering=0))
        self.nodes.start(node, self.configure(node, joins=False))
        log.rename(fifo := log.with_suffix(".fifo"))
        return start(self.stack, ["cat", fifo], stdout=self.enterContext(log.open("w"))), pipe

    def write(self):
        with verdict.Client([self.front], deadline=LIMIT) as client:
            while not self.stopped.wait(0.1):
                with (
                    contextlib.suppress(psycopg.OperationalError, pymysql.OperationalError, verdict.Aborted),
                    contextlib.closing(psycopg.connect(self.bank)) as bank,
                    self.shop.connect() as shop,
                ):
                    while not self.stopped.wait(0.1):
                        with client.atomic() as transfer:
                            for name, db in (("bank", bank), ("shop", shop)):
                                transfer.enlist_database(name, db)
                                db.cursor().execute(f"INSERT INTO moved VALUES ('{transfer.xid}')")
                        self.committed.append(str(transfer.xid))

    def run_saga(self):
        saga = self.client.saga(time_limit=LIMIT)
        saga.step("json", {"resource": "json", "tag": ""})
        self.assertTrue(status := saga.run(), status)

    def proceed(self):
        def has_proceeded():
            return any(writer.done() and writer.result() for writer in self.writers) or len(self.committed) > goal

        goal = len(self.committed) + 2 * WRITERS
        wait_for("transfers commit", has_proceeded, LIMIT)
        self.run_saga()

    def doctor_says(self, pattern):
        by = time.monotonic() + LIMIT
        while not (found := re.search(pattern, report := self.command("doctor").stdout.decode())):
            self.assertLess(time.monotonic(), by, f"doctor does not say {pattern!r}:\n{report}")
            time.sleep(0.3)
        return found

    @contextlib.contextmanager
    def dumping(self, *command):
        dump = start(self.stack, command, stdout=subprocess.PIPE, errors="replace")
        while "archive" not in (line := dump.stdout.readline()):
            self.assertTrue(line, "the dump has ended")
        yield
        self.assertIn("moved", dump.stdout.read())
        self.assertEqual(dump.wait(), 0)

    def begin_transfer(self, sdk, proxy):
        driver, row = Driver(self.stack, DRIVERS[sdk], [self.front]), str(uuid.uuid4())
        shop = self.shop.url.replace(str(self.shop.login["port"]), str(proxy.port))
        urls, sql = {"bank": self.primary.url, "shop": shop}, f"INSERT INTO moved VALUES ('{row}')"
        work = [{"resource": name, "url": url, "sql": sql} for name, url in urls.items()]
        self.assertIn("xid", driver.ask(do="transfer", work=work))
        return driver, row

    def proxy_that_delays(self, statement):
        reached, released, proxy = threading.Semaphore(0), threading.Event(), Proxy(self.shop.login["port"])
        proxy.inspect = lambda request: statement not in request.upper() or reached.release() or released.wait()
        self.addCleanup(released.set)
        return proxy, reached, released

    def mysqldump(self):
        """Its lock catches an application of each SDK between PREPARE and COMMIT."""
        proxy, reached, released = self.proxy_that_delays(b"XA COMMIT")
        transfers = [self.begin_transfer(sdk, proxy) for sdk in DRIVERS]
        for driver, _ in transfers:
            driver.send(do="commit")
        self.assertTrue(all(reached.acquire(timeout=LIMIT) for _ in transfers))
        login = ["--no-defaults", "-h127.0.0.1", f"-P{self.shop.login['port']}", "-uroot"]
        with self.dumping("mysqldump", *login, "--lock-all-tables", "shop"):
            released.set()
            sessions, until = [], time.monotonic() + LOCK_SECONDS
            time.sleep(2)
            kills = self.count_logged("killed a hung session")
            while time.monotonic() < until:
                self.run_saga()
                sessions.append(self.shop.value(AGENTS))
                time.sleep(0.5)
            # Followers log in for a moment.
            self.assertLessEqual(
                max(map(min, sessions, sessions[1:], sessions[2:], strict=False)), CONNECTIONS, sessions
            )
            self.assertLessEqual(len(waiting := self.shop.sql(COMMITS)), 2 * len(transfers) + WRITERS, waiting)
            self.assertEqual(self.count_logged("killed a hung session"), kills)
            self.doctor_says("shop: .*a backup's lock")
        for driver, row in transfers:
            self.assertEqual((reply := driver.receive()).get("outcome"), "COMMITTED", reply)
            self.committed.append(row)
            driver.process.kill()

    def pg_dump(self):
        with self.dumping("pg_dump", self.bank):
            self.proceed()

    def alter_table(self):
        with psycopg.connect(self.bank) as bank:
            bank.execute("ALTER TABLE moved ADD note text")
            time.sleep(LOCK_SECONDS / 3)
            self.run_saga()

    def switchover(self):
        folder = Path(sql(self.primary.url, "SHOW data_directory")[0][0])
        # A fast shutdown sends the standby all of the log.
        os.kill(int((folder / "postmaster.pid").read_text().split()[0]), signal.SIGINT)
        wait_for("the primary has stopped", lambda: not (folder / "postmaster.pid").exists(), LIMIT)
        sql(self.standby.url, "SELECT pg_promote()")
        self.primary = self.standby
        self.proceed()
        self.kill_an_application()
        wait_for("the leader confirms it", lambda: self.count_logged("confirmed the identity"), LIMIT)

    def kill_an_application(self):
        proxy, reached, released = self.proxy_that_delays(b"XA PREPARE")
        driver, _ = self.begin_transfer("rust", proxy)
        driver.send(do="commit")
        self.assertTrue(reached.acquire(timeout=LIMIT))
        old = "SELECT 1 FROM pg_prepared_xacts WHERE prepared < now() - interval '0.5 s'"
        wait_for("a branch is prepared", lambda: sql(self.bank, old), LIMIT)
        driver.process.kill()
        since = time.monotonic()
        released.set()
        # The grace period is 90 seconds.
        wait_for("its locks are free", lambda: not sql(self.bank, old), 25)
        print(f"a dead application's locks were free after {time.monotonic() - since:.1f} s")

    def changed_password(self):
        self.shop.sql("ALTER USER agent IDENTIFIED BY 'second'")
        self.doctor_says("shop: .*Access denied")
        self.give_password("second")
        self.kill_an_application()

    def stalled_log_readers(self):
        for reader, pipe in self.readers:
            reader.send_signal(signal.SIGSTOP)
            os.set_blocking(pipe.fileno(), False)
            while pipe.write(b"\n"):
                pass
        self.ask("cluster", "transfer-leader")
        self.proceed()
        for reader, _ in self.readers:
            reader.send_signal(signal.SIGCONT)

    def restarted_balancers(self):
        for balancer in self.balancers:
            balancer.restart()

    def count_logged(self, text):
        return sum(self.nodes.log(node).count(text) for node in FOUNDERS)

    def test_the_books_add_up_and_the_budgets_hold(self):
        self.proceed()
        events = [self.mysqldump, self.pg_dump, self.alter_table, self.switchover, self.changed_password]
        for event in [*events, self.stalled_log_readers, self.restarted_balancers]:
            print(event.__name__, flush=True)
            handovers = self.count_logged("the leadership over")
            event()
            self.proceed()
            self.doctor_says("no problems found")
            self.assertEqual(self.count_logged("the leadership over"), handovers, event.__name__)
        self.stopped.set()
        for writer in self.writers:
            writer.result()

        def is_prepared():
            return self.shop.count_prepared() or prepared(self.bank)

        wait_for("no branch is prepared", lambda: not is_prepared(), LIMIT)
        self.assertCountEqual(sql(self.bank, "SELECT array_agg(id) FROM moved")[0][0], self.committed)
        self.assertCountEqual([row[0] for row in self.shop.sql("SELECT id FROM moved")], self.committed)


if __name__ == "__main__":
    unittest.main()
