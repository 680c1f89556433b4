"""A following backup through kills and changes of the cluster, and nodes that move.

Usage: python test_operations.py PATH_OF_THE_VERDICT_BINARY
"""

import random
import signal
import time
import unittest

import verdict
from rig import BINARY
from rig.cluster import FOUNDERS
from rig.operated import Operated
from rig.processes import start
from rig.tiers import only_in_full
from rig.waits import LIMIT, wait_for


@only_in_full
class Operations(Operated):
    def setUp(self):
        self.found()
        self.commits = []

    def commit(self):
        transaction = self.client.begin_once(f"order {len(self.commits)}")
        self.assertTrue(transaction.commit())
        self.commits.append(transaction.xid)

    def kept_index(self):
        return self.ask("restore", "--check", "kept")["log_index"]

    def test_a_following_backup_survives_kills_and_stays_small(self):
        follower, chance, kept = self.follow(), random.Random(1), self.folder / "kept"
        self.catch_up()
        self.assert_refused("another process", "backup", "--follow", "kept")
        self.assert_refused("other files", "backup", "--follow", "1")
        load = ["bench", "--work=votes", "--branches=1", "--payload=4096"]
        bench = start(self.stack, [BINARY, *load, "--rate=200", "--duration=1h", f"--node={self.addresses[1]}"])
        index = 0
        for _ in range(12):
            self.commit()
            time.sleep(chance.random() ** 3 / 2)
            follower.kill()
            follower.wait()
            self.assertLessEqual(index, index := self.kept_index())
            follower = self.follow()
        bench.send_signal(signal.SIGINT)
        bench.wait(LIMIT)

        for node in FOUNDERS:
            self.nodes.start(node, self.configure(node))
            self.commit()
        self.nodes.start(4, self.configure(4))
        replaced = self.command("cluster", "replace", 1, 4, self.addresses[4], check=True)
        self.assertNotIn(b"not a member", replaced.stderr)
        self.nodes.kill(1)
        self.ask(*load, "--count=7000", "--warm-up=0s", "--clients=16")
        self.commit()
        self.catch_up()
        wait_for("28 MB of entries are replaced", lambda: len(list(kept.glob("log-*"))) == 1, LIMIT)
        follower.kill()
        follower.wait()
        self.assertLess(sum(path.stat().st_size for path in kept.iterdir()), 12 << 20)
        self.assertFalse(any(path.stat().st_mode & 0o077 for path in kept.iterdir()))
        self.nodes.kill_all()
        self.assert_refused("retired", "restore", "kept", "--config", self.reuse_number(4))
        self.assert_refused("node's number", "backup", "file", "--data=2", "--number=3")
        self.restore("kept")
        self.assertEqual({self.client.get(xid).decision.outcome for xid in self.commits}, {"COMMITTED"})

    def reuse_number(self, node):
        (self.folder / str(node)).rename(self.folder / "lost")
        return self.configure(node)

    def test_a_backup_that_has_missed_entries_or_lost_files_catches_up(self):
        self.nodes.settings = ["log = { snapshot_every = 10, keep_entries = 5 }"]
        for node in FOUNDERS:
            self.nodes.start(node, self.configure(node))
        follower = self.follow()
        self.catch_up()
        follower.send_signal(signal.SIGSTOP)
        for _ in range(60):
            self.commit()
        follower.send_signal(signal.SIGCONT)
        self.catch_up()
        self.assertFalse((self.folder / "kept/log-1").exists())
        for pattern in ("snapshot", "log-*"):
            next(self.folder.glob(f"kept/{pattern}")).unlink()
            wait_for("it is replaced", lambda pattern=pattern: any(self.folder.glob(f"kept/{pattern}")), LIMIT)
            self.commit()
            self.catch_up()
        (self.folder / "kept").rename(self.folder / "moved")
        self.assertEqual(follower.wait(LIMIT), 1)
        (self.folder / "moved").rename(self.folder / "kept")
        self.nodes.kill_all()
        self.restore("kept")
        self.assertEqual({self.client.get(xid).decision.outcome for xid in self.commits}, {"COMMITTED"})

        self.ask("restore", "finish", "--accept-loss")
        config = self.configure(4)
        config.write_text(config.read_text().replace(self.addresses[1], self.addresses[5]))
        self.nodes.start(4, config)
        self.ask("cluster", "add", 4, self.addresses[4])
        for node in (4, 5):
            with verdict.Client([self.addresses[node]], deadline=LIMIT) as client:
                self.assertTrue(client.begin_once(f"first call at node {node}").commit())

    def test_the_lag_grows_at_a_lone_leader_and_across_restarts_and_a_cut_log_is_noticed(self):
        follower, kept = self.follow(), self.folder / "kept"
        self.catch_up()
        self.commit()
        self.catch_up()
        index = self.kept_index()
        wait_for("the index is recorded", lambda: int((kept / "current").read_text().split()[0]) >= index, LIMIT)
        for node in set(FOUNDERS) - {self.ask("cluster", "status")["leader"]}:
            self.nodes.kill(node)
        alone_at = time.monotonic()
        time.sleep(1)
        for _ in range(2):
            wait_for("the backup has started", self.kept_until, LIMIT)
            self.assertLess(self.kept_until(), alone_at)
            follower.kill()
            follower.wait()
            follower = self.follow()
        self.assert_refused("name its folder", "restore", "--check", "kept/snapshot")
        self.assert_refused("backup --data", "restore", "--check", "1")
        (kept / "log-1").write_bytes((kept / "log-1").read_bytes()[:20])
        self.assert_refused("but had reached", "restore", "--check", "kept")
        (kept / "current").unlink()
        self.assertLess(self.kept_index(), index)
        self.assertIn(b"lost its end", self.command("restore", "--check", "kept").stderr)

        waiting = start(
            self.stack, [BINARY, "backup", "file", f"--node={self.addresses[5]}", "--timeout=1m"], cwd=self.folder
        )
        wait_for("it has begun", lambda: any(self.folder.glob("unfinished-backup-*")), LIMIT)
        waiting.terminate()
        self.assertEqual([waiting.wait(LIMIT), *self.folder.glob("unfinished-backup-*")], [130])

    def test_two_nodes_swap_their_addresses(self):
        self.nodes.kill(1)
        self.nodes.kill(2)
        self.addresses |= {1: self.addresses[2], 2: self.addresses[1]}
        for node in (1, 2):
            self.nodes.start(node, self.configure(node, joins=False))
        self.assert_refused("name both", "cluster", "move", 1, self.addresses[1])
        self.ask("cluster", "move", 1, self.addresses[1], 2, self.addresses[2])
        self.nodes.kill(3)
        self.commit()

    def test_a_moved_node_is_found_while_another_is_down(self):
        wait_for("all have joined", lambda: not self.command("node", "can-stop", 3).returncode, LIMIT)
        self.nodes.kill(2)
        self.commit()
        self.nodes.kill(3)
        self.assertIn("restore the cluster", self.await_problem("nothing commits"))
        self.addresses[2] = self.addresses.pop(4)
        self.nodes.start(2, self.configure(2, joins=False))
        self.commit()
        self.assertEqual(self.ask("cluster", "move", 2, self.addresses[2])["voters"]["2"], self.addresses[2])

    def await_problem(self, text):
        wait_for(text, lambda: self.command("cluster", "status").returncode, LIMIT)
        return str([each for each in self.ask("doctor", codes=(1,)) if text in each["problem"]])


if __name__ == "__main__":
    unittest.main()
