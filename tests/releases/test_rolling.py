"""Nodes of a release and today's nodes in one cluster. Only in the full run."""

import itertools
import os
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import verdict
from build import build, check_out
from cluster import CURRENT_VERSION, FREQUENT_SNAPSHOTS, LOWEST_SERVED_VERSION, NODES, WALLETS, Cluster, debit
from machine import PATIENCE_SECONDS, Machine, stop, wait_for
from release import LATER_RELEASES, SECOND, SEVENTH, SIXTH
from rig import BINARY
from rig.tiers import only_in_full

NEW = BINARY
# Without 0.1.0, whose messages have another format.
UNSERVED_RELEASES = [release for release in LATER_RELEASES if release.cluster_version < LOWEST_SERVED_VERSION]
TABLES = """
[log]
snapshot_every = 20
election_min = "500ms"
election_max = "1s"
[timeouts]
vote = "60s"
"""


class Load:
    """A client of transactions and one of sagas. Each fourth order is refused. No call may fail."""

    def __init__(self, cluster):
        self.cluster, self.stopped, self.orders = cluster, threading.Event(), {"transaction": [], "saga": []}
        pool = cluster.machine.enter_context(ThreadPoolExecutor())
        cluster.machine.callback(self.stopped.set)
        self.clients = [pool.submit(self.work, kind) for kind in self.orders]

    def work(self, kind):
        with verdict.Client(list(self.cluster.addresses.values()), deadline=PATIENCE_SECONDS) as client:
            session = client.open_session(kind)
            for number in itertools.takewhile(lambda _: not self.stopped.is_set(), itertools.count()):
                order, commits = f"{kind} {number}", number % 4 > 0
                first, second = (debit(0, "", order, cents)["payload"] for cents in (1, 1 if commits else 10**6))
                if kind == "saga":
                    saga = client.saga(order)
                    saga.step("wallet", first)
                    (saga.pivot if number % 3 else saga.step)("late", second)
                    decision = saga.run().decision
                else:
                    transaction = session.begin_once(order) if number % 3 else client.transaction()
                    transaction.add("wallet", first)
                    transaction.add("late", second)
                    decision = transaction.commit()
                assert bool(decision) == commits, f"{order}: {decision}"
                self.orders[kind].append((order, commits))

    def proceed(self):
        goals = {kind: len(orders) + 12 for kind, orders in self.orders.items()}

        def has_proceeded():
            for client in self.clients:
                if client.done():
                    client.result()
            return all(len(self.orders[kind]) >= goal for kind, goal in goals.items())

        wait_for("both clients get further outcomes", has_proceeded)

    def finish(self):
        self.proceed()
        self.stopped.set()
        for client in self.clients:
            client.result()
        wait_for("all transactions end", lambda: not self.cluster.call("Transactions/List").transactions)
        paid = sorted([order, "paid"] for orders in self.orders.values() for order, commits in orders if commits)
        for wallet in WALLETS:
            assert self.cluster.debits(wallet) == paid, f"{wallet} does not have exactly the committed orders"


def released_program(release):
    variable = "VERDICT_RELEASED_BINARY_" + release.version.replace(".", "_")
    return Path(os.environ.get(variable) or build(check_out(release.commit))).resolve()


def form(machine, release, *programs, variables=()):
    cluster = Cluster(machine, release, NEW)
    cluster.configure(TABLES)
    cluster.variables.update(variables)
    for node, program in zip(NODES, programs, strict=True):
        cluster.start(node, binary=program)
    cluster.catch_up()
    for wallet in WALLETS:
        cluster.start_wallet(wallet)
    return cluster


