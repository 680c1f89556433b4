"""A former primary keeps running after a failover. The cluster refuses it, and lists what was committed there.

Usage: python test_former_servers.py PATH_OF_THE_VERDICT_BINARY [TEST...]
"""

import contextlib
import re
import unittest
import uuid

import verdict
from failovers import Failovers, wait_for
from fixtures import Driver
from rig import replicated
from rig.cluster import FOUNDERS
from rig.tiers import IS_FULL, only_in_full
from test_scenarios import DRIVERS, expect

SDKS = list(DRIVERS) if IS_FULL else ["rust"]


class FormerServer(Failovers):
    def start_transfer(self, driver):
        urls = {"bank": self.bank.url, "shop": self.shop.url}
        row = str(uuid.uuid4())
        work = [
            {"resource": name, "url": url, "sql": f"INSERT INTO moved VALUES ('{row}')"} for name, url in urls.items()
        ]
        return driver.ask(do="transfer", work=work)["xid"]

    def test_each_sdk_has_its_lost_commit_listed_and_its_next_one_refused(self):
        self.begin()
        drivers = {name: Driver(self.stack, DRIVERS[name], list(self.addresses.values())) for name in SDKS}

        def commit_each():
            xids = set()
            for driver in drivers.values():
                xids.add(self.start_transfer(driver))
                expect(driver.ask(do="commit"), {"outcome": "COMMITTED"})
            return xids

        commit_each()
        former, replica = self.bank.primary, self.take_backup()
        lost = commit_each()
        owners = {}
        for name, driver in drivers.items():
            self.start_transfer(driver)
            (session,) = set(self.bank.sessions_in_transactions(former)) - set(owners)
            owners[session] = name

        self.bank.promote(replica)
        self.bank.lead_to(replica)
        # The leader's connections lead to the former server, which keeps running.
        wait_for("the losses are listed", lambda: self.metric("lost_commits"))
        for name, driver in drivers.items():
            with self.subTest(name):
                expect(
                    driver.ask(do="commit"),
                    {
                        "outcome": "ABORTED",
                        "source_code": "FORMER_SERVER",
                        "retryable": True,
                    },
                )
        # In Rust, a transaction has its connections until it is dropped.
        drivers["rust"].ask(do="drop")

        def still_connected():
            return [owners[it] for it in self.bank.sessions(former) if it in owners]

        with contextlib.suppress(AssertionError):
            wait_for("their connections are closed", lambda: not still_connected())
        self.assertEqual(still_connected(), [])
        listed = self.ask("resource", "losses")["transactions"]
        self.assertEqual({each["xid"] for each in listed if each["lost"]}, lost)
        self.assertEqual(len(listed), len(lost))
        self.confirm()
        key = self.transfer()

        # Only an admin lets the cluster return to a server that lacks this commit.
        self.bank.lead_to(former)
        wait_for("doctor notices", lambda: "a server that has been replaced" in self.doctor())
        self.assertRaisesRegex(verdict.Aborted, "has been replaced", self.transfer)
        self.command(
            *re.search("`verdict (resource confirm .*?)`", self.doctor())[1].split(),
            check=True,
        )
        wait_for("it is listed", lambda: key in str(self.ask("resource", "losses")))
        self.transfer()

    def dump(self, *flags):
        """Returns the arguments."""
        return ["point", "dump", "bank", "shop", "--config=1.toml", f"--to={self.files / str(uuid.uuid4())}", *flags]

    @only_in_full
    def test_a_new_connection_commits_at_once_after_the_address_has_moved(self):
        self.begin()
        self.transfer()
        replica = self.take_backup()
        lost = self.transfer()
        self.bank.promote(replica)
        self.bank.lead_to(replica)
        self.transfer(client=self.connect())
        self.wait_for_list([lost])
        self.assert_refused("bank has lost commits that are not repaired", *self.dump())
        self.confirm()
        self.ask(*self.dump())

    @only_in_full
    def test_a_former_primary_that_is_listed_first_is_skipped(self):
        self.begin()
        former, replica = self.bank.primary, self.take_backup()
        with self.needing_nobody():
            self.bank.promote(replica)
            self.bank.lead_to(replica)
        kept = self.transfer()
        both = f"127.0.0.1:{former.port},127.0.0.1:{replica.port}"
        (self.files / "bank").write_text(self.bank.url.replace(f"127.0.0.1:{self.bank.address.port}", both))
        for _ in FOUNDERS:
            self.ask("cluster", "transfer-leader")
            self.wait_for_sweep()
            self.transfer(client=self.connect())
        self.assertEqual((self.listed(), self.metric("identity_unconfirmed")), ((set(), set()), 0))
        self.assertIn(kept, self.bank.rows())
        self.assert_refused("leads to another database", *self.dump())
        (self.files / "right").write_text(self.bank.url)
        self.ask(*self.dump(f"--dsn-file=bank={self.files / 'right'}"))

        # Without the right server, the nodes reach the former one. Nobody gets its dump either.
        replica.stop()
        wait_for("doctor notices", lambda: "a server that has been replaced" in self.doctor())
        self.assert_refused("is not confirmed", *self.dump("--attempts=1"))


@only_in_full
class FormerMariaDb(FormerServer):
    kind = replicated.MariaDb


@only_in_full
class FormerMysql(FormerServer):
    kind = replicated.Mysql


if __name__ == "__main__":
    unittest.main()
