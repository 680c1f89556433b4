"""MySQL starts a new binary log during the commit of a branch.

Usage: python test_log_rotation.py PATH_OF_THE_VERDICT_BINARY
"""

import unittest

import mysql.connector
import pymysql
from rig import BINARY
from rig.databases import MariaDb
from verdict.testing import Node


class Rotation(unittest.TestCase):
    def test_a_connection_without_autocommit_can_be_enlisted_again(self):
        server = MariaDb("log-bin=log", "gtid-mode=ON", "enforce-gtid-consistency=ON", product="mysql")
        self.addCleanup(server.stop)
        server.sql("CREATE TABLE note (text text)")
        server.sql("SET GLOBAL max_binlog_size = 4096")
        client = self.enterContext(self.enterContext(Node({"shop": server.url}, binary=BINARY)).client())
        for library in (pymysql, mysql.connector):
            with self.subTest(library.__name__), library.connect(**server.login) as db:
                server.sql("DELETE FROM note")
                # With one of these lengths, the branch just fits into the file, and its commit does not.
                for length in (lengths := range(2_600, 3_600, 50)):
                    server.sql("FLUSH BINARY LOGS")
                    with client.atomic() as transaction:
                        transaction.enlist_database("shop", db)
                        db.cursor().execute(f"INSERT INTO note VALUES (REPEAT('a', {length}))")
                self.assertEqual(server.value("SELECT COUNT(*) FROM note"), len(lengths))


if __name__ == "__main__":
    unittest.main()
