"""Databases fail over and are restored. The cluster names each commit that is lost, and needs nobody otherwise.

Usage: python test_failovers.py PATH_OF_THE_VERDICT_BINARY [TEST...]
"""

import contextlib
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "sdk/python/tests"))
import points  # noqa: F401 - finds the programs of MySQL
import psycopg
import pymysql
import replicated
import servers
import verdict
from fixtures import LIMIT, Driver, start
from operated import FOUNDERS, Operated
from servers import BINARY, free_ports
from test_scenarios import DRIVERS, ONLY_POSTGRES, expect

IS_FULL = bool(os.environ.get("VERDICT_TEST_FULL"))
WRITERS = 4
only_in_full = unittest.skipUnless(IS_FULL, "only a full run has it")


def wait_for(what, condition):
    """Most conditions start a program."""
    return servers.wait_for(what, condition, LIMIT, pause=0.25)


class Failovers(Operated):
    """The database `bank` changes its server. `shop` is a PostgreSQL database that stays."""

    kind = replicated.Postgres

    def begin(self, *settings):
        stack = self.enterContext(contextlib.ExitStack())
        self.bank, self.shop = self.kind(stack), replicated.Postgres(stack)
        self.files, self.http = (
            Path(stack.enter_context(tempfile.TemporaryDirectory())),
            free_ports(3),
        )
        # Only a busy machine would cause an election.
        lines = ['log.election_max = "2s"', *settings]
        for name, database in (("bank", self.bank), ("shop", self.shop)):
            (self.files / name).write_text(database.url)
            lines += [f'resources.{name} = "{database.url.split(":")[0]}"']
            lines += [f'databases.{name}.dsn_file = "{self.files / name}"']
        self.found(*lines)
        self.wait_for_sweep()

    def configure(self, node, joins=True):
        config = super().configure(node, joins)
        config.write_text(f'{config.read_text()}\nhttp = "127.0.0.1:{self.http[node - 1]}"')
        return config

    def wait_for_sweep(self):
        wait_for(
            "the leader sweeps",
            lambda: all(each["reached"] for each in self.ask("resource", "list")),
        )
        time.sleep(1)

    def transfer(self, connections=None, client=None):
        """Returns its key, which is also its row in both databases."""
        with contextlib.ExitStack() as stack:
            connections = connections or self.connect_both(stack)
            with (client or self.client).atomic(key := str(uuid.uuid4())) as transaction:
                for name, db in connections.items():
                    transaction.enlist_database(name, db)
                    db.cursor().execute(f"INSERT INTO moved VALUES ('{key}')")
        return key

    def connect_both(self, stack):
        connections = {
            "bank": self.bank.connect(self.bank.address),
            "shop": self.shop.connect(self.shop.primary),
        }
        for db in connections.values():
            stack.push(lambda *_, db=db: self.close(db))
        return connections

    def close(self, db):
        with contextlib.suppress(pymysql.Error):
            db.close()

    def metric(self, name):
        texts = [urllib.request.urlopen(f"http://127.0.0.1:{self.http[node - 1]}/metrics") for node in FOUNDERS]
        pattern = rf'verdict_database_{name}\{{resource="bank"\}} (\S+)'
        return max(float(re.search(pattern, text.read().decode())[1]) for text in texts)

    def count_actions(self, text):
        return sum(text in record["action"] for record in self.ask("audit"))

    def doctor(self):
        return self.command("doctor").stdout.decode()

    def listed(self, *flags):
        """The keys of the lost and of the unclear transactions."""
        report = self.ask("resource", "losses", "bank", *flags)
        self.assertEqual(
            [each["unclear_periods"] for each in report["databases"] if each["unclear_periods"]],
            [],
        )
        for each in report["transactions"]:
            self.assertEqual([branch["resource"] for branch in each["kept"]], ["shop"], each)
        keys = [{each["key"] for each in report["transactions"] if each[state]} for state in ("lost", "unclear")]
        return tuple(keys)

    def wait_for_list(self, keys):
        wait_for("the losses are listed", lambda: self.listed() != (set(), set()))
        self.assertEqual(self.listed(), (set(keys), set()))

    def confirm(self):
        """Runs the command that `doctor` prints."""
        found = wait_for(
            "doctor asks",
            lambda: re.search("`verdict (resource confirm .*?)`", self.doctor()),
        )
        self.assertEqual(self.metric("identity_unconfirmed"), 1)
        done = self.command(*found[1].split())
        self.assertEqual(done.returncode, 0, done)
        wait_for(
            "the alerts end",
            lambda: not self.metric("identity_unconfirmed") + self.metric("lost_commits"),
        )
        return done.stderr.decode()

    @contextlib.contextmanager
    def needing_nobody(self):
        confirmations = self.count_actions("which has all commits")
        yield

        def is_confirmed():
            self.assertEqual(self.metric("identity_unconfirmed"), 0, self.ask("resource", "losses"))
            return self.count_actions("which has all commits") > confirmations

        wait_for("the leader confirms the identity", is_confirmed)

    def fail_over(self, replica):
        self.bank.primary.stop()
        self.bank.promote(replica)
        self.bank.lead_to(replica)

    def take_backup(self):
        replica = self.bank.start_replica()
        self.bank.cut_off(replica)
        return replica


