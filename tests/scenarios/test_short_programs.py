"""The first transaction of a new process, right after the close of a restore.

Usage: python test_short_programs.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import itertools
import unittest
import uuid

import verdict
from fixtures import Book, Driver
from rig.configs import database_settings
from rig.databases import Postgres
from rig.operated import Operated
from rig.waits import LIMIT, wait_for
from test_scenarios import DRIVERS


class ShortPrograms(Operated):
    def setUp(self) -> None:
        postgres, self.accounts = Postgres(), itertools.count()
        self.book = Book(self.enterContext(contextlib.ExitStack()), postgres, 4 * len(DRIVERS))
        debit, credit = (database_settings(name, postgres.url, postgres.folder) for name in ("debit", "credit"))
        self.found(*debit, *credit, 'resources.seats = "stream"')
        self.ask("backup", "file")
        self.nodes.kill_all()
        self.restore("file")
        self.stack.callback((table := verdict.BranchTable(self.folder / "seats.db", *[lambda *_: None] * 3)).close)
        self.stack.enter_context(verdict.Participants(self.connect(), {"seats": table})).attach()
        finish = ["restore", "finish", "--accept-loss"]
        wait_for("it is closed", lambda: self.ask(*finish, codes=(0, 1))["restore"]["stage"] == "CLOSED", LIMIT)

    def start(self, name: str) -> Driver:
        return Driver(self.stack, DRIVERS[name], [self.addresses[1], self.addresses[5]])

    def begin(self, driver: Driver) -> tuple[uuid.UUID, list[int]]:
        accounts = [next(self.accounts), next(self.accounts)]
        work = [
            {"resource": name, "url": self.book.proxied_url, "sql": f"UPDATE account SET balance = 5 WHERE id = {each}"}
            for name, each in zip(("debit", "credit"), accounts, strict=True)
        ]
        return uuid.UUID(driver.ask(do="transfer", work=work)["xid"]), accounts

    def kill_after_prepare(self, driver: Driver) -> list[int]:
        xid, accounts = self.begin(driver)
        with self.book.proxy.losing(self.book.statement("prepare", xid, 1), "reply"):
            driver.send(do="commit")
            wait_for("it is prepared", lambda: self.book.read(xid, 1, accounts[0]) == "prepared", LIMIT)
            driver.process.kill()
            driver.process.wait()
        return accounts

    def test_the_first_transaction_commits_or_frees_its_locks(self) -> None:
        locked = {name: self.kill_after_prepare(self.start(name)) for name in DRIVERS}
        for name in DRIVERS:
            with self.subTest(name):
                self.begin(driver := self.start(name))
                self.assertEqual(driver.ask(do="commit").get("outcome"), "COMMITTED")
                wait_for("the locks are free", lambda it=name: all(map(self.book.is_unlocked, locked[it])), LIMIT)
        # Go dates these as it does a transfer, and Rust needs `begin` for them.
        for name in sorted(DRIVERS.keys() - {"go", "rust"}):
            with self.subTest(f"{name} without a database"):
                reply = self.start(name).ask(do="atomic", steps=[{"resource": "seats"}])
                self.assertEqual(reply.get("outcome"), "COMMITTED", reply)
        self.assertEqual(self.ask("tx", "commit", "seats=1")["outcome"], "COMMITTED")


if __name__ == "__main__":
    unittest.main()
