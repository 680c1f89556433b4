"""Two clusters over the same PostgreSQL and MariaDB, with the same names, users and even transaction ids.

Usage: python test_two_clusters.py PATH_OF_THE_VERDICT_BINARY
"""

import os
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

from rig import BINARY
from rig.databases import MariaDb, Postgres
from rig.tiers import only_in_full
from rig.waits import wait_for
from verdict.testing import Node
from verdict.types import new_xid

# Moves 5 from the bank to the shop, and waits for a line before and after its call of Commit.
APPLICATION = """
import psycopg, pymysql, sys, uuid, verdict
from verdict._rpc._channels import Channels

node, bank, port, account, xid = sys.argv[1:]
steps = {"prepared", "decided"}

def pause(call, step):
    if call == "Commit" and step in steps:
        steps.remove(step)
        input(step + "\\n")

def send(self, node, service, call, *more, original=Channels.send):
    pause(call, "prepared")
    reply = original(self, node, service, call, *more)
    pause(call, "decided")
    return reply

Channels.send = send
shop = pymysql.connect(host="127.0.0.1", port=int(port), user="root", database="shop", ssl_disabled=True)
transfer = verdict.Client([node], deadline=300).transaction()
transfer.xid = uuid.UUID(xid)
for name, database, change in [("bank", psycopg.connect(bank), -5), ("shop", shop, 5)]:
    transfer.enlist_database(name, database)
    database.cursor().execute(f"UPDATE account SET balance = balance + {change} WHERE id = {account}")
assert transfer.commit()
print("settled")
"""
MOVED, UNCHANGED = [95, 105], [100, 100]


@only_in_full
class TwoClusters(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.bank = Postgres()
        cls.addClassCleanup(cls.bank.stop)
        cls.shop = MariaDb()
        cls.addClassCleanup(cls.shop.stop)
        cls.shop.sql("INSERT INTO account SELECT seq, 100 FROM seq_3_to_9")

    def start_cluster(self, grace):
        config = f'[timeouts]\nvote = "3s"\nmax_vote = "3s"\ngrace = "{grace}"'
        return self.enterContext(Node({"bank": self.bank.url, "shop": self.shop.url}, binary=BINARY, config=config))

    def prepare(self, cluster, account, xid):
        arguments = map(str, [cluster.address, self.bank.url, self.shop.login["port"], account, xid])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        application = self.enterContext(subprocess.Popen([sys.executable, "-c", APPLICATION, *arguments], **pipes))
        self.addCleanup(application.kill)
        self.assertEqual(application.stdout.readline(), "prepared\n")
        return application

    def advance(self, application, *steps):
        for step in steps:
            print(file=application.stdin, flush=True)
            self.assertEqual(application.stdout.readline().strip(), step)

    def wait_for_prepared(self, count):
        wait_for(f"{count} are prepared", lambda: self.bank.count_prepared() == self.shop.count_prepared() == count, 60)

    def balances(self, account):
        return [db.value(f"SELECT balance FROM account WHERE id = {account}") for db in (self.bank, self.shop)]

    def list_prepared(self, cluster):
        command = [BINARY, "resource", "list", "--node", cluster.address, "--timeout=60s"]
        return subprocess.check_output(command, text=True)

    def test_each_settles_only_its_own_branches(self):
        patient, hasty = self.start_cluster("10m"), self.start_cluster("4s")
        shared, abandoned = new_xid(), new_xid()
        slow = self.prepare(patient, 1, shared)
        self.prepare(patient, 2, abandoned).kill()
        sessions = "SELECT id FROM information_schema.processlist WHERE db = 'shop' AND command = 'Sleep'"
        with self.shop.connect() as db, db.cursor() as cursor:
            cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
            session = f"connection_id & {2**40 - 1}"
            cursor.execute(f"SELECT {session} FROM verdict_branches WHERE RIGHT(gtrid, 16) = %s", [shared.bytes])
            slow_session = cursor.fetchone()

        # These are younger: when they are presumed aborted, the others have been prepared for longer than that takes.
        self.prepare(hasty, 3, new_xid()).kill()
        self.prepare(hasty, 4, shared)
        self.wait_for_prepared(2)
        self.assertIn(slow_session, self.shop.sql(sessions), "only the hasty cluster's hung session was ended")
        wait_for("the sweeps list both branches", lambda: self.list_prepared(patient).count(str(abandoned)) == 2, 60)
        self.assertNotIn(str(abandoned), self.list_prepared(hasty))

        # The id that one cluster has aborted commits in the other, whose agents finish for the dead application.
        self.advance(slow, "decided")
        slow.kill()
        self.wait_for_prepared(1)
        with patient.client(deadline=60) as client:
            transfer = client.transaction()
            transfer.xid = abandoned
            transfer.rollback()
        self.wait_for_prepared(0)
        self.assertEqual([self.balances(account) for account in (1, 2, 3, 4)], [MOVED, *[UNCHANGED] * 3])

    def test_each_cleans_only_its_own_evidence(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (library, *_) = [*Path("/usr").glob("lib*/*/faketime"), *Path("/usr").glob("lib*/faketime")]
        clusters = {}
        for account in (5, 6):
            clock, xid = folder / str(account), new_xid()
            clock.write_text("+0")
            faked = {"FAKETIME_TIMESTAMP_FILE": str(clock), "FAKETIME_CACHE_DURATION": "1"}
            with mock.patch.dict(os.environ, faked, LD_PRELOAD=str(library / "libfaketimeMT.so.1")):
                cluster = self.start_cluster("90s")
            self.advance(self.prepare(cluster, account, xid), "decided", "settled")
            self.assertEqual(self.balances(account), MOVED)
            gtrid = self.shop.value(f"SELECT gtrid FROM verdict_branches WHERE RIGHT(gtrid, 16) = X'{xid.hex}'")
            clusters[gtrid[:16]] = cluster, clock
        self.assertEqual(len(clusters), 2)

        def owners():
            return {gtrid[:16] for (gtrid,) in self.shop.sql("SELECT gtrid FROM verdict_branches WHERE bqual = 'old'")}

        # Both take a turn, because rows are deleted by a range of ids.
        for own, (cluster, clock) in clusters.items():
            for each in clusters:
                row = f"X'{each.hex()}{1:032x}', 'old', 0, NOW() - INTERVAL 1 DAY"
                self.shop.sql(
                    f"REPLACE INTO verdict_branches (gtrid, bqual, connection_id, prepared_at) VALUES ({row})"
                )
            # An agent cleans after an hour without a failed call, and a jump of its clock can fail one.
            for hours in range(2, 40, 2):
                (folder / "new").write_text(f"+{hours}h")
                (folder / "new").replace(clock)
                time.sleep(3)
                if own not in owners():
                    break
            self.assertEqual(owners(), set(clusters) - {own}, cluster.log())
            cluster.stop()


if __name__ == "__main__":
    unittest.main()
