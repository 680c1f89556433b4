"""Bounds for what each SDK sends to its databases. Lower a bound with an improvement.

It also checks that branches wait for their databases at the same time, and that no shortcut fails behind PgBouncer.

Usage: python test_costs.py PATH_OF_THE_VERDICT_BINARY [DRIVER...]
"""

import contextlib
import re
import sys
import threading
import time
import uuid

from fixtures import Driver, Servers
from rig.queries import sql
from rig.servers import start_pgbouncer
from test_scenarios import DRIVERS

FIGURES = (
    "commit: PostgreSQL's round trips",
    "commit: PostgreSQL's statements",
    "commit: MariaDB's round trips",
    "step: round trips",
    "step: statements",
)
BOUNDS = {
    "python": (2, 4, 2, 4, 6),
    # On new connections of asyncpg and asyncmy.
    "asyncio": (6, 5, 2, 4, 6),
    "typescript": (2, 4, 2, 3, 6),
    # With the reset of the session, which runs in the background.
    "rust": (3, 9, 2, 5, 16),
    # Its driver has no pool, so a step includes a login.
    "java": (2, 4, 2, 8, 10),
    "go": (2, 4, 2, 3, 8),
}
COMMAND_COMPLETE = re.compile(rb"C\0\0\0.[A-Z][A-Z \d]+\0", re.S)


class Meter:
    """A round trip is a reply that follows a request."""

    def __init__(self, proxy):
        self.trips, self.replies, self.is_asked = 0, b"", False
        proxy.inspect, proxy.observe = self.request, self.reply

    def request(self, _):
        self.is_asked = True
        return True

    def reply(self, data):
        self.trips, self.replies, self.is_asked = self.trips + self.is_asked, self.replies + data, False

    def read(self):
        return self.trips, len(COMMAND_COMPLETE.findall(self.replies))


def begin_transfer(books, driver, second="shop", **urls):
    resources = ["bank", second]
    work = [
        {
            "resource": each,
            "url": urls.get(each, books[each].proxied_url),
            "sql": f"UPDATE account SET balance = balance + 1 WHERE id = {n}",
            "keeps_pool": True,
        }
        for n, each in enumerate(resources)
    ]
    driver.ask(do="transfer", work=work)


def measure_commit(books, driver):
    begin_transfer(books, driver)
    postgres, mariadb = Meter(books["bank"].proxy), Meter(books["shop"].proxy)
    assert driver.ask(do="commit")["outcome"] == "COMMITTED"
    return *postgres.read(), mariadb.trips


def run_step(driver, name):
    reply = driver.ask(do="saga", key=str(uuid.uuid4()), steps=[{"resource": f"{name}-json", "tag": ""}])
    assert reply["outcome"] == "COMMITTED", (name, reply)


def measure_step(books, driver, name):
    postgres = Meter(books["bank"].proxy)
    run_step(driver, name)
    return postgres.read()


def check_parallel(books, driver, name):
    """The proxies hold each branch's statement back until that of the other has arrived."""
    both, met = threading.Barrier(2, timeout=8), []

    def meet(request):
        if re.search(rb"PREPARE TRANSACTION|COMMIT PREPARED|XA PREPARE|XA COMMIT", request):
            with contextlib.suppress(threading.BrokenBarrierError):
                met.append(both.wait())
        return True

    begin_transfer(books, driver)
    books["bank"].proxy.inspect = books["shop"].proxy.inspect = meet
    assert driver.ask(do="commit")["outcome"] == "COMMITTED"
    books["bank"].proxy.inspect = books["shop"].proxy.inspect = lambda _: True
    assert len(met) == 4, f"{name} drives its branches one after the other"


def check_order_of_triggers(books, driver, name):
    """Deferred triggers may lock rows, so they run in the order of the branches, even if the first is slow."""
    connection, order = threading.local(), []

    def delay_first(request):
        if found := re.search(rb"WHERE id = (\d)", request):
            connection.account = int(found[1])
        if b"PREPARE TRANSACTION" in request:
            time.sleep(0.3 * (connection.account == 0))
            order.append(connection.account)
        return True

    books["bank"].proxy.inspect = delay_first
    sql(books["bank"].url, "CREATE TABLE receipt (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    begin_transfer(books, driver, second="bank")
    assert driver.ask(do="commit")["outcome"] == "COMMITTED"
    sql(books["bank"].url, "DROP TABLE receipt")
    assert order == [0, 1], (name, order)


def check_pgbouncer(books, driver, name, url):
    driver.ask(do="serve", database=url.removesuffix("bank") + name, json=f"{name}-json", bytes=f"{name}-bytes")
    postgres = Meter(books["bank"].proxy)
    for _ in range(7):
        begin_transfer(books, driver, bank=url)
        reply = driver.ask(do="commit")
        assert reply["outcome"] == "COMMITTED", (name, reply)
        run_step(driver, name)
    assert b"DISCARD ALL\0" in postgres.replies and b"PREPARE\0" not in postgres.replies, name


def least(measure, *arguments):
    """The first runs fill caches, and others meet a participant's periodic work."""
    return [min(runs) for runs in zip(*[measure(*arguments) for _ in range(8)], strict=True)]


def main(names):
    wrong = []
    with contextlib.ExitStack() as stack:
        servers = Servers(stack, names, accounts=2)
        # Branches in PostgreSQL take turns only if their database has deferred triggers.
        sql(servers.books["bank"].url, "DROP TABLE receipt, contended")
        pooled = start_pgbouncer(stack, servers.books["bank"].proxied_url)
        for name in names:
            with contextlib.ExitStack() as own:
                driver = Driver(own, DRIVERS[name], servers.cluster.nodes)
                figures = least(measure_commit, servers.books, driver)
                database = servers.books["bank"].proxied_url.removesuffix("bank") + name
                serve = "measure" if name == "rust" else "serve"
                driver.ask(do=serve, database=database, json=f"{name}-json", bytes=f"{name}-bytes")
                figures += least(measure_step, servers.books, driver, name)
                # In Java, a resource has one branch.
                if name != "java":
                    check_order_of_triggers(servers.books, driver, name)
                check_parallel(servers.books, driver, name)
            with contextlib.ExitStack() as own:
                check_pgbouncer(servers.books, Driver(own, DRIVERS[name], servers.cluster.nodes), name, pooled)
            print(name, figures)
            for what, figure, bound in zip(FIGURES, figures, BOUNDS[name], strict=True):
                if not min(bound, 1) <= figure <= bound:
                    wrong.append(f"{name}, {what}: {figure}, and the bound is {bound}")
    return "\n".join(wrong) or 0


if __name__ == "__main__":
    # The rig has taken the path of the binary.
    sys.exit(main(sys.argv[1:] or list(DRIVERS)))