class UnderLoad(Failovers):
    def setUp(self):
        self.begin()
        self.commits, self.runs, self.stopped = 0, threading.Event(), threading.Event()
        self.turns = [threading.Lock() for _ in range(WRITERS)]
        pool = self.enterContext(ThreadPoolExecutor(WRITERS))
        self.addCleanup(self.stopped.set)
        self.writers = [pool.submit(self.write, turn) for turn in self.turns]

    def write(self, turn):
        with verdict.Client(self.addresses.values(), deadline=LIMIT) as client:
            while not self.stopped.wait(0.05):
                # The SDK refuses a server that is read-only with a ValueError.
                failures = (
                    psycopg.Error,
                    pymysql.Error,
                    ValueError,
                    verdict.Aborted,
                    verdict.HeuristicOutcome,
                )
                with (
                    turn,
                    contextlib.suppress(*failures),
                    contextlib.ExitStack() as stack,
                ):
                    connections = self.runs.is_set() and self.connect_both(stack)
                    while connections and self.runs.is_set() and not self.stopped.is_set():
                        self.transfer(connections, client)
                        self.commits += 1

    def proceed(self, commits=30):
        goal = self.commits + commits
        self.runs.set()
        wait_for(
            "transfers commit",
            lambda: any(w.done() and w.result() for w in self.writers) or self.commits > goal,
        )

    def audit(self):
        """Pauses the load, and returns the transfers that only `shop` has."""
        self.runs.clear()
        for turn in self.turns:
            with turn:
                pass
        wait_for(
            "nothing is prepared",
            lambda: not self.bank.prepared() + self.shop.prepared(),
        )
        bank, shop = self.bank.rows(), self.shop.rows()
        self.assertEqual(bank - shop, set())
        return shop - bank

    def test_switchovers_need_nobody_and_failovers_list_each_half_transfer(self):
        replica = self.bank.start_replica()
        for _ in range(10 if IS_FULL else 2):
            self.proceed()
            with self.needing_nobody():
                replica = self.bank.switch_over(replica)
        self.proceed()
        self.assertEqual(self.audit(), set())
        wait_for("doctor is content", lambda: "no problems found" in self.doctor())

        for number in range(10 if IS_FULL else 1):
            replica = self.bank.start_replica() if number else replica
            self.proceed()
            self.bank.catch_up(replica)
            self.bank.cut_off(replica)
            self.proceed(150)
            if number % 3 == 2:
                self.bank.primary.stop()
                self.ask("cluster", "transfer-leader")
            self.fail_over(replica)
            self.proceed()
            halves = self.audit()
            wait_for(
                "each half transfer is listed",
                lambda halves=halves: halves <= set.union(*self.listed()),
            )
            lost, unclear = self.listed()
            print(f"{self.kind.__name__}: {len(halves)} half transfers; {len(lost)} lost, {len(unclear)} unclear")
            self.assertEqual((lost, unclear), (halves, set()))
            self.assertGreater(len(halves), 100)
            self.assertEqual(self.metric("lost_commits"), len(halves))
            self.assertIn(f"bank has lost {len(halves)} commits", self.doctor())
            self.repair(halves)
            self.confirm()
            self.assertEqual(self.listed(), (set(), set()))

    def repair(self, halves):
        self.shop.sql(
            self.shop.primary,
            f"DELETE FROM moved WHERE id = ANY('{{{','.join(halves)}}}')",
        )


