"""A restored cluster without databases: its clients and participants in each SDK, web steps, and the old nodes.

Usage: python test_restored.py PATH_OF_THE_VERDICT_BINARY
"""

import http.server
import json
import os
import signal
import threading
import time
import unittest
import urllib.request

import verdict
from fixtures import Driver
from rig.cluster import FOUNDERS
from rig.databases import Postgres
from rig.operated import Operated
from rig.ports import free_ports
from rig.queries import sql
from rig.tiers import only_in_full
from rig.waits import LIMIT, wait_for
from test_scenarios import DRIVERS


class Payments(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.calls.append((self.path, self.headers["Idempotency-Key"]))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


class Restored(Operated):
    @only_in_full
    def test_each_sdk_lists_its_records_and_starts_new_work(self):
        self.addCleanup((postgres := Postgres()).stop)
        self.found(*(f'resources.{name}-{kind} = "stream"' for name in DRIVERS for kind in ("json", "bytes")))
        self.ask("backup", "file")
        drivers = {name: Driver(self.stack, it, list(self.addresses.values())) for name, it in DRIVERS.items()}

        def run(name, key):
            reply = drivers[name].ask(do="saga", key=f"{name} {key}", steps=[{"resource": f"{name}-json", "tag": key}])
            self.assertEqual(reply.get("outcome"), "COMMITTED", (name, reply))

        for name, driver in drivers.items():
            sql(postgres.url, f"CREATE DATABASE {name}")
            database = f"{postgres.url.rpartition('/')[0]}/{name}"
            driver.ask(do="serve", json=f"{name}-json", bytes=f"{name}-bytes", database=database)
            run(name, "lost")
        self.nodes.kill_all()
        self.restore("file")
        finish = ["restore", "finish", "--accept-loss"]
        wait_for("all are read", lambda: not self.ask(*finish, codes=(0, 1))["unread"], LIMIT)
        report = self.ask(*finish, codes=(1,))
        patterns = str([each["pattern"] for each in [*report["patterns"], *report["undecided"].values()]])
        for name in drivers:
            self.assertEqual(patterns.count(f"1={name}-json:done"), 1, patterns)
            run(name, "new")

    def post(self, path, **body):
        """As the first call after a start, when the API has not learned how to date its xids."""
        self.nodes.start(5, self.configure(5))
        self.ask("restore", "resume")
        request = urllib.request.Request(f"http://{self.http}{path}", json.dumps(body).encode())
        request.add_header("Content-Type", "application/json")
        with urllib.request.urlopen(request, timeout=LIMIT) as reply:
            return json.load(reply)

    def found_with_payments(self):
        service = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Payments))
        service.calls, url = [], f"http://127.0.0.1:{service.server_port}"
        threading.Thread(target=service.serve_forever, daemon=True).start()
        self.addCleanup(service.shutdown)
        self.found('resources.approval = "signal"', f'web.pay = {{ action = "{url}/do", undo = "{url}/undo" }}')
        return service

    @only_in_full
    def test_a_web_saga_goes_on_with_its_key_and_old_nodes_stop(self):
        service = self.found_with_payments()
        saga = self.client.saga("order", time_limit=1800)
        saga.step("approval", b"")
        saga.step("pay", {})
        handle = saga.start()
        self.ask("backup", "file")
        handle.approve(b"")
        self.assertTrue(handle.wait())
        self.nodes.kill_all()
        self.restore("file")
        finish = ["restore", "finish", "--accept-loss", "--write-off=pay"]
        self.assertEqual(list(self.ask(*finish, codes=(1,))["undecided"]), [str(handle.xid)])
        self.assertEqual(self.ask(*finish, f"--continued={handle.xid}")["restore"]["stage"], "CLOSED")
        (handle := self.connect().find_saga("order")).approve(b"")
        self.assertTrue(handle.wait())
        self.assertGreater(len(service.calls), 1)
        self.assertEqual(set(service.calls), {("/do", service.calls[0][1])})

        self.nodes.start(5, self.configure(5))
        for node in FOUNDERS:
            self.nodes.start(node)
        for node in FOUNDERS:
            self.assertEqual(self.nodes.processes[node].wait(LIMIT), 1)
            self.assertIn("from before a restore: node 5", self.nodes.log(node))
            self.nodes.kill(node)

        self.http = f"127.0.0.1:{free_ports(1)[0]}"
        self.nodes.settings += (f'http = "{self.http}"',)
        self.assertEqual(self.post("/v1/transactions", commit=True)["outcome"], "COMMITTED")
        self.assertEqual(self.post("/v1/sagas", steps=[{"resource": "pay"}], wait="90s")["outcome"], "COMMITTED")

    @only_in_full
    def test_no_abort_hides_the_charge_of_a_web_pivot(self):
        self.found_with_payments()
        xids = {}
        for key, time_limit in {"rejected": 1800, "overdue": 15}.items():
            saga = self.client.saga(key, time_limit=time_limit)
            saga.step("approval", b"")
            saga.pivot("pay", {})
            saga.retriable("pay", {})
            xids[key] = saga.start().xid
        overdue_at = time.monotonic() + 16
        self.ask("backup", "file")
        for key in xids:
            (handle := self.client.find_saga(key)).approve(b"")
            self.assertTrue(handle.wait())
        self.nodes.kill_all()
        time.sleep(max(0, overdue_at - time.monotonic()))
        self.restore("file")
        finish = ["restore", "finish", "--accept-loss", "--write-off=pay"]
        self.assert_refused("time limit has passed", *finish, f"--continued={xids['overdue']}")
        self.assertIn(b"FROZEN", self.command("tx", "list").stdout)
        self.ask(*finish, f"--continued={xids['rejected']}", f"--committed={xids['overdue']}")
        self.connect().find_saga("rejected").reject("the approval was lost")

        def settlements():
            return [branch["settlement"] for branch in self.ask("tx", "show", xids["rejected"])["branches"]]

        wait_for("the web steps are reported", lambda: settlements()[1:] == ["HEURISTIC_HAZARD"] * 2, LIMIT)

    @only_in_full
    def test_a_saga_goes_on_as_the_operator_says_although_a_step_has_begun(self):
        self.found('resources.mail = "stream"')
        has_begun, is_up = threading.Event(), threading.Event()

        def send(_):
            has_begun.set()
            if not is_up.is_set():
                raise OSError("no answer")

        self.stack.callback((step := verdict.ExternalStep(self.folder / "mail.db", send, lambda *_: None)).close)
        self.stack.enter_context(verdict.Participants(self.connect(), {"mail": step})).attach()
        saga = self.client.saga("order", time_limit=1800)
        saga.step("mail", {})
        xid = saga.start().xid
        self.assertTrue(has_begun.wait(LIMIT))
        self.ask("backup", "file")
        self.nodes.kill_all()
        self.restore("file")
        wait_for("it is read", lambda: not self.ask("restore", "finish", codes=(1,))["unread"], LIMIT)
        self.ask("restore", "finish", "--accept-loss", f"--continued={xid}")
        is_up.set()
        self.assertTrue(self.connect().find_saga("order").wait())

    @only_in_full
    def test_a_table_that_lists_too_slowly_holds_up_a_thaw(self):
        self.found('resources.approval = "signal"', 'resources.wallet = "stream"')
        saga = self.client.saga("order", time_limit=1800)
        saga.step("approval", b"")
        saga.pivot("wallet", {})
        xid, may_list = saga.start().xid, threading.Event()

        class Slow(verdict.BranchTable):
            def commit_one_phase(self, branch):
                may_list.wait(LIMIT)
                return super().commit_one_phase(branch)

        self.stack.callback((table := Slow(self.folder / "wallet.db", *[lambda *_: None] * 3)).close)
        self.stack.enter_context(verdict.Participants(self.connect(), {"wallet": table})).attach()
        self.stack.callback(may_list.set)
        self.ask("backup", "file")
        self.nodes.kill_all()
        self.restore("file")
        wait_for("it is fenced", lambda: b"wallet" not in self.command("restore", "resume").stdout, LIMIT)
        thaw = ["tx", "thaw", xid, "--outcome=aborted", "--force"]
        self.assert_refused("wallet may hold evidence", *thaw)
        may_list.set()
        wait_for("it is thawed", lambda: self.command(*thaw).returncode == 0, LIMIT)

    @only_in_full
    def test_a_retry_finds_a_saga_whose_key_was_named_at_its_thaw(self):
        self.found('resources.wallet = "stream"')
        calls = []
        table = verdict.BranchTable(
            self.folder / "wallet.db", lambda _, step: calls.append(step.xid), *[lambda *_: None] * 2
        )
        self.stack.callback(table.close)
        self.stack.enter_context(verdict.Participants(self.connect(), {"wallet": table})).attach()

        def run():
            saga = self.connect().saga("order")
            saga.pivot("wallet", {})
            return saga.run()

        self.ask("backup", "file")
        xid = run().xid
        self.assert_refused("run the drill in a network", "restore", "file", "--drill", "--config", self.configure(5))
        self.nodes.kill_all()
        self.restore("file")
        wait_for("it is read", lambda: not self.ask("restore", "finish", "--accept-loss", codes=(1,))["unread"], LIMIT)
        self.ask("tx", "thaw", xid, "--outcome=committed", "--force", "--idempotency-key=order")
        self.assertEqual([bool(retry := run()), retry.xid, calls], [True, xid, [xid]])

    def hand_over_to_a_new_node(self):
        config = self.configure(4)
        config.write_text(config.read_text().replace(self.addresses[1], self.addresses[5]))
        self.nodes.start(4, config)
        self.ask("cluster", "add", 4, self.addresses[4], nodes=[5])
        self.ask("cluster", "transfer-leader", "--to=4", nodes=[5])

    def restore_while_out_of_reach(self, *flags, steps=("finish --accept-loss",), meanwhile=lambda: None):
        """Returns the old nodes, which run again."""
        self.ask("backup", "file")
        self.assertTrue(self.client.begin_once("after the backup").commit())
        founders = list(self.nodes.processes.values())
        for process in founders:
            process.send_signal(signal.SIGSTOP)
        (self.folder / "5").mkdir()
        os.chown(self.folder / "5", owner := os.geteuid() or 4711, -1)
        self.ask("restore", "file", "--config", self.configure(5), *flags)
        self.assertEqual({path.stat().st_uid for path in (self.folder / "5").rglob("*")}, {owner})
        self.nodes.start(5, self.configure(5))
        meanwhile()
        for step in steps:
            self.ask("restore", *step.split(), nodes=[5])
        for process in founders:
            process.send_signal(signal.SIGCONT)
        return founders

    def assert_nothing_is_lost(self, key="new"):
        with self.assertRaises(verdict.Existing):
            self.connect().begin_once("after the backup")
        self.assertTrue(self.connect().begin_once(key).commit())

    def start_only_founders(self):
        self.nodes.kill_all()
        for node in FOUNDERS:
            (self.folder / f"{node}/superseded").unlink(missing_ok=True)
            self.nodes.start(node)

    def test_a_drill_stops_no_node(self):
        self.found()
        self.restore_while_out_of_reach("--drill")
        self.assert_founders_go_on()

    @only_in_full
    def test_a_drill_with_the_commands_of_the_last_release_stops_no_node(self):
        self.found()
        self.restore_while_out_of_reach(steps=("resume", "release --force", "close"))
        self.assert_founders_go_on()

    def assert_founders_go_on(self):
        self.nodes.start(3)
        self.ask("cluster", "limits", nodes=[3])
        time.sleep(2)
        self.assertEqual([self.nodes.processes[node].poll() for node in FOUNDERS], [None] * 3)

    def test_nodes_that_were_only_out_of_reach_stay_stopped_until_their_file_is_deleted(self):
        self.found()
        founders = self.restore_while_out_of_reach(meanwhile=self.hand_over_to_a_new_node)
        self.assertEqual([process.wait(LIMIT) for process in founders], [1] * 3)
        self.nodes.kill_all()
        self.nodes.start(1)
        self.assertEqual(self.nodes.processes[1].wait(LIMIT), 1)
        self.assertRegex(self.nodes.log(1), "from before a restore.*delete .*superseded")
        self.start_only_founders()
        self.assert_nothing_is_lost()

    @only_in_full
    def test_the_ways_back_from_a_fenced_database(self):
        self.addCleanup((postgres := Postgres()).stop)
        (file := postgres.folder / "dsn").write_text(postgres.url)
        self.found('resources.bank = "postgres"', f'databases.bank.dsn_file = "{file}"')
        self.assertEqual([process.wait(LIMIT) for process in self.restore_while_out_of_reach("--drill")], [1] * 3)
        postgres.sql("CREATE TABLE fence AS SELECT * FROM verdict_incarnation")
        self.nodes.kill_all()
        postgres.sql("DELETE FROM verdict_incarnation")
        self.start_only_founders()
        self.assert_nothing_is_lost()

        leader = self.ask("cluster", "status")["leader"]
        postgres.sql("INSERT INTO verdict_incarnation SELECT * FROM fence")
        self.assertEqual(self.nodes.processes[leader].wait(LIMIT), 1)
        self.nodes.kill_all()
        self.ask("backup", "last", "--data", leader, "--number", leader)
        self.ask("restore", "last", "--config", config := self.configure(4))
        self.nodes.start(4, config)
        self.ask("restore", "finish", "--accept-loss", codes=(0, 1))
        self.assert_nothing_is_lost("after the restore")


if __name__ == "__main__":
    unittest.main()
