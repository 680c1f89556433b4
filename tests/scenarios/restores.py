"""Measures the lag of a following backup, and a restore from it. Run it on an idle machine.

Usage: python restores.py PATH_OF_THE_VERDICT_BINARY
"""

import json
import signal
import subprocess
import threading
import time
import unittest

import verdict
from rig import BINARY
from rig.cluster import FOUNDERS
from rig.databases import Postgres
from rig.operated import Operated
from rig.processes import start

LOAD = ["bench", "--work=votes", "--warm-up=0s"]
RECORDS = 1_000_000


class Figures(Operated):
    def leader(self):
        return self.ask("cluster", "status")["leader"]

    def measure_lag(self, event, act):
        def sample():
            while not has_ended.wait(0.02):
                lags.append(time.monotonic() - self.kept_until())

        has_ended, lags = threading.Event(), []
        threading.Thread(target=sample, daemon=True).start()
        act()
        time.sleep(5)
        has_ended.set()
        print(f"{event}: median lag {sorted(lags)[len(lags) // 2]:.2f} s, longest {max(lags):.2f} s")

    def stop_leader(self, how):
        self.nodes.processes[leader := self.leader()].send_signal(how)
        time.sleep(4)
        self.nodes.start(leader, self.configure(leader))

    def replace_leader(self):
        self.nodes.start(4, self.configure(4))
        self.ask("cluster", "replace", leader := self.leader(), 4, self.addresses[4])
        self.nodes.kill(leader)

    def test_lag_and_new_work(self):
        self.found()
        for node in FOUNDERS:
            self.nodes.start(node, self.configure(node))
        self.follow()
        self.catch_up()
        nodes = f"--node={','.join(self.addresses.values())}"
        command = [BINARY, *LOAD, "--rate=2000", "--duration=1h", "--output=json", nodes]
        bench = start(self.stack, command, stdout=subprocess.PIPE)
        self.measure_lag("steady", lambda: time.sleep(30))
        for how in [signal.SIGTERM, signal.SIGKILL] * 3:
            self.measure_lag(f"{how.name} of the leader", lambda how=how: self.stop_leader(how))
        self.measure_lag("the leader is replaced", self.replace_leader)
        bench.send_signal(signal.SIGINT)
        print(f"{json.loads(bench.communicate()[0])['rate']:.0f} commits a second")
        self.nodes.kill_all()
        began = time.monotonic()
        self.restore("kept")
        self.ask("restore", "finish", "--accept-loss", codes=(0, 1))
        self.assertTrue(self.connect().begin_once("new").commit())
        print(f"new work after {time.monotonic() - began:.1f} s")
        after = self.ask(*LOAD, "--clients=256", "--duration=20s")
        print(f"then {after['rate']:.0f} commits a second, {after['failed']} failed")

    def test_a_large_branch_table(self):
        self.addCleanup((postgres := Postgres()).stop)
        self.found('resources.seats = "stream"')
        self.ask("backup", "file")
        self.stack.callback((table := verdict.BranchTable(postgres.url, *[lambda *_: None] * 3)).close)
        self.stack.enter_context(verdict.Participants(self.connect(), {"seats": table})).attach()
        now = time.time_ns() // 10**6
        xid = f"decode('{now:012x}70008000' || lpad(to_hex(n), 12, '0'), 'hex')"
        columns, rows = "xid, number, state, payload, keep_until_ms", f"generate_series(1, {RECORDS}) n"
        postgres.sql(f"INSERT INTO verdict_branch ({columns}) SELECT {xid}, 1, 6, '', {now * 2} FROM {rows}")
        self.nodes.kill_all()
        self.restore("file")
        began = time.monotonic()
        report = self.ask("restore", "finish", "--accept-loss", codes=(1,))
        self.assertEqual([each["count"] for each in report["patterns"]], [RECORDS])
        print(f"{RECORDS} records are read in {time.monotonic() - began:.1f} s")


if __name__ == "__main__":
    unittest.main()
