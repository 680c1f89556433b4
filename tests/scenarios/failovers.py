"""What the tests of failovers and restores share: two databases, three nodes, and the list of losses."""

import contextlib
import functools
import re
import tempfile
import time
import uuid
from pathlib import Path

import points  # noqa: F401 - finds the programs of MySQL
import pymysql
from rig import replicated, waits
from rig.cluster import FOUNDERS
from rig.configs import database_settings
from rig.operated import Operated

# Most conditions start a program.
wait_for = functools.partial(waits.wait_for, seconds=waits.LIMIT, pause=0.25)


class Failovers(Operated):
    """The database `bank` changes its server. `shop` is a PostgreSQL database that stays."""

    kind = replicated.Postgres

    def begin(self, *settings):
        stack = self.enterContext(contextlib.ExitStack())
        self.bank, self.shop = self.kind(stack), replicated.Postgres(stack)
        self.files = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # Only a busy machine would cause an election.
        lines = ['log.election_max = "2s"', *settings]
        for name, database in (("bank", self.bank), ("shop", self.shop)):
            lines += database_settings(name, database.url, self.files)
        self.found(*lines, has_http=True)
        self.wait_for_sweep()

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
        pattern = rf'verdict_database_{name}\{{resource="bank"\}} (\S+)'
        return max(float(re.search(pattern, self.nodes.read_metrics(node))[1]) for node in FOUNDERS)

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
