"""Closed load of transfers from PostgreSQL to MariaDB, from Python. Prints one line of JSON, like `verdict bench`."""

import argparse
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any
from urllib.parse import urlsplit

import psycopg
import verdict

MOVE = "UPDATE account SET balance = balance + %s WHERE id = %s"


class Teller:
    """One thread's connections and account."""

    def __init__(self, account: int, postgres: str, mariadb: str) -> None:
        url = urlsplit(mariadb)
        self.account, self.bank = account, psycopg.connect(postgres)
        login = {"user": url.username, "password": url.password or "", "database": url.path[1:]}
        self.shop: Any = import_module("pymysql").connect(host=url.hostname, port=url.port, **login)

    def move(self) -> None:
        self.bank.execute(MOVE, [-1, self.account])
        self.shop.cursor().execute(MOVE, [1, self.account])

    def with_verdict(self, client: verdict.Client) -> None:
        with client.atomic() as transaction:
            transaction.enlist_database("bank", self.bank)
            transaction.enlist_database("shop", self.shop)
            self.move()

    def with_drivers(self, _: verdict.Client) -> None:
        name, shop = f"transfer-{self.account}", self.shop.cursor()
        self.bank.tpc_begin(name)
        shop.execute(f"XA START '{name}'")
        self.move()
        self.bank.tpc_prepare()
        shop.execute(f"XA END '{name}'")
        shop.execute(f"XA PREPARE '{name}'")
        self.bank.tpc_commit()
        shop.execute(f"XA COMMIT '{name}'")


def repeat(work: Callable[[], None], until: float) -> list[tuple[float, float]]:
    """When each run began and ended."""
    runs = []
    while (began := time.monotonic()) < until:
        work()
        runs.append((began, time.monotonic()))
    return runs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("nodes", "postgres", "mariadb", "clients", "warm-up", "duration"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--without-names", action="store_true")
    options = parser.parse_args()
    tellers = [Teller(account, options.postgres, options.mariadb) for account in range(int(options.clients))]
    transfer = Teller.with_verdict if options.nodes else Teller.with_drivers
    start = time.monotonic() + int(options.warm_up.removesuffix("s"))
    end = start + int(options.duration.removesuffix("s"))
    client = verdict.Client(options.nodes.split(","), name_branches=not options.without_names)
    with client, ThreadPoolExecutor(len(tellers)) as threads:
        results = threads.map(lambda teller: repeat(lambda: transfer(teller, client), end), tellers)
        runs = [run for result in results for run in result]
    millis = sorted(1000 * (ended - began) for began, ended in runs if start < ended <= end)
    latency = {"p99": millis[len(millis) * 99 // 100]}
    # A failed transfer ends the process.
    print(json.dumps({"rate": len(millis) / (end - start), "failed": 0, "total": len(runs), "latency_ms": latency}))


if __name__ == "__main__":
    main()
