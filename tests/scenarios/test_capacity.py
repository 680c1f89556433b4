"""Nodes whose disks and limits fill up. Each has a small file system of its own.

Usage: python test_capacity.py PATH_OF_THE_VERDICT_BINARY
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import unittest
import urllib.error
import urllib.request
import uuid
from unittest import mock

import verdict
from faults.network import enter_own_network
from rig.cluster import Nodes
from rig.processes import fake_clock, remove_clock_files
from rig.tiers import IS_FULL, only_in_full
from rig.waits import LIMIT, wait_for

MIB = 1 << 20


class Capacity(unittest.TestCase):
    def create(self, size):
        settings = 'resources.seats = "stream"', 'resources.approval = "signal"'
        self.nodes = Nodes(*settings, count=size, founders=range(1, size + 1), has_http=True)
        self.addCleanup(self.nodes.stop)
        self.folder, self.addresses = self.nodes.folder, self.nodes.addresses

    def start(self):
        for node in self.addresses:
            (disk := self.folder / str(node)).mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m", "disk", disk], check=True)
            self.addCleanup(subprocess.run, ["umount", "--lazy", disk], check=True)
            self.nodes.start(node, self.nodes.configure(node, joins=False, data=f"{node}/data"))
        self.client = self.enterContext(verdict.Client(self.addresses.values(), deadline=LIMIT))

    def ask(self, *command):
        done = self.nodes.command(*command, "-o", "json", nodes=self.addresses, seconds=None, timeout=LIMIT)
        return json.loads(done.stdout)

    def problems(self):
        return "\n".join(each["problem"] for each in self.ask("doctor"))

    def metric(self, node, name):
        return float(re.search(rf"^verdict_{re.escape(name)} (.*)", self.nodes.read_metrics(node), re.M)[1])

    def leave_free(self, node, mib):
        with open(self.folder / f"{node}/other", "ab") as file:
            os.posix_fallocate(file.fileno(), file.tell(), shutil.disk_usage(file.name).free - mib * MIB)

    def commit(self):
        transaction = self.client.begin_once(key := str(uuid.uuid4()))
        self.assertEqual(transaction.commit().outcome, "COMMITTED")
        return key, transaction.xid

    def refusal(self, work=lambda client: client.transaction().commit()):
        with verdict.Client(self.addresses.values(), deadline=1.5) as client:
            try:
                work(client)
            except verdict.Refused as refused:
                return str(refused)
            except verdict.Unknown:
                pass
        return ""

    def assert_kept(self, commits):
        for key, xid in commits:
            with self.assertRaises(verdict.Existing) as caught:
                self.client.begin_once(key)
            self.assertEqual(
                (caught.exception.status.xid, caught.exception.status.decision.outcome), (xid, "COMMITTED")
            )

    def test_full_disks_refuse_only_new_work_and_lose_nothing(self):
        def leader():
            return self.ask("cluster", "status")["leader"]

        def start_saga(client):
            saga = client.saga()
            saga.step("seats", "A3")
            saga.start()

        self.create(3)
        self.start()
        commits, begun = [self.commit()], self.client.begin_once("begun", timeout=600)
        self.leave_free(first := leader() or 1, 45)
        wait_for("doctor sees it", lambda: f"the disk of node {first} is full" in self.problems(), LIMIT)
        self.assertEqual(self.metric(first, 'capacity_left_seconds{of="disk"}'), 0)
        wait_for("another node leads", lambda: leader() not in (None, first), LIMIT)
        commits.append(self.commit())

        # The majority now needs the full disk.
        self.nodes.kill(follower := min(self.addresses.keys() - {first, leader()}))
        wait_for("work is refused", lambda: f"full at node {first}:" in self.refusal(), LIMIT)
        self.nodes.start(follower)
        commits.append(self.commit())

        self.leave_free(follower, 45)
        text = "OVERLOADED: .* full at node {}, node {}:".format(*sorted([first, follower]))
        wait_for("commits are refused", lambda: re.match(text, self.refusal()), LIMIT)
        for work in (start_saga, lambda client: client.begin_once(str(uuid.uuid4()))):
            wait_for("other work is refused", lambda work=work: re.match(text, self.refusal(work)), LIMIT)
        self.assertEqual(begun.commit().outcome, "COMMITTED")
        self.assert_kept(commits := [*commits, ("begun", begun.xid)])

        (self.folder / f"{follower}/other").unlink()
        commits.append(self.commit())
        self.assertEqual([each.poll() for each in self.nodes.processes.values()], [None] * 3)
        for node in self.addresses:
            self.nodes.start(node)
        self.assert_kept(commits)

    @only_in_full
    def test_the_history_resumes_after_a_full_disk_and_reports_no_absence_meanwhile(self):
        def abort_saga(key):
            saga = self.client.saga(key)
            saga.step("approval", "yes?")
            saga.start().reject("no")

        def look_up(key):
            try:
                return urllib.request.urlopen(f"http://{self.nodes.http[1]}/v1/sagas?key={key}", timeout=LIMIT).status
            except urllib.error.HTTPError as error:
                return error.code

        def has_stopped():
            abort_saga(str(uuid.uuid4()))
            return self.metric(1, "history_stopped")

        # Only the history gets this disk, so that the log does not stop the node first.
        self.create(1)
        self.start()
        self.nodes.kill(1)
        (history := self.folder / "1/data/history").mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m", "disk", history], check=True)
        self.nodes.start(1)
        abort_saga("before")
        wait_for("it is in the history", lambda: look_up("before") == 200, LIMIT)
        time.sleep(2)

        (filler := history / "other").write_bytes(bytes(shutil.disk_usage(history).free))
        wait_for("the history stops", has_stopped, LIMIT)
        self.assertIn("node 1 cannot write its history", self.problems())
        abort_saga("meanwhile")
        self.assertEqual(look_up("before"), 503)

        filler.unlink()
        wait_for("the history resumes", lambda: not self.metric(1, "history_stopped"), LIMIT)
        abort_saga("after")
        self.assertEqual([look_up(key) for key in ("before", "meanwhile", "after", "never")], [200, 200, 200, 404])
        self.assertNotIn("history", self.problems())

    @only_in_full
    def test_doctor_warns_hours_before(self):
        def set_clock(seconds):
            (self.folder / "next").write_text(f"+{seconds}")
            (self.folder / "next").replace(self.folder / "clock")

        self.create(1)
        set_clock(0)
        clock = fake_clock(FAKETIME_TIMESTAMP_FILE=str(self.folder / "clock"), FAKETIME_NO_CACHE="1")
        with mock.patch.dict(os.environ, clock):
            self.start()
        self.addCleanup(remove_clock_files, self.nodes.processes[1])
        self.commit()
        self.ask("cluster", "limits", "set", "keys=120")
        self.assertNotIn("present rate", self.problems())
        # A key and 2 MiB in 100 seconds, so both last for three more hours.
        for step in range(1, 13):
            self.commit()
            self.leave_free(1, free := 290 - 2 * step)
            set_clock(100 * step)
            wait_for("it is measured", lambda free=free: self.metric(1, "disk_free_bytes") < (free + 1) * MIB, LIMIT)
        time.sleep(1)
        for name in ("disk", "keys"):
            self.assertAlmostEqual(self.metric(1, f'capacity_left_seconds{{of="{name}"}}') / 3600, 3.5, delta=1.5)
        self.assertRegex(self.problems(), r"the disk of node 1 will be full in [234] h")
        self.assertRegex(self.problems(), r"the limit keys will be reached in [234] h.*: 13 of 120")


if __name__ == "__main__":
    if reason := enter_own_network("--mount"):
        print(f"skipped: {reason}")
        sys.exit(IS_FULL)
    unittest.main()
