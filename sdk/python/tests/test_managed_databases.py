"""A PostgreSQL server that is made to behave like Aurora or Neon.

Usage: python test_managed_databases.py PATH_OF_THE_VERDICT_BINARY
"""

import unittest
from pathlib import Path

import psycopg
import verdict
from restored_node import RestoredNode
from rig.queries import sql
from rig.servers import Server
from verdict._db._mysql import check_settings

AURORA = Path(__file__).with_name("aurora.sql").read_text()


def open_table(url, *settings):
    options = " ".join(f"-c{each}" for each in settings)
    verdict.BranchTable(psycopg.conninfo.make_conninfo(url, options=options), print, print, print).close()


class ManagedDatabases(unittest.TestCase):
    def test_durable_storage_replaces_two_settings(self):
        for name in ("fsync", "full_page_writes"):
            with self.subTest(name), Server("postgres", f"{name}=off") as server:
                for settings in ([], ["verdict.durable_storage=off", "neon.timeline_id="]):
                    with self.assertRaisesRegex(ValueError, f"{name} is off.*verdict.durable_storage"):
                        open_table(server.url, *settings)
                open_table(server.url, "verdict.durable_storage=on")
                open_table(server.url, "neon.timeline_id=4b45")
                sql(server.url, AURORA)
                open_table(server.url)
                with self.assertRaisesRegex(ValueError, "synchronous_commit is off"):
                    open_table(server.url, "verdict.durable_storage=on", "synchronous_commit=off")

    def test_a_branch_in_aurora_has_evidence(self):
        node = RestoredNode(self)
        node.frozen_before = 0
        with Server("postgres") as server, verdict.Client([node.address]) as client, psycopg.connect(server.url) as db:
            sql(server.url, AURORA)
            with self.assertRaisesRegex(psycopg.Error, "wal_level"):
                sql(server.url, "SELECT pg_current_wal_lsn()")
            with client.atomic() as transaction:
                transaction.enlist_database("bank", db)
                db.execute("CREATE TABLE item ()")
        self.assertRegex(node.requests[0].branches[0].payload, rb"^\d+@-?\d+/1$")

    def test_a_reader_of_aurora_mysql_is_refused(self):
        with self.assertRaisesRegex(ValueError, "innodb_read_only is ON"):
            check_settings({"version": "8.0.32", "read_only": "OFF", "innodb_read_only": "ON"}, for_xa=False)


if __name__ == "__main__":
    unittest.main()
