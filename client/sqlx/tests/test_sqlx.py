"""Starts a node and three databases, and runs the crate's tests with them.

Usage: python test_sqlx.py PATH_OF_THE_VERDICT_BINARY [ARGUMENT OF CARGO TEST ...]
"""

import contextlib
import os
import subprocess
import sys

from rig import BINARY, ROOT
from rig.databases import MariaDb, Postgres
from verdict.testing import Node

# The cluster soon ends what a dead application has left.
TIMEOUTS = '[timeouts]\nvote = "3s"\nmax_vote = "3s"\ngrace = "6s"'


def main():
    with contextlib.ExitStack() as stack:
        urls = {}
        for name in ("postgres", "mariadb", "mysql"):
            database = Postgres() if name == "postgres" else MariaDb(product=name)
            stack.callback(database.stop)
            database.command("outbox", "init", "--lanes=4")
            if name == "postgres":
                database.sql("CREATE ROLE clerk; GRANT ALL ON ALL TABLES IN SCHEMA public TO clerk")
            urls[name] = database.url
        urls["second"] = urls["postgres"].removesuffix("bank") + "shop"
        node = stack.enter_context(Node(urls | {"gate": "xa"}, binary=BINARY, config=TIMEOUTS))
        variables = {f"{name.upper()}_URL": url for name, url in urls.items()}
        variables |= {"VERDICT_NODES": node.address, "CARGO_TARGET_DIR": str(ROOT / "target/sqlx")}
        command = ["cargo", "test", "--locked", "--all-features", *sys.argv[1:]]
        return subprocess.call(command, cwd=ROOT / "client/sqlx", env=os.environ | variables)


if __name__ == "__main__":
    sys.exit(main())
