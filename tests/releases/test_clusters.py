"""The data folders of each release open whole in today's program."""

import hashlib
import random
import time
import unittest
from itertools import product

import surface
from backups import restored_answers
from cluster import ADVICE_TO_DISCARD, CURRENT_VERSION, FREQUENT_SNAPSHOTS, LOWEST_SERVED_VERSION, NODES
from machine import PATIENCE_SECONDS, ROOT, Machine, kill, wait_for
from recorded_cluster import RecordedCluster
from release import LATER_RELEASES, OPENED_AT, RECENT_RELEASES, RELEASES, RELEASES_FROM_VERSION_6, select_for_run
from rig import BINARY
from rig.tiers import IS_FULL


def hashes(folder):
    return {path: path.is_file() and hashlib.sha256(path.read_bytes()).digest() for path in folder.rglob("*")}


class Clusters(unittest.TestCase):
    maxDiff = None

    def check(self, what, expected, found):
        with self.subTest(what=what):
            differing = [name for name in expected if found.get(name) != expected[name]]
            self.assertFalse(differing, "".join(f"\n{n}\n  was {expected[n]}\n  is  {found.get(n)}" for n in differing))

    def check_facts(self, what, release, found):
        with self.subTest(what=what):
            self.assertEqual(sorted(set(release.read(what)) - found), [])

    def test_each_release_opens_upgrades_and_finishes_its_work(self):
        for release in select_for_run(RELEASES):
            with self.subTest(release=release.version), Machine(OPENED_AT) as machine:
                cluster = RecordedCluster(machine, release, BINARY)
                cluster.start()
                self.check("opened", release.read("answers"), cluster.answers())
                self.assertEqual(cluster.versions(), {max(release.cluster_version, LOWEST_SERVED_VERSION)})
                cluster.run("cluster", "upgrade")
                self.assertEqual(cluster.versions(), {CURRENT_VERSION})
                cluster.compare_digests()
                self.check("upgraded", release.read("answers"), cluster.answers())

                cluster.variables |= FREQUENT_SNAPSHOTS
                cluster.finish_work()
                self.check("finished", release.read("results"), cluster.results())
                if not release.is_first:
                    catalog = machine.run(BINARY, "metrics", "list")
                    self.check_facts("metrics", release, surface.metric_facts(catalog, surface.scrape(cluster)))
                cluster.compare_ledgers()
                self.assertEqual(cluster.versions(), {CURRENT_VERSION})
                self.check("restarted", release.read("results"), cluster.results())
                outputs = surface.output_facts(cluster)
                # The changelog names this removal.
                renamed = {fact.replace(".operator_notes", ".words") for fact in outputs}
                self.check_facts("outputs", release, outputs | renamed)
                for node in NODES:
                    self.assertNotRegex(machine.log(f"node-{node}"), ADVICE_TO_DISCARD)

    def interrupt_upgrade(self, cluster, chance):
        """Kills nodes at a seeded moment after the log has grown, which it does first for the change of the version."""

        def last_index():
            return max(cluster.call("Operator/ClusterStatus", at=node).last_index for node in cluster.running)

        before, variables = cluster.catch_up(), cluster.client_variables()
        command = cluster.machine.start("upgrade", BINARY, "cluster", "upgrade", env=variables)
        wait_for("a new entry", lambda: command.poll() is not None or last_index() > before, pause=0)
        cluster.kill_in_turn(chance)
        kill(command)

    def test_a_killed_conversion_and_a_killed_upgrade_can_be_repeated(self):
        releases = [release for release in RELEASES if release.cluster_version < CURRENT_VERSION]
        for release, seed in product(releases, range(12 if IS_FULL else 1)):
            with self.subTest(release=release.version, seed=seed), Machine(OPENED_AT) as machine:
                cluster, chance = RecordedCluster(machine, release, BINARY), random.Random(seed)
                cluster.variables["VERDICT_LOG__SNAPSHOT_EVERY"] = chance.choice(["1", "3", "20000"])
                cluster.start()
                time.sleep(chance.uniform(0, 0.3))
                cluster.kill()
                for _ in range(2 if release.cluster_version < LOWEST_SERVED_VERSION else 0):
                    cluster.start()
                    cluster.kill_during_conversion(chance)
                cluster.start()
                self.assertEqual(cluster.versions(), {max(release.cluster_version, LOWEST_SERVED_VERSION)})
                self.interrupt_upgrade(cluster, chance)
                cluster.start()
                cluster.catch_up()
                cluster.run("cluster", "upgrade")
                cluster.compare_ledgers()
                self.assertEqual(cluster.versions(), {CURRENT_VERSION})
                self.check("repeated", release.read("answers"), cluster.answers())

    def test_a_node_that_missed_the_upgrade_gets_a_snapshot(self):
        """Node 3 has the shortest log, so the other running node leads. Only node 1 has the last entry."""
        tails = [(1, "UNKNOWN"), (2, "ENDED ABORTED")]
        for number, release in enumerate(select_for_run(RELEASES)):
            for absent, tail in tails if IS_FULL else [tails[number % 2]]:
                with self.subTest(release=release.version, absent=absent), Machine(OPENED_AT) as machine:
                    cluster = RecordedCluster(machine, release, BINARY)
                    cluster.variables |= FREQUENT_SNAPSHOTS
                    cluster.start(*(node for node in NODES if node != absent))
                    cluster.catch_up()
                    cluster.run("cluster", "upgrade", "--without", absent)
                    cluster.rejoin_by_snapshot(absent)
                    cluster.compare_ledgers()
                    cluster.lead(absent)
                    self.assertEqual(cluster.versions(), {CURRENT_VERSION})
                    self.assertEqual(cluster.state(bytes.fromhex(cluster.work["tail"])), tail)
                    self.check("from a snapshot", release.read("answers"), cluster.answers(history_at=3 - absent))

    def test_the_backup_of_each_release_is_restored(self):
        for release in select_for_run(RECENT_RELEASES):
            with self.subTest(release=release.version), Machine(OPENED_AT) as machine:
                cluster = RecordedCluster(machine, release, BINARY)
                expected = release.read("restored")
                # Without a history, 0.1.2 left out the key that the saga was found by.
                for name in (name for name in expected if name.startswith("details ")):
                    expected[name].setdefault("key", name.removeprefix("details "))
                self.check("restored", expected, restored_answers(cluster))

    def test_the_following_backup_of_each_release_is_restored(self):
        for release in select_for_run(RELEASES_FROM_VERSION_6):
            with self.subTest(release=release.version), Machine(OPENED_AT) as machine:
                cluster = RecordedCluster(machine, release, BINARY)
                self.check("restored", release.read("followed"), restored_answers(cluster, following=True))

    def test_newer_data_is_refused_and_untouched(self):
        for release in LATER_RELEASES:
            with self.subTest(release=release.version), Machine(OPENED_AT) as machine:
                cluster, data = RecordedCluster(machine, release, BINARY), machine.folder / "node-1"
                (data / "cluster-version").write_text(f"{CURRENT_VERSION + 1}\n")
                before = hashes(data)
                cluster.start(1)
                self.assertGreater(cluster.running[1].wait(PATIENCE_SECONDS), 0)
                self.assertEqual(hashes(data), before)
                self.assertIn(f"version {CURRENT_VERSION + 1}", machine.log("node-1"))
                self.assertNotRegex(machine.log("node-1"), ADVICE_TO_DISCARD)

    def test_no_text_advises_to_discard_data(self):
        self.assertRegex("then start the cluster with empty data folders", ADVICE_TO_DISCARD)
        patterns = ["*.md", "docs/*.md", "server/*/src/**/*.rs", "raft-log/src/**/*.rs"]
        patterns += ["client/*/src/**/*.rs", "sdk/python/src/**/*.py", "sdk/typescript/src/**/*.ts"]
        for path in [path for pattern in patterns for path in ROOT.glob(pattern)]:
            with self.subTest(file=str(path.relative_to(ROOT))):
                self.assertIsNone(ADVICE_TO_DISCARD.search(" ".join(path.read_text().replace("\\\n", "").split())))


if __name__ == "__main__":
    unittest.main()