class MariaDbUnderLoad(UnderLoad):
    kind = replicated.MariaDb


@only_in_full
class MysqlUnderLoad(UnderLoad):
    kind = replicated.Mysql


class FormerServer(Failovers):
    def start_transfer(self, driver):
        urls = {"bank": self.bank.url, "shop": self.shop.url}
        row = str(uuid.uuid4())
        work = [
            {"resource": name, "url": url, "sql": f"INSERT INTO moved VALUES ('{row}')"} for name, url in urls.items()
        ]
        return driver.ask(do="transfer", work=work)["xid"]

    def test_each_sdk_has_its_lost_commit_listed_and_its_next_one_refused(self):
        self.begin()
        names = [name for name in DRIVERS if self.kind is replicated.Postgres or name not in ONLY_POSTGRES]
        drivers = {name: Driver(self.stack, DRIVERS[name], list(self.addresses.values())) for name in names}

        def commit_each():
            xids = set()
            for driver in drivers.values():
                xids.add(self.start_transfer(driver))
                expect(driver.ask(do="commit"), {"outcome": "COMMITTED"})
            return xids

        commit_each()
        former, replica = self.bank.primary, self.take_backup()
        lost = commit_each()
        owners = {}
        for name, driver in drivers.items():
            self.start_transfer(driver)
            (session,) = set(self.bank.sessions_in_transactions(former)) - set(owners)
            owners[session] = name

        self.bank.promote(replica)
        self.bank.lead_to(replica)
        # The leader's connections lead to the former server, which keeps running.
        wait_for("the losses are listed", lambda: self.metric("lost_commits"))
        for name, driver in drivers.items():
            with self.subTest(name):
                expect(
                    driver.ask(do="commit"),
                    {
                        "outcome": "ABORTED",
                        "source_code": "FORMER_SERVER",
                        "retryable": True,
                    },
                )
        # In Rust, a transaction has its connections until it is dropped.
        drivers["rust"].ask(do="drop")

        def still_connected():
            return [owners[it] for it in self.bank.sessions(former) if it in owners]

        with contextlib.suppress(AssertionError):
            wait_for("their connections are closed", lambda: not still_connected())
        self.assertEqual(still_connected(), [])
        listed = self.ask("resource", "losses")["transactions"]
        self.assertEqual({each["xid"] for each in listed if each["lost"]}, lost)
        self.assertEqual(len(listed), len(lost))
        self.confirm()
        key = self.transfer()

        # Only an admin lets the cluster return to a server that lacks this commit.
        self.bank.lead_to(former)
        wait_for("doctor notices", lambda: "a server that has been replaced" in self.doctor())
        self.assertRaisesRegex(verdict.Aborted, "has been replaced", self.transfer)
        self.command(
            *re.search("`verdict (resource confirm .*?)`", self.doctor())[1].split(),
            check=True,
        )
        wait_for("it is listed", lambda: key in str(self.ask("resource", "losses")))
        self.transfer()

    def dump(self, *flags):
        """Returns the arguments."""
        return ["point", "dump", "bank", "shop", "--config=1.toml", f"--to={self.files / str(uuid.uuid4())}", *flags]

    def test_a_new_connection_commits_at_once_after_the_address_has_moved(self):
        self.begin()
        self.transfer()
        replica = self.take_backup()
        lost = self.transfer()
        self.bank.promote(replica)
        self.bank.lead_to(replica)
        self.transfer(client=self.connect())
        self.wait_for_list([lost])
        self.assert_refused("bank has lost commits that are not repaired", *self.dump())
        self.confirm()
        self.ask(*self.dump())

    def test_a_former_primary_that_is_listed_first_is_skipped(self):
        self.begin()
        former, replica = self.bank.primary, self.take_backup()
        with self.needing_nobody():
            self.bank.promote(replica)
            self.bank.lead_to(replica)
        kept = self.transfer()
        both = f"127.0.0.1:{former.port},127.0.0.1:{replica.port}"
        (self.files / "bank").write_text(self.bank.url.replace(f"127.0.0.1:{self.bank.address.port}", both))
        for _ in FOUNDERS:
            self.ask("cluster", "transfer-leader")
            self.wait_for_sweep()
            self.transfer(client=self.connect())
        self.assertEqual((self.listed(), self.metric("identity_unconfirmed")), ((set(), set()), 0))
        self.assertIn(kept, self.bank.rows())
        self.assert_refused("leads to another database", *self.dump())
        (self.files / "right").write_text(self.bank.url)
        self.ask(*self.dump(f"--dsn-file=bank={self.files / 'right'}"))

        # Without the right server, the nodes reach the former one. Nobody gets its dump either.
        replica.stop()
        wait_for("doctor notices", lambda: "a server that has been replaced" in self.doctor())
        self.assert_refused("is not confirmed", *self.dump("--attempts=1"))


