"""Work goes on at other nodes if the leader is frozen."""

import asyncio
import signal
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import verdict
from rig.cluster import Cluster
from rig.waits import wait_for


class Gate(verdict.ResourceManager):
    def __init__(self):
        self.arrived, self.opened = set(), threading.Event()

    def prepare(self, branch):
        self.arrived.add(branch.xid)
        self.opened.wait(60)

    def commit(self, branch):
        pass

    def recover(self, limit):
        return []

    def rollback(self, branch):
        pass


def order(client):
    transaction = client.transaction(vote_timeout=60)
    transaction.add("gate", "1")
    transaction.add("gate", "2")
    return transaction


def trip(client):
    saga = client.saga()
    saga.step("gate", "1")
    return saga


class SilentNodes(unittest.TestCase):
    def test_work_goes_on_with_a_frozen_leader(self):
        cluster, gate = self.enterContext(Cluster({"gate": "stream"})), Gate()
        leader = cluster.leader()
        # Separate clients, so that each has to find out by itself.
        clients = [self.enterContext(cluster.client()) for _ in range(6)]
        async_client = cluster.async_client()
        for client in (*clients, async_client):
            client._calls.router.prefer(cluster.addresses[leader - 1])
        self.enterContext(verdict.Participants(clients[0], {"gate": gate})).attach()
        watch = clients[1].watch(outcome="COMMITTED")
        self.addCleanup(watch.close)
        watch._node = leader - 1
        next(watch)
        pool = self.enterContext(ThreadPoolExecutor(6))
        work = {
            "watch": pool.submit(lambda: any(isinstance(event, verdict.Transition) for event in watch)),
            "commit": pool.submit(order(clients[2]).commit),
            "saga": pool.submit(trip(clients[3]).run),
            "wait": pool.submit(trip(clients[4]).start().wait),
            "async saga": pool.submit(asyncio.run, trip(async_client).run()),
        }
        wait_for("all steps run", lambda: len(gate.arrived) == 4, 30)
        cluster.processes[leader].send_signal(signal.SIGSTOP)
        self.addCleanup(cluster.kill, leader)
        frozen_at, seconds = time.monotonic(), {}
        gate.opened.set()
        work["new commit"] = pool.submit(order(clients[5]).commit)
        for name, future in work.items():
            future.add_done_callback(lambda _, name=name: seconds.update({name: time.monotonic() - frozen_at}))
        for name, future in work.items():
            # Without probes, an attempt waits for a minute.
            self.assertTrue(future.result(timeout=18), name)
        print(", ".join(f"{name}: {taken:.1f} s" for name, taken in seconds.copy().items()))
        self.assertFalse(clients[2]._calls.router.prefer(cluster.addresses[leader - 1]))


if __name__ == "__main__":
    unittest.main()
