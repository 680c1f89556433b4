"""Keys and outcomes on the disks of three nodes with default settings.

Usage: python test_tables.py PATH_OF_THE_VERDICT_BINARY
"""

import itertools
import json
import os
import shutil
import subprocess
import unittest
from unittest import mock

import verdict
from rig import BINARY
from rig.cluster import Nodes
from rig.processes import fake_clock, remove_clock_files
from rig.tiers import only_in_full
from rig.waits import LIMIT, wait_for

NODES = (1, 2, 3)
TABLE = 32_768


def damage(path, first=None):
    """By default every block, but nothing that a start reads."""
    data = bytearray(path.read_bytes())
    if first is None:
        first = 33 + int.from_bytes(data[25:29], "little") + (5 * (TABLE + 512) if "keys" in path.name else 0)
    data[first::500] = bytes(byte ^ 1 for byte in data[first::500])
    replace(path, data)


def replace(path, data):
    (new := path.parents[1] / "new").write_bytes(data)
    new.replace(path)


@only_in_full
class Tables(unittest.TestCase):
    """Filling a table takes long, so the tests share a cluster, and run in their order."""

    @classmethod
    def setUpClass(cls):
        cls.nodes = Nodes(count=4, has_http=True)
        cls.addClassCleanup(cls.nodes.stop)
        cls.addresses = cls.nodes.addresses
        cls.nodes.start_founders()
        cls.client = cls.enterClassContext(verdict.Client(map(cls.addresses.get, NODES), deadline=LIMIT))
        cls.commits = {}
        # An hour may end in between, and seal a small table of keys.
        while not any(path.stat().st_size > 30 * TABLE for path in cls.tables(1, "keys")):
            cls.commits = {key: cls.commit(key) for key in (os.urandom(8).hex() for _ in range(60))}
            cls.ask("bench", "--work=votes", "--branches=1", "--keys", "--repeats=1", f"--count={TABLE}")
            wait_for("keys are on disk", lambda: all(cls.tables(node, "keys") for node in NODES), LIMIT)
        cls.whole = {path.name: path.read_bytes() for path in cls.tables(1)}
        cls.wait_until_whole()

    @classmethod
    def start(cls, *nodes):
        for node in nodes:
            cls.nodes.start(node)

    @classmethod
    def ask(cls, *command, nodes=NODES, check=True, seconds=LIMIT):
        done = cls.nodes.command(*command, "-o", "json", nodes=nodes, seconds=seconds)
        assert done.returncode == 0 or not check, done
        return json.loads(done.stdout or "{}")

    @classmethod
    def commit(cls, key):
        transaction = cls.client.begin_once(key)
        assert transaction.commit()
        return transaction.xid

    @classmethod
    def tables(cls, node, kind=""):
        return sorted((cls.nodes.folder / str(node)).glob(f"section-sealed-{kind}*.sec"))

    @classmethod
    def wait_until_whole(cls, nodes=NODES):
        def is_whole(node):
            return cls.whole.items() <= {path.name: path.read_bytes() for path in cls.tables(node)}.items()

        wait_for("all tables are whole", lambda: all(map(is_whole, nodes)), LIMIT)

    def lead(self, node):
        command = ("cluster", "transfer-leader", "--to", str(node))
        wait_for("it leads", lambda: self.ask(*command, check=False).get("leader") == node, LIMIT)

    def assert_kept(self):
        for key, xid in self.commits.items():
            with self.assertRaises(verdict.Existing) as caught:
                self.client.begin_once(key)
            self.assertEqual(caught.exception.status.xid, xid)
            self.assertEqual(self.client.get(xid).decision.outcome, "COMMITTED")

    def test_1_running_nodes_replace_damaged_and_lost_tables(self):
        self.lead(1)
        for path in self.tables(1):
            damage(path)
        for path in self.tables(2):
            path.unlink()
        self.assert_kept()
        self.wait_until_whole()
        self.assertEqual([each.poll() for each in self.nodes.processes.values()], [None] * 3)

    def test_2_damage_is_found_without_a_lookup(self):
        damage(self.tables(3, "keys")[-1])
        self.wait_until_whole()

    def test_3_a_start_replaces_tables_and_builds_the_index(self):
        folder = self.nodes.folder / "2"
        for spoil in (lambda: [damage(path, 40) for path in self.tables(2)], lambda: shutil.rmtree(folder)):
            self.nodes.kill(2)
            spoil()
            self.start(2)
            self.lead(2)
            self.assert_kept()
            self.wait_until_whole()

    def test_3_without_a_leader_too(self):
        self.nodes.kill_all()
        self.tables(1, "keys")[-1].unlink()
        self.tables(2, "outcomes")[0].write_bytes(b"")
        self.start(*NODES)
        self.assert_kept()
        self.wait_until_whole()

    def test_4_without_a_whole_copy_a_key_gets_an_error_and_other_work_goes_on(self):
        # No entry that a start applies again may need the table.
        self.ask("bench", "--work=votes", "--payload=4096", "--count=600", "--warm-up=0s")
        self.nodes.kill_all()
        for node in NODES:
            damage(self.tables(node, "keys")[-1])
        self.start(*NODES)
        self.commit("new")
        with (
            verdict.Client(map(self.addresses.get, NODES), deadline=3) as client,
            self.assertRaisesRegex(verdict.Unknown, "sealed-keys.* cannot be read"),
        ):
            client.begin_once(next(iter(self.commits)))
        self.assertIn("cannot read 1 of its sections", str(self.ask("doctor", check=False)))
        leader = self.ask("cluster", "status")["leader"]
        self.assertIn("\nverdict_damaged_sections 1", self.nodes.read_metrics(leader))
        self.assertFalse(self.ask("node", "can-stop", "1", check=False)["can_stop"])
        self.ask("backup", "damaged", check=False)
        self.assertFalse((self.nodes.folder / "damaged").exists())
        path = self.tables(3, "keys")[-1]
        replace(path, self.whole[path.name])
        self.assert_kept()
        self.wait_until_whole()

    def follow(self):
        command = [BINARY, "backup", "--follow", "following", f"--node={self.addresses[1]}"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, cwd=self.nodes.folder) as follower:
            is_ready = any(b"can be restored" in line for line in itertools.islice(follower.stderr, 20))
            follower.kill()
        self.assertTrue(is_ready)

    def test_5_backups_have_the_tables(self):
        self.ask("backup", "of-cluster")
        self.follow()
        damage(next(self.nodes.folder.glob("following/sealed-keys*")), first=0)
        self.assertNotIn("log_index", self.ask("restore", "--check", "following", check=False))
        self.follow()
        self.nodes.kill_all()
        self.ask("backup", "of-folder", "--data=3", "--number=3")
        self.nodes.founders = [4]
        self.nodes.configure(4)
        for name in ("of-cluster", "of-folder", "following"):
            self.ask("restore", name, "--config=4.toml", seconds=1)
            self.start(4)
            self.ask("restore", "resume", nodes=[4])
            self.wait_until_whole([4])
            with verdict.Client([self.addresses[4]], deadline=LIMIT) as client:
                self.assertEqual({client.get(xid).decision.outcome for xid in self.commits.values()}, {"COMMITTED"})
            self.nodes.kill(4)
            shutil.rmtree(self.nodes.folder / "4")

    def start_a_day_later(self, node):
        with mock.patch.dict(os.environ, fake_clock(FAKETIME="+26h")):
            self.start(node)
        self.addClassCleanup(remove_clock_files, self.nodes.processes[node])

    def test_6_an_idle_cluster_frees_its_disks_after_a_day(self):
        self.start(1, 2)
        self.assert_kept()
        for action in (self.nodes.kill, self.start_a_day_later):
            for node in (1, 2):
                action(node)
        wait_for("the tables are removed", lambda: not self.tables(1) + self.tables(2), 2 * LIMIT)

    def test_7_a_node_that_needs_a_damaged_table_after_its_expiry_stops_once(self):
        damage(self.tables(3, "keys")[-1])
        self.start_a_day_later(3)
        self.assertNotEqual(self.nodes.processes[3].wait(LIMIT), 0)
        self.assertIn("is damaged, and has expired at node", (self.nodes.folder / "node-3.log").read_text())
        self.start_a_day_later(3)
        self.lead(3)
        wait_for("the tables are removed", lambda: not self.tables(3), LIMIT)


if __name__ == "__main__":
    unittest.main(failfast=True)