@only_in_full
class FormerMariaDb(FormerServer):
    kind = replicated.MariaDb


@only_in_full
class FormerMysql(FormerServer):
    kind = replicated.Mysql


class Restores(Failovers):
    def test_copies_that_have_the_same_identity_are_noticed(self):
        self.begin()
        self.transfer()
        first, second = self.take_backup(), self.take_backup()
        for backup in (first, second):
            keys = [self.transfer() for _ in range(3)]
            self.wait_for_sweep()
            self.fail_over(backup)
            self.wait_for_list(keys)
            self.confirm()

        # A restart is no failover, but a restored snapshot of the disk is.
        self.transfer()
        self.bank.primary.crash()
        self.wait_for_sweep()
        self.assertEqual((self.listed(), self.metric("identity_unconfirmed")), ((set(), set()), 0))
        kept = self.transfer()
        snapshot = self.take_backup()
        keys = [self.transfer() for _ in range(3)]
        self.wait_for_sweep()
        self.bank.primary.stop()
        (self.bank.folder_of(snapshot) / "standby.signal").unlink()
        snapshot.crash()
        self.bank.lead_to(snapshot)
        self.wait_for_list(keys)

        (port,) = free_ports(1)
        console = start(
            self.stack,
            [
                BINARY,
                "console",
                f"--listen=127.0.0.1:{port}",
                f"--node={self.addresses[1]}",
            ],
            stdout=subprocess.PIPE,
        )
        browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        browser.open(console.stdout.readline().strip()).close()
        overview, page, lost_one, kept_one = [
            browser.open(f"http://127.0.0.1:{port}/{it}").read().decode()
            for it in ("", "losses", f"transactions/{keys[1]}", f"transactions/{kept}")
        ]
        loss = "its commit in bank is lost"
        self.assertEqual((loss in lost_one, loss in kept_one), (True, False))
        shown = [self.command("tx", "show", key).stderr for key in (keys[1], kept)]
        self.assertEqual([loss.encode() in it for it in shown], [True, False])
        self.assertIn('href="/losses"', overview)
        self.assertTrue(all(key in page for key in keys), page)
        self.confirm()
        self.assertEqual(len(self.ask("resource", "losses", "--all")["transactions"]), 9)

    def test_the_commits_that_a_loaded_dump_replaces_are_listed(self):
        self.begin()
        dumped = self.transfer()
        time.sleep(3)
        self.transfer()
        dumped_at = datetime.now(UTC).isoformat()
        dump = self.bank.run("pg_dump", "--format=custom")
        self.transfer()
        time.sleep(3)
        lost = {self.transfer() for _ in range(3)}
        wait_for("they have ended", lambda: not self.ask("tx", "list")["transactions"])
        self.bank.run("pg_restore", "--clean", input=dump)
        times = f"--dumped-at={dumped_at}", f"--restored-at={datetime.now(UTC).isoformat()}"
        later = self.transfer()

        halves = self.shop.rows() - self.bank.rows()
        listed, unclear = self.listed(*times)
        self.assertTrue(lost <= listed <= halves <= listed | unclear, (listed, unclear, halves))
        self.assertFalse({dumped, later} & (listed | unclear))

    @only_in_full
    def test_a_synchronous_failover_needs_nobody(self):
        self.begin()
        replica = self.bank.start_replica()
        self.bank.wait_for_replica(replica)
        keys = {self.transfer() for _ in range(5)}
        with self.needing_nobody():
            self.fail_over(replica)
        self.assertEqual(self.bank.rows(), keys)

    @only_in_full
    def test_a_branch_of_an_expired_transaction_ends_as_the_history_says(self):
        timeouts = 'timeouts = { vote = "3s", max_vote = "3s", transaction = "4s", grace = "4s" }'
        self.begin('retention = { outcomes = "3s", lifetime = "4s" }', timeouts)
        replica, backups = self.bank.start_replica(), []

        def take_backup_before_the_commit(request):
            if b"COMMIT PREPARED" in request and not backups:
                backups.append(replica)
                self.bank.catch_up(replica)
                self.bank.cut_off(replica)
            return True

        self.bank.address.inspect = take_backup_before_the_commit
        key = self.transfer()
        (ended,) = wait_for("it has ended", lambda: self.ask("tx", "history")["transactions"])
        wait_for(
            "it has expired",
            lambda: self.client.get(uuid.UUID(ended["xid"])).state == "EXPIRED",
        )
        with self.needing_nobody():
            self.fail_over(replica)
        self.assertEqual((self.bank.rows(), self.bank.prepared()), ({key}, []))


