"""Failures of sagas that users of other systems have reported.

Usage: python test_saga_scenarios.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import json
import runpy
import threading
import unittest
from http.server import ThreadingHTTPServer

import verdict
from rig import BINARY, ROOT
from rig.databases import Sqlite
from rig.waits import wait_for
from verdict.testing import Node

EXAMPLE = runpy.run_path(ROOT / "examples/python/http_participant.py")
PAGE = b"<html><h1>FENCED: 409 Conflict</h1>Something went wrong.</html>"


class BehindProxy(EXAMPLE["Handler"]):
    """The service does its work. While `statuses` is set, the replies are error pages with these statuses in turn."""

    def do_POST(self):
        statuses, fences = self.server.statuses, self.server.fences
        if not statuses or not self.path.endswith("commit-one-phase"):
            return super().do_POST()
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = 502
        if request["fence"]:
            status = statuses[len(fences) % len(statuses)]
            fences.append(status)
        else:
            self.server.rooms.handle("commit-one-phase", request)
        self.send_response(status)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(PAGE)))
        self.end_headers()
        self.wfile.write(PAGE)


class Scenarios(unittest.TestCase):
    def setUp(self):
        self.database = Sqlite()
        self.addCleanup(self.database.stop)
        self.rooms = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), BehindProxy))
        self.rooms.rooms = EXAMPLE["Rooms"](self.database.folder / "rooms.db")
        self.addCleanup(self.rooms.rooms.db.close)
        self.rooms.statuses, self.rooms.fences = [], []
        threading.Thread(target=self.rooms.serve_forever, args=[0.01]).start()
        self.addCleanup(self.rooms.shutdown)
        rooms = f"http+json://127.0.0.1:{self.rooms.server_port}"
        resources = {"wallet": "stream", "purse": "stream", "approval": "signal", "rooms": rooms}
        self.client = self.enterContext(self.enterContext(Node(resources, binary=BINARY)).client())

    def balance(self):
        return self.database.value("SELECT balance FROM account WHERE id = 1")

    @contextlib.contextmanager
    def wallet(self, *names, inside=lambda: None):
        def charge(db, step):
            db.execute("UPDATE account SET balance = balance - ? WHERE id = 1", [step.json()])
            inside()
            return verdict.Done(step.resource)

        def refund(db, step):
            db.execute("UPDATE account SET balance = balance + ? WHERE id = 1", [step.json()])

        with contextlib.closing(verdict.BranchTable(self.database.url, charge, print, refund)) as table:
            with verdict.Participants(self.client, dict.fromkeys(names, table)) as participants:
                participants.attach()
                yield

    def test_the_time_limit_passes_inside_a_handler(self):
        entered, may_return = threading.Event(), threading.Event()
        with self.wallet("wallet", inside=lambda: (entered.set(), may_return.wait(30))):
            saga = self.client.saga(time_limit=2)
            saga.step("wallet", 30)
            handle = saga.start()
            status = handle.wait(until="DECISION")
            self.assertEqual((entered.is_set(), status.state, status.decision.code), (True, "DECIDED", "DEADLINE"))
            may_return.set()
            self.assertFalse(handle.wait())
        self.assertEqual((self.balance(), self.database.sql("SELECT state FROM verdict_branch")), (100, [(7,)]))

    def test_an_error_page_is_no_reply_to_a_fence(self):
        self.rooms.statuses = [200, 404, 409, 500, 502]
        with self.wallet("wallet"):
            saga = self.client.saga(time_limit=2)
            saga.step("wallet", 30)
            saga.pivot("rooms", b"room 7")
            handle = saga.start()
            wait_for("each page was sent", lambda: len(self.rooms.fences) > len(self.rooms.statuses), 60)
            self.assertEqual((handle.status().state, handle.status().decision, self.balance()), ("DELEGATED", None, 70))
            self.rooms.statuses = []
            self.assertTrue(handle.wait(timeout=30))
        sold = self.rooms.rooms.db.execute("SELECT room, is_sold FROM booking").fetchall()
        self.assertEqual((self.balance(), sold), (70, [("room 7", 1)]))

    def test_a_service_is_redeployed_with_its_steps_renamed(self):
        def order(key, name):
            saga = self.client.saga(key)
            saga.step(name, 10)
            saga.step("approval", None)
            saga.step(name, 1)
            return saga

        with self.wallet("wallet"):
            approved, rejected = order("approved", "wallet").start(), order("rejected", "wallet").start()
            wait_for("both are charged", lambda: self.balance() == 80)
        with self.wallet("purse"):
            approved.approve()
            rejected.reject()
            self.assertRaisesRegex(verdict.Refused, "MISMATCH", order("approved", "purse").start)
            new = order("new", "purse").start()
            new.approve()
            self.assertEqual(new.wait().results, {1: "purse", 3: "purse"})
            # The running sagas neither skip their steps nor run those with the new name.
            self.assertEqual([approved.status().state, rejected.status().state], ["VOTING", "DECIDED"])
            self.assertEqual(self.balance(), 69)
        with self.wallet("purse", "wallet"):
            self.assertEqual(approved.wait(timeout=30).results, {1: "wallet", 3: "wallet"})
            self.assertEqual(rejected.wait(timeout=30).state, "ENDED")
        self.assertEqual(self.balance(), 78)


if __name__ == "__main__":
    unittest.main()
