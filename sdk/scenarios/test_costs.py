"""Bounds for what each SDK sends to its databases. Lower a bound with an improvement.

Usage: python test_costs.py PATH_OF_THE_VERDICT_BINARY [DRIVER...]
"""

import contextlib
import re
import sys
import uuid
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "python/tests"))
from fixtures import Driver, Servers
from test_scenarios import DRIVERS, ONLY_POSTGRES

FIGURES = (
    "commit: PostgreSQL's round trips",
    "commit: PostgreSQL's statements",
    "commit: MariaDB's round trips",
    "step: round trips",
    "step: statements",
)
BOUNDS = {
    "python": (3, 6, 4, 4, 6),
    # Two branches in PostgreSQL, on new connections of asyncpg.
    "asyncio": (14, 16, 0, 4, 6),
    "typescript": (3, 6, 4, 3, 6),
    # Its driver has the steps in SQLite.
    "rust": (4, 8, 2, 0, 0),
    # Its driver has no pool, so a step includes a login.
    "java": (3, 6, 5, 13, 12),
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


def measure_commit(books, driver, name):
    resources = ["bank", "bank" if name in ONLY_POSTGRES else "shop"]
    work = [
        {
            "resource": each,
            "url": books[each].proxied_url,
            "sql": f"UPDATE account SET balance = balance + 1 WHERE id = {n}",
        }
        for n, each in enumerate(resources)
    ]
    driver.ask(do="transfer", work=work)
    postgres, mariadb = Meter(books["bank"].proxy), Meter(books["shop"].proxy)
    assert driver.ask(do="commit")["outcome"] == "COMMITTED"
    return *postgres.read(), mariadb.trips


def measure_step(books, driver, name):
    postgres = Meter(books["bank"].proxy)
    assert (
        driver.ask(do="saga", key=str(uuid.uuid4()), steps=[{"resource": f"{name}-json", "tag": ""}])["outcome"]
        == "COMMITTED"
    )
    return postgres.read()


def least(measure, *arguments):
    """The first runs fill caches, and others meet a participant's periodic work."""
    return [min(runs) for runs in zip(*[measure(*arguments) for _ in range(8)], strict=True)]


def main(names):
    wrong = []
    with contextlib.ExitStack() as stack:
        servers = Servers(stack, names, accounts=2)
        for name in names:
            with contextlib.ExitStack() as own:
                driver = Driver(own, DRIVERS[name], servers.cluster.nodes)
                figures = least(measure_commit, servers.books, driver, name)
                database = servers.books["bank"].proxied_url.removesuffix("bank") + name
                driver.ask(do="serve", database=database, json=f"{name}-json", bytes=f"{name}-bytes")
                figures += least(measure_step, servers.books, driver, name)
            print(name, figures)
            for what, figure, bound in zip(FIGURES, figures, BOUNDS[name], strict=True):
                if not min(bound, 1) <= figure <= bound:
                    wrong.append(f"{name}, {what}: {figure}, and the bound is {bound}")
    return "\n".join(wrong) or 0


if __name__ == "__main__":
    # The module `servers` has taken the path of the binary.
    sys.exit(main(sys.argv[1:] or list(DRIVERS)))
