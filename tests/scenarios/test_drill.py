"""All three nodes are lost amid transfers and sagas, whose rows do not hold the xid.

Usage: python test_drill.py PATH_OF_THE_VERDICT_BINARY
"""

import json
import sys
import time
import unittest
import uuid

import verdict
from drivers import orders
from rig.cluster import FOUNDERS
from rig.configs import database_settings, stream_settings
from rig.databases import MariaDb, Postgres, Sqlite
from rig.operated import Operated
from rig.processes import start
from rig.tiers import only_in_full
from rig.waits import LIMIT, wait_for

COMPLETE = "1=debit:done,2=credit:done,3=mail:committed"


@only_in_full
class Drill(Operated):
    def setUp(self):
        self.books, self.stuck = {"debit": Postgres(), "credit": MariaDb(), "mail": Sqlite()}, set()
        self.bank, self.shop, _ = self.books.values()
        lines = ['resources.approval = "signal"', *stream_settings(*self.books)]
        for book in self.books.values():
            self.addCleanup(book.stop)
            book.sql("CREATE TABLE moves (name varchar(40))")
            book.sql("CREATE INDEX by_name ON moves (name)")
        for book in (self.bank, self.shop):
            lines += database_settings(book.resource, book.url, book.folder, book.kind)
        self.found(*lines)
        tables = {name: self.table(name) for name in self.books}
        self.stack.enter_context(verdict.Participants(self.connect(), tables)).attach()

    def table(self, name):
        def do(db, step):
            if (name, key := step.payload.decode()) in self.stuck:
                raise OSError("the service is stuck")
            if name == "credit" and "declined" in key:
                raise verdict.Refusal("declined")
            db.cursor().execute(f"INSERT INTO moves VALUES ('{key}')")
            return verdict.Done()

        def undo(db, step):
            if ("undo", key := step.payload.decode()) in self.stuck:
                raise OSError("the service is stuck")
            db.cursor().execute(f"INSERT INTO moves VALUES ('-{key}')")

        self.stack.callback((table := verdict.BranchTable(self.books[name].url, do, lambda *_: None, undo)).close)
        return table

    def moves(self, book):
        rows = [name for (name,) in self.books[book].sql("SELECT name FROM moves")]
        for undone in [name for name in rows if name.startswith("-")]:
            rows.remove(undone)
            rows.remove(undone[1:])
        return sorted(rows)

    def start_orders(self):
        shop = self.shop.login | {"ssl_disabled": True}
        settings = json.dumps({"nodes": list(self.addresses.values()), "bank": self.bank.url, "shop": shop})
        with open(self.folder / "orders", "a") as log:
            self.application = start(self.stack, [sys.executable, orders.__file__, settings], stdout=log)
        self.await_commits(100)

    def logged(self, kind):
        lines = map(json.loads, (self.folder / "orders").read_text().split("\n")[:-1])
        return {key: value for event, key, value in lines if event == kind}

    def await_commits(self, count):
        count += len(self.logged("committed"))
        wait_for("orders commit", lambda: len(self.logged("committed")) >= count, LIMIT)

    def leave(self, key, stuck_at, done_at):
        self.stuck.add((stuck_at, key))
        xid = orders.saga(self.client, key, time_limit=1800).start().xid
        wait_for(key, lambda: key in self.moves(done_at), LIMIT)
        return {str(xid): key}

    def lose_and_restore(self, backup, **options):
        """Returns the first report, and the transactions in it that may be unfinished."""
        self.nodes.kill_all()
        self.application.kill()
        began = time.monotonic()
        self.restore(backup, **options)
        self.stuck.clear()
        self.assertEqual((report := self.ask("restore", "finish", "--accept-loss", codes=(0, 1)))["unread"], {})
        self.assertTrue(orders.saga(self.connect(), "saga after the loss").run())
        self.assertGreater(self.ask("restore", "status")["window_left_ms"], 0)
        partial = [xid for each in report["patterns"] if each["pattern"] != COMPLETE for xid in each["xids"]]
        named = [*report["undecided"], *partial]
        print(f"new work after {time.monotonic() - began:.1f} s; settled {report['settled']}, named {len(named)}")
        return report, named

    def decide(self, keys):
        """What a person does with the application's log, which has the order of each xid."""
        flags = ["--accept-loss", f"--complete={COMPLETE}"]
        debits, credits, mails = map(self.moves, self.books)
        for xid, key in keys.items():
            has_committed = key in credits or (key.startswith("transfer") and key in debits)
            flags.append(f"--{'committed' if has_committed else 'aborted'}={xid}")
            lacks_mail = has_committed and key.startswith("saga") and key not in mails
            if lacks_mail and not self.ask("tx", "show", xid)["branches"]:
                self.books["mail"].sql(f"INSERT INTO moves VALUES ('{key}')")
        self.assertEqual(self.ask("restore", "finish", *flags)["restore"]["stage"], "CLOSED")
        return flags

    def keys_of(self, xids, others):
        keys = {xid: key for key, xid in self.logged("began").items()} | others
        return {xid: keys.get(xid, "") for xid in xids}

    def assert_books_add_up(self):
        wait_for("all have ended", lambda: not self.ask("tx", "list")["transactions"], LIMIT)
        self.assertEqual([self.bank.count_prepared(), self.shop.count_prepared()], [0, 0])
        debits, credits, mails = map(self.moves, self.books)
        self.assertEqual(debits, sorted(set(credits)))
        self.assertEqual(debits, credits)
        self.assertEqual([key for key in debits if key.startswith("saga")], mails)
        self.assertEqual(set(self.logged("committed")) - set(debits), set())

    def test_from_a_following_backup(self):
        follower = self.follow()
        orders.saga(self.client, "saga that waits", "approval", time_limit=86_400).start()
        known = self.leave("saga halfway", "credit", "debit") | self.leave("saga without mail", "mail", "credit")
        self.start_orders()
        kept_until = self.catch_up()
        follower.kill()
        self.await_commits(10)
        _, named = self.lose_and_restore("kept")
        safe = {key for key, at in self.logged("committed").items() if at < kept_until}
        keys = self.keys_of(named, known)
        self.assertFalse(set(keys.values()) & {*safe, *known.values()})
        flags = self.decide(keys)
        self.assertEqual(self.ask("restore", "finish", *flags)["settled"], 0)

        self.nodes.start(5, self.configure(5))
        self.client.find_saga("saga that waits").approve(b"")
        with self.bank.connect() as bank, self.shop.connect() as shop:
            client = self.connect()
            for key in ["transfer after the loss", *safe]:
                if key.startswith("saga"):
                    self.assertTrue(orders.saga(client, key).run())
                else:
                    orders.transfer(client, key, bank, shop)
        self.assert_books_add_up()
        self.assertLess({"saga that waits", "transfer after the loss", *known.values()}, set(self.moves("credit")))
        self.assertEqual([each for each in self.ask("doctor", codes=(0, 1)) if "restore" in each["problem"]], [])
        self.assert_refused("from before a restore", "backup", "--follow", "kept")

        for node in FOUNDERS:
            self.nodes.start(node)
        for node in FOUNDERS:
            self.assertEqual(self.nodes.processes[node].wait(LIMIT), 1)
            self.assertIn("this node is from before a restore", self.nodes.log(node))

    def test_from_an_old_file(self):
        file = self.command("backup", "-", check=True).stdout
        self.assertFalse((self.folder / "-").exists())
        lost = self.leave("saga halfway", "credit", "debit") | self.leave("saga without mail", "mail", "credit")
        undone = orders.saga(self.client, "saga declined at once").start().wait().xid
        (declined,) = self.leave("saga declined", "undo", "debit")
        wait_for("it is aborted", lambda: self.client.get(uuid.UUID(declined)).decision is not None, LIMIT)
        self.start_orders()
        report, named = self.lose_and_restore("-", input=file)
        self.assertLessEqual(set(lost), set(named))
        self.assertNotIn(declined, named)
        self.assertIn(COMPLETE, [each["pattern"] for each in report["patterns"]])
        print(text := self.command("restore", "finish", f"--complete={COMPLETE}").stdout.decode())
        self.assertTrue(all(xid in text for xid in lost))
        self.assertEqual(b"FROZEN" in self.command("resource", "list").stdout, ":prepared" in text)
        self.assertEqual(self.command("restore", "close").returncode, 1)
        self.assertIn(
            b"no transaction has left", self.command("restore", "finish", "--complete=1=mistyped:done").stderr
        )
        self.assert_refused("never changes", "tx", "thaw", undone, "--outcome=committed", "--force")
        self.assert_refused("not listed", "restore", "finish", f"--committed={declined[:-12]}{'0' * 12}")
        self.decide(self.keys_of(named, lost))
        self.assert_books_add_up()


if __name__ == "__main__":
    unittest.main()
