"""What the tests of failovers and restores share: two databases, three nodes, and the list of losses."""

import contextlib
import os
import re
import tempfile
import time
import unittest
import urllib.request
import uuid
from pathlib import Path

import points  # noqa: F401 - finds the programs of MySQL
import pymysql
import replicated
import servers
from fixtures import LIMIT
from operated import FOUNDERS, Operated
from servers import free_ports

IS_FULL = bool(os.environ.get("VERDICT_TEST_FULL"))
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
            # A repair may have changed both.
            is_undone_repair = len(each["unclear"]) == 2
            self.assertEqual(
                [branch["resource"] for branch in each["kept"]], [] if is_undone_repair else ["shop"], each
            )
        keys = [{each["key"] for each in report["transactions"] if each[state]} for state in ("lost", "unclear")]
        return tuple(keys)

    def wait_for_list(self, keys, unclear=()):
        wait_for("the losses are listed", lambda: self.listed() != (set(), set()))
        self.assertEqual(self.listed(), (set(keys), set(unclear)))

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
