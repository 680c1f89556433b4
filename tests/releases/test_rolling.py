"""Nodes of a release and today's nodes in one cluster. Only in the full run."""

import itertools
import json
import os
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import verdict
from build import build, check_out
from cluster import CURRENT_VERSION, FREQUENT_SNAPSHOTS, NODES, WALLETS, Cluster, debit
from machine import BINARY, FULL, PATIENCE_SECONDS, Machine, stop, wait_for
from release import FIFTH, FOURTH, SECOND, SIXTH, THIRD

NEW = BINARY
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


@unittest.skipUnless(FULL, "needs the released program: set VERDICT_TEST_FULL=1")
class Rolling:
    """The tests for each `release`. The environment variable `variable` may name its program."""

    @classmethod
    def setUpClass(cls):
        cls.old = Path(os.environ.get(cls.variable) or build(check_out(cls.release.commit))).resolve()
        cls.old_version = cls.release.cluster_version

    def form(self, machine, *programs, variables=()):
        cluster = Cluster(machine, self.release, NEW)
        cluster.configure(TABLES)
        cluster.variables.update(variables)
        for node, program in zip(NODES, programs, strict=True):
            cluster.start(node, binary=program)
        cluster.catch_up()
        for wallet in WALLETS:
            cluster.start_wallet(wallet)
        return cluster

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
            cluster = self.form(machine, *[self.old] * 3, variables={"VERDICT_LOG__KEEP_ENTRIES": "1000000"})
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
                cluster = self.form(machine, sender, sender, receiver, variables=FREQUENT_SNAPSHOTS)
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


class FromSecond(Rolling, unittest.TestCase):
    release, variable = SECOND, "VERDICT_RELEASED_BINARY_0_1_1"

    def test_an_old_founder_keeps_the_cluster_at_version_4(self):
        for old in (1, 3):
            with self.subTest(old=old), Machine() as machine:
                cluster = self.form(machine, *(self.old if node == old else NEW for node in NODES))
                status = json.loads(cluster.attempt("cluster", "status", "-o", "json").stdout)
                self.assertEqual((status["cluster_version"], status["nodes"][old - 1]["highest_version"]), (4, 4))
                load = Load(cluster)
                for leader, flags in [(2, []), (2, ["--without", old]), (old, [])]:
                    cluster.lead(leader)
                    refused = cluster.attempt("cluster", "upgrade", *flags)
                    with self.subTest(leader=leader, flags=flags):
                        self.assertEqual(refused.returncode, 1, refused)
                        self.assertRegex(refused.stderr, "version|program")
                    load.proceed()
                    self.assertEqual(cluster.call("Cluster/GetVersion", at=2).cluster_version, 4)
                self.replace(cluster, old, NEW)
                self.upgrade(cluster, load)

    def test_a_downgraded_node_stops_and_rejoins_with_the_new_program(self):
        for meets in ("an entry", "a snapshot", "its own log", "its own snapshot"):
            with self.subTest(meets=meets), Machine() as machine:
                variables = FREQUENT_SNAPSHOTS if "snapshot" in meets else {"VERDICT_LOG__SNAPSHOT_EVERY": "1000000"}
                cluster = self.form(machine, NEW, NEW, self.old, variables=variables)
                self.replace(cluster, 3, NEW)
                load = Load(cluster)
                if "own" not in meets:
                    cluster.kill(3)
                load.proceed()
                cluster.run("cluster", "upgrade", *([] if "own" in meets else ["--without=3"]))
                if "snapshot" in meets:
                    cluster.purge_log()
                else:
                    cluster.append_entries(70)
                cluster.catch_up()
                if "own" in meets:
                    cluster.kill(3)
                logged = len(machine.log("node-3"))
                cluster.start(3, binary=self.old)
                if "snapshot" in meets:
                    # The release does not stop at a snapshot that it is sent, so the others do not let it join.
                    wait_for("a refusal", lambda: "supports only 4" in machine.log("node-3"))
                    self.assertIn(
                        f"version {CURRENT_VERSION}", cluster.call("Operator/ClusterStatus", at=3).not_serving
                    )
                    self.assertNotIn("serving clients", machine.log("node-3")[logged:])
                else:
                    self.assertGreater(cluster.running[3].wait(PATIENCE_SECONDS), 0)
                self.assertRegex(machine.log("node-3")[logged:], f"(version|format) {CURRENT_VERSION}")
                cluster.kill(3)
                load.proceed()
                cluster.start(3)
                cluster.lead(3)
                load.finish()
                cluster.compare_ledgers()
                self.assertEqual(cluster.versions(), {CURRENT_VERSION})


