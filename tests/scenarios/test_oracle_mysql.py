"""The SDKs' tests of MariaDB, against Oracle's MySQL in target/servers.

Usage: VERDICT_TEST_FULL=1 python test_oracle_mysql.py PATH_OF_THE_VERDICT_BINARY
"""

import os
import subprocess
import sys
import unittest

from rig import BINARY, ROOT
from rig.tiers import only_in_full

MYSQL = {"VERDICT_TEST_NEWEST_SERVERS": "1"}


@only_in_full
class OracleMysql(unittest.TestCase):
    def test_python(self):
        for name in ("stores", "stacks", "events", "connections", "asyncmy", "table_sessions"):
            with self.subTest(name):
                command = [sys.executable, ROOT / f"sdk/python/tests/test_{name}.py", BINARY]
                subprocess.run(command, env=os.environ | MYSQL, check=True)

    def test_typescript(self):
        environment = os.environ | MYSQL | {"VERDICT_BINARY": str(BINARY)}
        command = ["node", "--test", "build/test/databases.test.js"]
        subprocess.run(command, cwd=ROOT / "sdk/typescript", env=environment, check=True)


if __name__ == "__main__":
    unittest.main()
