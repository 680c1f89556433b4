"""Runs the Python program of the repository's README, unchanged, with PostgreSQL and three nodes.

Usage: python test_readme.py PATH_OF_THE_VERDICT_BINARY
"""

import os
import re
import subprocess
import sys
import unittest
from pathlib import Path
from urllib.parse import urlsplit

sys.path.append(str(Path(__file__).resolve().parents[2] / "sdk/python/tests"))
from servers import ROOT, Bank, Cluster, execute  # type: ignore[import-not-found]  # noqa: E402


class Readme(unittest.TestCase):
    def test_the_transfer_commits_in_both_databases_or_in_neither(self) -> None:
        (source,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.S)
        self.addCleanup((server := Bank()).stop)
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
            execute(database, "CREATE TABLE allowed AS SELECT DISTINCT balance FROM account WHERE id <= 2")
            execute(database, "ALTER TABLE allowed ADD PRIMARY KEY (balance)")
            reference = "FOREIGN KEY (balance) REFERENCES allowed DEFERRABLE INITIALLY DEFERRED"
            execute(database, f"ALTER TABLE account ADD CONSTRAINT refuses {reference}")
            self.assertIn("Aborted", transfer().stderr)
            self.assertEqual(server.balances(), [70, 130])
            execute(database, "DROP TABLE allowed CASCADE")


if __name__ == "__main__":
    unittest.main()