class RollingFromRecent(Rolling):
    """These hold whether or not today's program has a higher cluster version than the release."""

    def test_an_old_founder_keeps_the_cluster_at_its_version(self):
        with Machine() as machine:
            cluster = self.form(machine, NEW, NEW, self.old)
            load = Load(cluster)
            for leader in (1, 3):
                cluster.lead(leader)
                result = cluster.attempt("cluster", "upgrade")
                if self.old_version == CURRENT_VERSION:
                    self.assertEqual(result.returncode, 0, result)
                elif leader == 1:
                    # An old leader knows of no higher version, so only a new one has something to refuse.
                    self.assertEqual(result.returncode, 1, result)
                    self.assertRegex(result.stderr, "version|program")
                load.proceed()
                self.assertEqual(cluster.versions(), {self.old_version})
            self.replace(cluster, 3, NEW)
            self.upgrade(cluster, load)

    def test_only_a_higher_cluster_version_closes_the_way_back(self):
        with Machine() as machine:
            cluster = self.form(machine, NEW, NEW, self.old, variables=FREQUENT_SNAPSHOTS)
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


class FromThird(RollingFromRecent, unittest.TestCase):
    release, variable = THIRD, "VERDICT_RELEASED_BINARY_0_1_2"

    def test_an_old_leader_leaves_a_database_unchecked(self):
        def check(node):
            return cluster.call("Databases/CheckDatabase", at=node, resource="wallet", database="shop", server="a")

        with Machine() as machine:
            cluster = self.form(machine, self.old, NEW, NEW)
            load = Load(cluster)
            for leader in (1, 3):
                cluster.lead(leader)
                reply = check(2)
                # A new leader knows that the wallet is no database.
                self.assertEqual((bool(reply.unchecked), bool(reply.mismatch)), (leader == 1, leader == 3), reply)
                with self.assertRaises(grpc.RpcError) as refused:
                    check(1)
                self.assertEqual(refused.exception.code(), grpc.StatusCode.UNIMPLEMENTED)
                load.proceed()
            load.finish()

    def test_an_old_leader_refuses_a_doubt(self):
        with Machine() as machine:
            cluster = self.form(machine, self.old, NEW, NEW)
            cluster.run("resource", "add", "orders", "xa")
            doubt = {"branch": {"xid": machine.new_xid(), "number": 1}, "resource": "orders"}
            cluster.lead(1)
            with self.assertRaises(grpc.RpcError) as refused:
                cluster.call("XaBranches/ReportDoubt", at=2, **doubt)
            self.assertIn("restart it with the new program", refused.exception.details())
            cluster.lead(3)
            cluster.call("XaBranches/ReportDoubt", at=2, **doubt)


class FromFourth(RollingFromRecent, unittest.TestCase):
    release, variable = FOURTH, "VERDICT_RELEASED_BINARY_0_1_3"


class FromFifth(RollingFromRecent, unittest.TestCase):
    release, variable = FIFTH, "VERDICT_RELEASED_BINARY_0_1_4"


class FromSixth(RollingFromRecent, unittest.TestCase):
    release, variable = SIXTH, "VERDICT_RELEASED_BINARY_0_1_5"


if __name__ == "__main__":
    unittest.main()
