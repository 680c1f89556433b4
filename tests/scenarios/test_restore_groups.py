"""After a restore from a following backup, waiting sagas go on, and one decision covers a group of the rest.

Usage: python test_restore_groups.py PATH_OF_THE_VERDICT_BINARY
"""

import http.server
import math
import threading
import time
import unittest
from datetime import datetime

import psycopg
import verdict
from rig.configs import database_settings
from rig.databases import Postgres
from rig.operated import Operated
from rig.waits import LIMIT, wait_for
from test_restored import Payments

FINISH = ("restore", "finish", "--accept-loss")
WEEK = 7 * 86_400


class Groups(Operated):
    def start_saga(self, key, resource, payload=b"", *, then=None, **options):
        saga = self.client.saga(key, time_limit=WEEK)
        saga.step("pay", {})
        saga.step(resource, payload, **options)
        if then:
            saga.step(then, {})
        saga.retriable("pay", {})
        return str(saga.start().xid)

    def test_sagas_that_only_waited_go_on(self):
        service = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Payments))
        service.calls, url = [], f"http://127.0.0.1:{service.server_port}"
        threading.Thread(target=service.serve_forever, daemon=True).start()
        self.addCleanup(service.shutdown)
        self.found(
            'resources = { approval = "signal", pause = "timer", wallet = "stream" }',
            f'web.pay = {{ action = "{url}/do", undo = "{url}/undo" }}',
            # The service answers PUT with status 501.
            f'web.down = {{ action = "PUT {url}/do", undo = "none" }}',
        )
        table = verdict.BranchTable(self.folder / "wallet.db", lambda *_: verdict.Done(), *[lambda *_: None] * 2)
        self.stack.callback(table.close)
        self.stack.enter_context(verdict.Participants(self.connect(), {"wallet": table})).attach()
        backup = self.follow()
        waiting = [self.start_saga(f"order {number}", "approval") for number in range(20)]
        waiting += [self.start_saga("timer", "pause", b"2d"), self.start_saga("mixed", "approval", then="wallet")]
        left = {
            "1=pay:done,2=down:unknown,3=pay:unknown": [self.start_saga(f"call {n}", "down", {}) for n in range(3)],
            "1=pay:done,2=pause:wait,3=pay:unknown": [self.start_saga("due", "pause", b"290s")],
            "1=pay:done,2=approval:wait,3=pay:unknown": [self.start_saga("impatient", "approval", give_up_after=290)],
            "1=pay:done,2=approval:wait,3=wallet:done,4=pay:unknown": [
                self.start_saga("ran", "approval", then="wallet")
            ],
        }
        for xid in [*waiting, *(xid for xids in left.values() for xid in xids)]:
            wait_for("it has paid", lambda xid=xid: self.ask("tx", "show", xid)["branches"][0]["vote"], LIMIT)
        self.catch_up()
        backup.kill()
        (handle := self.client.find_saga("ran")).approve(b"")
        self.assertTrue(handle.wait())
        self.nodes.kill_all()
        self.restore("kept")

        wait_for("it is read", lambda: "wallet" not in self.ask("restore", "finish", codes=(1,))["unread"], LIMIT)
        report = self.ask(*FINISH, codes=(1,))
        self.assertEqual(report["settled"], len(waiting))
        groups = {group["pattern"]: sorted(group["xids"]) for group in report["groups"]}
        self.assertEqual(groups, {pattern: sorted(xids) for pattern, xids in left.items()})
        service.calls.clear()
        (handle := self.connect().find_saga("order 0")).approve(b"")
        self.assertTrue(handle.wait())
        wait_for("the last step runs", lambda: service.calls, LIMIT)
        self.assertEqual(len(set(service.calls)), 1)

        self.assert_refused("is not listed", *FINISH, "--continued=group-0")
        aborted, continued, _ = next(iter(left.values()))
        flags = ["--write-off=pay,down", f"--aborted={aborted}"]
        flags += [f"--continued={group['name']}" for group in report["groups"]]
        for settled in (6, 0):
            report = self.ask(*FINISH, *flags)
            self.assertEqual((report["settled"], report["restore"]["stage"]), (settled, "CLOSED"))
        self.assertEqual([self.ask("tx", "show", xid)["outcome"] for xid in (aborted, continued)], ["ABORTED", None])

    def test_one_decision_rolls_back_what_began_during_the_outage(self):
        self.addCleanup((bank := Postgres()).stop)
        self.found(*database_settings("bank", bank.url, bank.folder))
        database = self.enterContext(psycopg.connect(bank.url, autocommit=True))
        cluster = self.ask("backup", "file")["cluster"]
        early = [str(self.client.transaction().xid) for _ in range(2)]
        self.follow()
        self.catch_up()
        self.nodes.kill_all()
        lost_at = time.time()
        time.sleep(0.01)
        late = [str(self.client.transaction().xid) for _ in range(3)]
        for xid, number in [*((xid, 1) for xid in early + late), (late[0], 2)]:
            database.execute(f"BEGIN; PREPARE TRANSACTION 'verdict:{cluster}:{xid}:{number}'")
        self.restore("kept")

        wait_for("it is read", lambda: not self.ask(*FINISH, codes=(1,))["unread"], LIMIT)
        self.assertRegex(self.command(*FINISH).stdout.decode(), f"{late[0]}  began .* after the backup's end")
        report = self.ask(*FINISH, codes=(1,))
        self.assertEqual({xid for xid, it in report["undecided"].items() if it["began_after_backup_ms"] > 0}, set(late))
        gap_ms = math.ceil((lost_at - datetime.fromisoformat(report["backup_end"]).timestamp()) * 1000)
        (group,) = self.ask(*FINISH, f"--abort-begun-after={gap_ms}ms", codes=(1,))["groups"]
        self.assertCountEqual(group["xids"], early)
        self.assertEqual(self.ask(*FINISH, f"--committed={group['name']}")["restore"]["stage"], "CLOSED")
        outcomes = [self.ask("tx", "show", xid)["outcome"] for xid in early + late]
        self.assertEqual(outcomes, ["COMMITTED"] * 2 + ["ABORTED"] * 3)
        wait_for("the locks are free", lambda: not database.execute("TABLE pg_prepared_xacts").fetchall(), LIMIT)


if __name__ == "__main__":
    unittest.main()
