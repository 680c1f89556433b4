"""Runs the Python program of the repository's README, unchanged, with PostgreSQL and three nodes.

Usage: python test_readme.py PATH_OF_THE_VERDICT_BINARY
"""

import os
import re
import subprocess
import sys
import unittest
from urllib.parse import urlsplit

from rig import ROOT
from rig.cluster import Cluster
from rig.databases import Postgres
from rig.queries import sql


class Readme(unittest.TestCase):
    def test_the_transfer_commits_in_both_databases_or_in_neither(self) -> None:
        (source,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.S)
        self.addCleanup((server := Postgres()).stop)
        self.addCleanup((cluster := Cluster({"bank": server.bank, "shop": server.shop})).stop)
        url = urlsplit(server.bank)
        variables = {"PGHOST": url.hostname, "PGPORT": str(url.port), "PGUSER": url.username}
        variables["VERDICT_NODES"] = ",".join(cluster.addresses)

        def transfer() -> subprocess.CompletedProcess[str]:
            command = [sys.executable, "-c", source]
            return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=120)

        result = transfer()
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(server.balances(), [70, 130])

        # A deferred constraint fails only at the end, where two local commits would leave half of the transfer.
        for database in (server.bank, server.shop):
            sql(database, "CREATE TABLE allowed AS SELECT DISTINCT balance FROM account WHERE id <= 2")
            sql(database, "ALTER TABLE allowed ADD PRIMARY KEY (balance)")
            reference = "FOREIGN KEY (balance) REFERENCES allowed DEFERRABLE INITIALLY DEFERRED"
            sql(database, f"ALTER TABLE account ADD CONSTRAINT refuses {reference}")
            self.assertIn("Aborted", transfer().stderr)
            self.assertEqual(server.balances(), [70, 130])
            sql(database, "DROP TABLE allowed CASCADE")


if __name__ == "__main__":
    unittest.main()
