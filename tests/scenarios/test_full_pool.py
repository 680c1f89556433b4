"""Eight clients update one row in each of two databases, through a PgBouncer with fewer server connections.

Usage: python test_full_pool.py PATH_OF_THE_VERDICT_BINARY [DRIVER...]
"""

import contextlib
import itertools
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import psycopg
import verdict
from fixtures import Driver
from rig.cluster import Cluster
from rig.databases import Postgres
from rig.proxy import Proxy
from rig.queries import sql
from rig.servers import start_pgbouncer
from rig.tiers import exit_unless_full
from rig.waits import LIMIT, wait_for
from test_scenarios import DRIVERS

CLIENTS, TRANSFERS = 8, 300
# Every such transfer is refused in `shop` by PREPARE, so that a prepared branch has to roll back.
REFUSED_EVERY = 10
UNPREPARABLE = "CREATE TEMPORARY TABLE cannot_be_prepared ()"
HOT = 1


class Load:
    def __init__(self, stack, cluster, bank, pool_size):
        pooled = start_pgbouncer(stack, bank.bank, f"default_pool_size = {pool_size}").removesuffix("bank")
        self.urls = {name: pooled + name for name in ("bank", "shop")}
        self.client = stack.enter_context(cluster.client(deadline=LIMIT))
        self.numbers, self.committed, self.stopped = itertools.count(1), [], threading.Event()
        threads = stack.enter_context(ThreadPoolExecutor(CLIENTS))
        stack.callback(self.stopped.set)
        self.clients = [threads.submit(self.transfer_until_stopped) for _ in range(CLIENTS)]

    def transfer_until_stopped(self):
        with contextlib.ExitStack() as stack:
            sessions = {
                name: stack.enter_context(psycopg.connect(url, prepare_threshold=None))
                for name, url in self.urls.items()
            }
            while not self.stopped.is_set():
                is_refused = (number := next(self.numbers)) % REFUSED_EVERY == 0
                with contextlib.suppress(*[verdict.Aborted] * is_refused):
                    with self.client.atomic() as transfer:
                        for name, db in sessions.items():
                            transfer.enlist_database(name, db)
                        for db in sessions.values():
                            db.execute(f"UPDATE account SET balance = balance + 1 WHERE id = {HOT}")
                        if is_refused:
                            sessions["shop"].execute(UNPREPARABLE)
                    self.committed.append(number)

    def wait_for_commits(self, count):
        goal = len(self.committed) + count
        wait_for(
            f"{count} transfers commit",
            lambda: any(each.done() and each.result() for each in self.clients) or len(self.committed) >= goal,
            LIMIT,
        )

    def measure_rate(self):
        since = time.monotonic()
        self.wait_for_commits(TRANSFERS)
        return TRANSFERS / (time.monotonic() - since)

    def stop(self):
        self.stopped.set()
        for each in self.clients:
            each.result(LIMIT)
        return len(self.committed)


class DriverCheck:
    """After PREPARE, each statement of an SDK would need a connection from the pool. A proxy shows these statements."""

    def __init__(self, driver, bank, client, account):
        self.driver, self.bank, self.client, self.account = driver, bank, client, account
        self.proxy = Proxy(port := urlsplit(bank.server).port)
        self.url = bank.server.replace(f":{port}/", f":{self.proxy.port}/").removesuffix("postgres")
        self.credit = f"UPDATE account SET balance = balance + 1 WHERE id = {account}"

    def transfer(self, in_shop, outcome):
        """Returns the rollbacks that were sent before the decision, and all requests of the commit."""
        parts = [("bank", self.credit), ("shop", in_shop)]
        work = [{"resource": name, "url": self.url + name, "sql": sql} for name, sql in parts]
        xid, early, requests = uuid.UUID(self.driver.ask(do="transfer", work=work)["xid"]), [], []

        def record(request):
            requests.append(request)
            if b"ROLLBACK" in request and self.client.get(xid).decision is None:
                early.append(request)
            return True

        self.proxy.inspect = record
        reply = self.driver.ask(do="commit")
        self.proxy.inspect = lambda _: True
        assert reply["outcome"] == outcome, reply
        assert b"".join(requests).count(b"PREPARE TRANSACTION") == 2
        return early, b"".join(requests)

    def is_spared_its_commit(self):
        before, _ = self.bank.balances(self.account)
        _, requests = self.transfer(self.credit, "COMMITTED")
        assert self.bank.balances(self.account) == [before + 1] * 2
        return requests.count(b"COMMIT PREPARED") < 2

    def run(self):
        # The load keeps the leader standing in, with pauses between its periods.
        assert any(self.is_spared_its_commit() or time.sleep(1) for _ in range(10)), "it repeats the leader's statement"
        early, _ = self.transfer(UNPREPARABLE, "ABORTED")
        assert not early, f"after a failed PREPARE, it would wait for the pool before it votes: {early}"


def main(names):
    with contextlib.ExitStack() as stack:
        stack.callback((bank := Postgres()).stop)
        for name in ("bank", "shop"):
            sql(bank.server, f"ALTER DATABASE {name} SET lock_timeout = 0")
        cluster = stack.enter_context(Cluster({"bank": bank.bank, "shop": bank.shop}))
        committed, rates = 0, {}
        for pool_size in (CLIENTS + 2, CLIENTS // 2):
            with contextlib.ExitStack() as own:
                load = Load(own, cluster, bank, pool_size)
                load.wait_for_commits(CLIENTS)
                rates[pool_size] = load.measure_rate()
                for account, name in enumerate(names * (pool_size < CLIENTS), HOT + 1):
                    with contextlib.ExitStack() as process:
                        driver = Driver(process, DRIVERS[name], cluster.addresses)
                        DriverCheck(driver, bank, load.client, account).run()
                    print("ok    ", name)
                committed += load.stop()
            assert (bank.balances(HOT), bank.count_prepared()) == ([100 + committed] * 2, 0)
        print("commits a second, by the size of the pool:", {size: round(rate) for size, rate in rates.items()})


if __name__ == "__main__":
    exit_unless_full()
    # The rig has taken the path of the binary.
    main(sys.argv[1:] or list(DRIVERS))