@only_in_full
class Rolling(unittest.TestCase):
    """From the last release."""

    release = SEVENTH

    @classmethod
    def setUpClass(cls):
        cls.old, cls.old_version = released_program(cls.release), cls.release.cluster_version

    def replace(self, cluster, node, program):
        stop(cluster.running.pop(node))
        cluster.start(node, binary=program)
        cluster.catch_up()

    def upgrade(self, cluster, load):
        self.assertEqual(cluster.versions(), {self.old_version})
        before = cluster.catch_up()
        cluster.run("cluster", "upgrade")
        # Only a change of the version makes the nodes compute a digest at once.
        if self.old_version < CURRENT_VERSION:
            cluster.compare_digests(after=before)
        load.finish()
        cluster.compare_ledgers()
        self.assertEqual(cluster.versions(), {CURRENT_VERSION})

    def test_a_rolling_upgrade_and_the_way_back(self):
        """No node gets another's snapshot, so a difference between the programs would last until the digests."""
        with Machine() as machine:
            cluster = form(machine, self.release, *[self.old] * 3, variables={"VERDICT_LOG__KEEP_ENTRIES": "1000000"})
            load = Load(cluster)
            for program, node in itertools.product((NEW, self.old, NEW), NODES):
                self.replace(cluster, node, program)
                for leader in (node, node % 3 + 1):
                    cluster.lead(leader)
                    load.proceed()
            self.upgrade(cluster, load)

    def test_snapshots_in_both_directions(self):
        for sender, receiver in [(self.old, NEW), (NEW, self.old)]:
            with self.subTest(sender=sender.name), Machine() as machine:
                cluster = form(machine, self.release, sender, sender, receiver, variables=FREQUENT_SNAPSHOTS)
                load = Load(cluster)
                load.proceed()
                cluster.kill(3)
                cluster.rejoin_by_snapshot(3, receiver)
                cluster.lead(3)
                load.finish()
                # All stop at once, so that no further snapshot hides a difference.
                cluster.variables["VERDICT_LOG__KEEP_ENTRIES"] = "1000000"
                cluster.compare_ledgers()
                self.assertEqual(cluster.versions(), {self.old_version})

    def test_an_old_founder_keeps_the_cluster_at_its_version(self):
        with Machine() as machine:
            cluster = form(machine, self.release, NEW, NEW, self.old)
            load = Load(cluster)
            for leader in (1, 3):
                cluster.lead(leader)
                result = cluster.attempt("cluster", "upgrade")
                if self.old_version == CURRENT_VERSION:
                    self.assertEqual(result.returncode, 0, result)
                else:
                    self.assertEqual(result.returncode, 1, result)
                    self.assertRegex(result.stderr, "version|program")
                load.proceed()
                self.assertEqual(cluster.versions(), {self.old_version})
            self.replace(cluster, 3, NEW)
            self.upgrade(cluster, load)

    def test_only_a_higher_cluster_version_closes_the_way_back(self):
        with Machine() as machine:
            cluster = form(machine, self.release, NEW, NEW, self.old, variables=FREQUENT_SNAPSHOTS)
            self.replace(cluster, 3, NEW)
            load = Load(cluster)
            cluster.run("cluster", "upgrade")
            load.proceed()
            self.assertEqual(cluster.versions(), {CURRENT_VERSION})
            stop(cluster.running.pop(3))
            logged = len(machine.log("node-3"))
            cluster.start(3, binary=self.old)
            if self.old_version < CURRENT_VERSION:
                self.assertGreater(cluster.running.pop(3).wait(PATIENCE_SECONDS), 0)
                self.assertIn(f"version {CURRENT_VERSION}", machine.log("node-3")[logged:])
                cluster.start(3)
            cluster.lead(3)
            load.finish()
            cluster.compare_ledgers()
            self.assertEqual(cluster.versions(), {CURRENT_VERSION})


@only_in_full
class FromOlderReleases(unittest.TestCase):
    """Today's program does not serve their cluster versions. A node that gets it by mistake must do no harm."""

    def test_one_new_node_among_two_old_ones_loses_nothing_and_stops_nobody(self):
        for release in UNSERVED_RELEASES:
            with self.subTest(release=release.version), Machine() as machine:
                old = released_program(release)
                cluster = form(machine, release, old, old, old)
                load = Load(cluster)
                load.proceed()
                if release != SECOND:
                    self.assertIn("cannot replace its nodes one by one", cluster.attempt("doctor").stdout)
                # The former leader has the longest log, so it could win an election.
                cluster.lead(1)
                stop(cluster.running.pop(1))
                cluster.start(1, binary=NEW)
                new = cluster.running.pop(1)
                wait_for("the new node names the cause", lambda: "a program before 0.2.0" in machine.log("node-1"))
                for _ in range(3):
                    cluster.lead(5 - cluster.leader())
                    load.proceed()
                # Without the old leader, the other old node would vote for the new one.
                leader = cluster.leader()
                cluster.kill(leader)
                time.sleep(3)
                cluster.start(leader, binary=old)
                load.proceed()
                self.assertNotRegex(
                    machine.log("node-1").split("a program before 0.2.0", 1)[1], "became leader|converted"
                )

                stop(new)
                cluster.start(1, binary=old)
                cluster.lead(1)
                load.proceed()

                # Two new nodes are a majority, but a conversion would stop the third one for good.
                for node in (1, 2):
                    stop(cluster.running.pop(node))
                cluster.start(1, 2, binary=NEW)
                wait_for("the leader waits", lambda: "cannot convert" in machine.log("node-1") + machine.log("node-2"))
                self.assertEqual(cluster.attempt("cluster", "status").returncode, 1)
                self.assertEqual(cluster.call("Cluster/GetVersion", at=1).cluster_version, release.cluster_version)
                stop(cluster.running.pop(3))
                cluster.start(3, binary=NEW)
                load.finish()
                cluster.compare_ledgers()
                self.assertEqual(cluster.versions(), {LOWEST_SERVED_VERSION})

    def test_an_election_converts_nothing_while_a_node_serves_the_old_version(self):
        """The owner has replaced all programs by those of 0.2.0, and has forgotten to raise the cluster version."""
        with Machine() as machine:
            cluster = form(machine, SIXTH, *[released_program(SIXTH)] * 3)
            for node in NODES:
                stop(cluster.running.pop(node))
            cluster.start(binary=released_program(SEVENTH))
            load = Load(cluster)
            load.proceed()
            self.assertIn("run `verdict cluster upgrade` before", cluster.attempt("doctor").stdout)
            stop(cluster.running.pop(3))
            cluster.start(3, binary=NEW)
            wait_for("its log has the remedy", lambda: "verdict cluster upgrade" in machine.log("node-3"))

            def has_led():
                cluster.attempt("cluster", "transfer-leader", "--to=3")
                return "cannot convert" in machine.log("node-3")

            wait_for("the new node has led", has_led)
            load.proceed()
            self.assertEqual(cluster.versions(), {SIXTH.cluster_version})
            cluster.run("cluster", "upgrade")
            cluster.lead(3)
            load.finish()
            self.assertEqual(cluster.versions(), {LOWEST_SERVED_VERSION})


if __name__ == "__main__":
    unittest.main()