@only_in_full
class MariaDbEvents(Failovers):
    kind = replicated.MariaDb

    def test_maintenance_needs_nobody_and_a_dump_that_loads_slowly_loses_only_later_commits(
        self,
    ):
        self.begin()
        self.transfer()
        with self.needing_nobody():
            self.bank.sql(self.bank.primary, "OPTIMIZE TABLE bank.verdict_branches")

        dumped = [self.transfer() for _ in range(3)]
        self.bank.sql(
            self.bank.primary,
            "USE bank",
            "CREATE TABLE dump AS SELECT * FROM verdict_branches",
        )
        later = [self.transfer() for _ in range(3)]
        self.bank.sql(self.bank.primary, "DROP TABLE bank.verdict_branches")
        wait_for(
            "all seem lost",
            lambda: self.metric("lost_commits") == 1 + len(dumped + later),
        )
        self.bank.sql(
            self.bank.primary,
            "USE bank",
            "INSERT INTO verdict_branches SELECT * FROM dump",
        )
        wait_for("only the later ones are", lambda: self.metric("lost_commits") == len(later))
        self.assertEqual(
            {each["key"] for each in self.ask("resource", "losses")["transactions"]},
            set(later),
        )

    def test_a_commit_without_the_cluster_is_not_rolled_back_unseen(self):
        """As Java commits its only writer. The replica has the PREPARE, and not the COMMIT."""
        self.begin()
        self.transfer()
        replica, xid = self.bank.start_replica(), self.client.transaction().xid
        cluster = self.ask("cluster", "status")["cluster"].replace("-", "")
        name = f"X'{cluster}{xid.hex}', X'00000001{b'bank'.hex()}', 1448232020"
        with self.bank.connect(self.bank.primary) as db:
            for statement in (
                f"XA START {name}",
                "INSERT INTO moved VALUES ('alone')",
                f"XA END {name}",
            ):
                db.cursor().execute(statement)
            db.cursor().execute(f"XA PREPARE {name}")
            self.bank.catch_up(replica)
            self.bank.cut_off(replica)
            db.cursor().execute(f"XA COMMIT {name}")
        self.fail_over(replica)
        wait_for("doctor asks", lambda: "branches without an outcome" in self.doctor())
        waiting = self.ask("resource", "losses")["waiting_branches"]
        self.assertEqual(waiting, [{"resource": "bank", "xid": str(xid), "branch": 1}])
        self.assertIn(f"rolls back branch 1 of {xid}", self.confirm())
        wait_for("it is rolled back", lambda: not self.bank.prepared())


if __name__ == "__main__":
    unittest.main()
