"""The databases of services go back. The nodes have no login there, and still notice each lost step and reservation.

Usage: python test_lost_steps.py PATH_OF_THE_VERDICT_BINARY [TEST...]
"""

import contextlib
import json
import subprocess
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import verdict
from failovers import wait_for
from rig import BINARY
from rig.configs import stream_settings
from rig.operated import Operated
from rig.queries import sql, url_of
from rig.servers import Server
from rig.tiers import only_in_full

SERVICES = ("debit", "credit")
# In seconds. The leader looks at each service once within this time.
ROUND = 2.5


def book(db, branch):
    db.execute("INSERT INTO booked VALUES (%s)", (branch.payload.decode(),))
    return verdict.Done(None)


def reserve(db, branch):
    db.execute("INSERT INTO booked VALUES (%s)", (branch.payload.decode(),))


def confirm(db, branch):
    pass


def cancel(db, branch):
    db.execute("DELETE FROM booked WHERE id = %s", (branch.payload.decode(),))


class LostSteps(Operated):
    @classmethod
    def setUpClass(cls):
        cls.server = cls.enterClassContext(Server("postgres"))

    def begin(self, *settings, work=book):
        self.urls, self.work, self.running = {name: url_of(self.server, name) for name in SERVICES}, work, {}
        common = ['log.election_max = "2s"', 'resources.approval = "signal"', *stream_settings(*SERVICES)]
        self.found(*common, *settings, has_http=True)
        for name, url in self.urls.items():
            sql(self.server.url, f"DROP DATABASE IF EXISTS {name} (FORCE)", f"CREATE DATABASE {name}")
            sql(url, "CREATE TABLE booked (id text PRIMARY KEY)")
            self.start(name)

    def start(self, name):
        self.running[name] = stack = self.enterContext(contextlib.ExitStack())
        table = verdict.BranchTable(self.urls[name], self.work, confirm, cancel)
        stack.enter_context(verdict.Participants(self.client, {name: table})).attach()

    def stop(self, name):
        self.running.pop(name).close()

    def dump(self, name):
        return subprocess.check_output(["pg_dump", "--format=custom", self.urls[name]])

    def load(self, name, dump):
        subprocess.run(["pg_restore", "--clean", f"--dbname={self.urls[name]}"], input=dump, check=True)

    def restore(self, name, dump):
        self.stop(name)
        self.load(name, dump)
        self.start(name)

    def books(self):
        return [{key for (key,) in sql(url, "SELECT id FROM booked")} for url in self.urls.values()]

    def saga(self, key, *resources, time_limit=600):
        saga = self.client.saga(key, time_limit=time_limit)
        for resource in resources or SERVICES:
            saga.step(resource, key.encode())
        return saga

    def start_waiting(self, key, *resources, **options):
        """Returns when its debit is done, and the leader has seen that."""
        handle = self.saga(key, *(resources or ("debit", "approval", "credit")), **options).start()
        wait_for("the debit is done", lambda: key in self.books()[0])
        time.sleep(ROUND)
        return handle

    def listed(self):
        def describe(it):
            lost, unclear = ([(one["resource"], one["branch"]) for one in it[state]] for state in ("lost", "unclear"))
            return it["stage"], lost, unclear

        report = self.ask("resource", "losses")
        self.assertEqual([it for it in report["databases"] if it["unclear_periods"]], [])
        return {it["key"]: describe(it) for it in report["transactions"]}

    def wait_for_list(self, expected):
        with contextlib.suppress(AssertionError):
            wait_for("the losses are listed", lambda: self.listed() == expected)
        self.assertEqual(self.listed(), expected)

    def repair(self, *program):
        nodes = f"--node={','.join(self.addresses.values())}"
        command = [BINARY, "resource", "repair", nodes, "--output=json", "--", *program]
        return subprocess.run(command, capture_output=True, text=True, timeout=120)

    def test_many_sagas_that_go_on_at_once_all_wait(self):
        self.begin()
        self.assertTrue(self.saga("early").run())
        dump, keys = self.dump("debit"), [f"saga {number}" for number in range(200)]
        handles = [self.saga(key, "debit", "credit", "approval").start() for key in keys]
        wait_for("both steps are done", lambda: all(books.issuperset(keys) for books in self.books()))
        time.sleep(ROUND)
        # The service keeps its stream, so that the approvals come before the leader's next look.
        self.load("debit", dump)
        with ThreadPoolExecutor(len(handles)) as pool:
            list(pool.map(lambda handle: handle.approve(), handles))
        self.wait_for_list(dict.fromkeys(keys, ("waiting", [("debit", 1)], [])))

    def test_no_signal_commits_a_saga_whose_service_is_unread_while_losses_are_listed(self):
        self.begin()
        self.assertTrue(self.saga("early").run())
        dump = self.dump("debit")
        self.assertTrue(self.saga("lost", "debit").run())
        handle = self.saga("unread", "credit", "approval").start()
        wait_for("its step is done", lambda: "unread" in self.books()[1])
        time.sleep(ROUND)
        self.stop("credit")
        self.restore("debit", dump)
        self.wait_for_list({"lost": ("committed", [("debit", 1)], [])})
        nodes = f"--node={','.join(self.addresses.values())}"
        refused = subprocess.run([BINARY, "tx", "signal", "unread", "--approve", nodes], capture_output=True)
        self.assertNotEqual(refused.returncode, 0, refused)
        self.assertIsNone(self.ask("tx", "show", "unread")["outcome"])
        self.start("credit")
        handle.approve()
        self.assertTrue(handle.wait())

    def test_a_saga_whose_step_is_undone_waits_and_the_repair_repeats_that_step(self):
        self.begin()
        self.assertTrue(self.saga("early").run())
        dump = self.dump("debit")
        self.assertTrue(self.saga("ended").run())
        with_step = self.start_waiting("with a step")
        signal_last = self.start_waiting("signal last", "debit", "credit", "approval")
        self.restore("debit", dump)
        wait_for("it is attached", lambda: self.saga("new", "debit").run())
        with_step.approve()
        signal_last.approve()

        lost = [("debit", 1)]
        waiting = {"with a step": ("waiting", lost, []), "signal last": ("waiting", lost, [])}
        self.wait_for_list({"ended": ("committed", lost, []), **waiting})
        self.ask("cluster", "transfer-leader")
        time.sleep(ROUND)
        self.assertEqual(self.books(), [{"early", "new"}, {"early", "ended", "signal last"}])
        self.assertEqual([it.status().decision for it in (with_step, signal_last)], [None, None])
        self.assertIn(b"debit has lost 3 commits", self.command("doctor").stdout)
        self.assertIn(b"its step in debit is lost", self.command("tx", "show", "with a step").stderr)
        metrics = self.nodes.read_metrics(1)
        self.assertIn('verdict_database_lost_commits{resource="debit"} 3', metrics)

        insert = "INSERT INTO booked VALUES (:'key')"
        done = self.repair("sh", "-c", f'echo "{insert}" | psql -v key="$VERDICT_TRANSACTION_KEY" {self.urls["debit"]}')
        self.assertEqual(done.returncode, 0, done)
        self.assertEqual(json.loads(done.stdout), {"repaired": 1, "resumed_sagas": 2, "failed": [], "remaining": []})
        self.assertTrue(with_step.wait() and signal_last.wait())
        everywhere = {"early", "ended", "with a step", "signal last"}
        self.assertEqual(self.books(), [everywhere | {"new"}, everywhere])
        time.sleep(ROUND)
        self.assertEqual(self.listed(), {})
        self.assertIn(b"no problems found", self.command("doctor").stdout)

    def test_an_abort_makes_a_waiting_saga_whole(self):
        self.begin()
        dump = self.dump("debit")
        cancelled = self.start_waiting("cancelled", "debit", "credit", "approval")
        late = self.start_waiting("late", "debit", "credit", "approval", time_limit=15)
        self.restore("debit", dump)
        self.wait_for_list({key: ("waiting", [("debit", 1)], []) for key in ("cancelled", "late")})
        # A confirmation must not let them go on without their debits.
        self.assertEqual(self.ask("resource", "confirm", "debit")["waiting_sagas"], 2)
        late.approve()
        cancelled.cancel("the debit is lost")
        self.assertFalse(cancelled.wait())
        self.assertIn("has lost a step", late.wait().decision.reason)
        self.assertEqual((self.books(), self.listed()), ([set(), set()], {}))

    def test_sagas_that_were_open_at_the_backup_are_listed_while_the_nodes_were_down_too(self):
        self.begin()
        committed, aborted = self.start_waiting("committed"), self.start_waiting("aborted")
        dumps = {name: self.dump(name) for name in SERVICES}
        committed.approve()
        aborted.reject("no")
        self.assertEqual([bool(committed.wait()), bool(aborted.wait())], [True, False])
        self.assertTrue(self.saga("later").run())
        time.sleep(ROUND)
        self.nodes.kill_all()
        for name, dump in dumps.items():
            self.restore(name, dump)
        for node in (1, 2, 3):
            self.nodes.start(node)
        self.assertEqual(self.books(), [{"committed", "aborted"}, set()])
        self.wait_for_list(
            {
                "committed": ("committed", [("credit", 3)], []),
                "aborted": ("aborted", [("debit", 1)], []),
                "later": ("committed", [("debit", 1), ("credit", 2)], []),
            }
        )

    def test_lost_reservations_are_listed(self):
        self.begin(work=reserve)

        def commit(key):
            with self.client.atomic(key) as transaction:
                for name in SERVICES:
                    transaction.add(name, key.encode())
            wait_for("it has ended", lambda: not self.ask("tx", "list")["transactions"])

        commit("kept")
        dump = self.dump("credit")
        commit("lost")
        time.sleep(ROUND)
        self.stop("credit")
        self.load("credit", dump)
        done = self.repair("true")
        self.assertTrue(done.returncode == 1 and "credit does not reply" in done.stdout, done)
        self.start("credit")
        self.wait_for_list({"lost": ("committed", [("credit", 0)], [])})
        self.ask("resource", "confirm", "credit")
        commit("new")
        time.sleep(ROUND)
        self.assertEqual(self.listed(), {})

    @only_in_full
    def test_a_backup_from_before_the_horizon_keeps_its_records_until_the_review(self):
        timeouts = 'timeouts = { vote = "3s", max_vote = "3s", transaction = "4s", grace = "4s" }'
        self.begin('retention = { outcomes = "3s", lifetime = "4s" }', timeouts)
        self.assertTrue(self.saga("kept", time_limit=4).run())
        dump = self.dump("debit")
        self.assertTrue(self.saga("lost", time_limit=4).run())
        time.sleep(ROUND)
        self.stop("debit")
        # The horizon moves once a minute.
        time.sleep(70)
        self.load("debit", dump)
        self.start("debit")
        wait_for("it is attached", lambda: self.saga("new", time_limit=4).run())
        self.wait_for_list({"lost": ("committed", [("debit", 1)], [])})

    def test_restarts_of_services_and_leaders_list_nothing(self):
        self.begin()
        waiting = self.start_waiting("waiting")
        for number in range(3):
            self.assertTrue(self.saga(f"saga {number}").run())
            self.stop("debit")
            self.ask("cluster", "transfer-leader")
            self.start("debit")
        self.server.crash()
        waiting.approve()
        self.assertTrue(waiting.wait())
        time.sleep(2 * ROUND)
        self.assertEqual(self.listed(), {})
        self.assertEqual(sql(self.urls["debit"], "SELECT count(*) FROM verdict_branch"), [(4,)])


if __name__ == "__main__":
    unittest.main()
