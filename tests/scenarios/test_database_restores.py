"""Databases go back to copies and dumps. The cluster names each commit that is lost.

Usage: python test_database_restores.py PATH_OF_THE_VERDICT_BINARY [TEST...]
"""

import subprocess
import unittest
import urllib.request
import uuid

from failovers import Failovers, wait_for
from rig import BINARY, replicated
from rig.ports import free_ports
from rig.processes import start
from rig.tiers import only_in_full


@only_in_full
class Restores(Failovers):
    def test_copies_that_have_the_same_identity_are_noticed(self):
        self.begin()
        self.transfer()
        first, second = self.take_backup(), self.take_backup()
        keys = []
        for backup in (first, second):
            # The second backup is older than the repair of the first one's losses.
            repaired, keys = keys, [self.transfer() for _ in range(3)]
            self.wait_for_sweep()
            self.fail_over(backup)
            self.wait_for_list(keys, unclear=repaired)
            self.confirm()

        # A restart is no failover, but a restored snapshot of the disk is.
        self.transfer()
        self.bank.primary.crash()
        self.wait_for_sweep()
        self.assertEqual((self.listed(), self.metric("identity_unconfirmed")), ((set(), set()), 0))
        kept = self.transfer()
        self.wait_for_sweep()
        snapshot = self.take_backup()
        keys = [self.transfer() for _ in range(3)]
        self.wait_for_sweep()
        self.bank.primary.stop()
        (snapshot.data / "standby.signal").unlink()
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

    def test_a_synchronous_failover_needs_nobody(self):
        self.begin()
        replica = self.bank.start_replica()
        self.bank.wait_for_replica(replica)
        keys = {self.transfer() for _ in range(5)}
        with self.needing_nobody():
            self.fail_over(replica)
        self.assertEqual(self.bank.rows(), keys)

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
