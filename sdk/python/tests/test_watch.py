"""Watching transactions while nodes are killed.

Usage: python test_watch.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import signal
import threading
import time
import unittest
from unittest import mock

import verdict
from rig.cluster import Cluster
from rig.ports import free_ports
from rig.waits import wait_for


def is_step(event, xid, step):
    return isinstance(event, verdict.Transition) and (event.xid, event.step) == (xid, step)


def until(watch, xid, step):
    """The events up to this step, without marks."""
    found = []
    for event in watch:
        if not isinstance(event, verdict.Mark):
            found.append(event)
        if is_step(event, xid, step):
            return found


class Watching(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(demo=True)
        cls.addClassCleanup(cls.cluster.stop)
        cls.client = verdict.Client(cls.cluster.addresses)
        cls.addClassCleanup(cls.client.close)

    def book(self, seat, wallet="fay, 1.00"):
        booking = self.client.transaction()
        booking.add("seats", seat)
        booking.add("wallet", wallet)
        booking.commit()
        return booking

    def test_filters_and_what_a_transition_contains(self):
        start = next(self.client.watch())
        self.assertIsInstance(start, verdict.Mark)
        booked = self.book("bus 1, seat 1")
        refused = self.book("bus 1, seat 1")
        events = until(self.client.watch(xid=booked.xid, after=start.index), booked.xid, "ENDED")
        self.assertEqual({event.xid for event in events}, {booked.xid})
        self.assertEqual([event.step for event in events], ["VOTING", "DECIDED", "SETTLED", "SETTLED", "ENDED"])
        self.assertEqual(events[1].decision, verdict.Decision("COMMITTED"))
        self.assertEqual((events[1].resources, events[1].branch), (("seats", "wallet"), None))
        settled = {(event.branch, event.resources, event.settlement) for event in events[2:4]}
        self.assertEqual(settled, {(1, ("seats",), "DONE"), (2, ("wallet",), "DONE")})
        self.assertLess(abs(events[0].at_ms / 1000 - time.time()), 60)

        aborted = until(self.client.watch(outcome="ABORTED", after=start.index), refused.xid, "DECIDED")
        self.assertEqual([event.decision.code for event in aborted], ["REFUSED"])
        at_wallet = until(self.client.watch(resource="wallet", after=start.index), booked.xid, "ENDED")
        self.assertEqual([event.branch for event in at_wallet if event.step == "SETTLED"], [2])

    def test_no_event_is_lost_or_repeated_while_nodes_are_killed(self):
        watch = self.client.watch()
        start = next(watch).index
        nodes, bookings, seen = {watch._node}, [], []
        last = self.client.transaction()

        async def follow_async():
            async with verdict.AsyncClient(self.cluster.addresses) as client:
                found, watch = [], client.watch(after=start)
                while not found or not is_step(found[-1], last.xid, "ENDED"):
                    # The task is cancelled again and again while it waits.
                    try:
                        event = await asyncio.wait_for(anext(watch), 0.2)
                    except asyncio.TimeoutError:
                        continue
                    if not isinstance(event, verdict.Mark):
                        found.append(event)
                return found

        thread = threading.Thread(target=lambda: seen.extend(until(watch, last.xid, "ENDED")), daemon=True)
        thread.start()
        seen_async = []
        async_thread = threading.Thread(target=lambda: seen_async.extend(asyncio.run(follow_async())), daemon=True)
        async_thread.start()
        for number in (1, 2, 3):
            bookings += [self.book(f"bus 2, seat {number}{seat}") for seat in range(5)]
            self.cluster.kill(number)
            bookings += [self.book(f"bus 2, seat {number}{seat}") for seat in range(5, 10)]
            self.cluster.restart(number)
            # Until the node takes part again.
            time.sleep(2)
            nodes.add(watch._node)
        # The watches stop at the end of the last one, and a new leader may settle an earlier one after that.
        wait_for("the bookings have ended", lambda: all(self.client.get(it.xid).state == "ENDED" for it in bookings))
        last.add("seats", "bus 2, seat 99")
        last.commit()
        thread.join(timeout=20)
        self.assertFalse(thread.is_alive(), "the watch has seen the last transaction")
        self.assertGreater(len(nodes), 1, "its node was killed")
        places = [(event.index, event.number) for event in seen]
        self.assertEqual(places, sorted(set(places)))
        for booking in bookings:
            steps = [event.step for event in seen if event.xid == booking.xid]
            self.assertEqual((steps.count("DECIDED"), steps.count("ENDED")), (1, 1))
        async_thread.join(timeout=20)
        self.assertEqual(seen_async, seen, "both watches get every event")
        again = asyncio.run(follow_async())
        # A node takes a snapshot after it has sealed a bucket. If it restarts from that, it lacks the earlier events.
        if isinstance(again[0], verdict.Gap):
            gap = again.pop(0)
            self.assertEqual(gap.first, start + 1)
            seen[:] = [event for event in seen if event.index > gap.last]
        self.assertEqual(again, seen, "every node sends the same")

    def test_a_node_that_sends_nothing_is_left(self):
        watch = self.client.watch()
        index, node = next(watch).index, watch._node
        self.cluster.processes[node + 1].send_signal(signal.SIGSTOP)
        try:
            booked = self.book("bus 3, seat 1")
            with mock.patch.object(watch, "_move_on", wraps=watch._move_on) as move_on:
                until(watch, booked.xid, "ENDED")
            # The watch's own timeout has ended the stream, not the later keepalive of gRPC.
            (error,) = move_on.call_args_list[0].args
            self.assertTrue(error is None or error.cancelled(), error)
            self.assertLess(verdict.watch._EVENT_TIMEOUT, 8)
        finally:
            self.cluster.processes[node + 1].send_signal(signal.SIGCONT)
        self.assertNotEqual(watch._node, node)
        self.assertGreater(watch.last_index, index)

    def test_errors(self):
        with self.assertRaises(verdict.Refused) as refused:
            next(self.client.watch(resource="NO NAME"))
        self.assertEqual(refused.exception.code, "INVALID")
        with verdict.Client([f"127.0.0.1:{free_ports(1)[0]}"], deadline=0.5) as nobody:
            watch = nobody.watch()
            for _ in range(2):
                with self.assertRaises(verdict.Unknown):
                    next(watch)


class WithAShortMemory(unittest.TestCase):
    def test_a_gap_is_reported(self):
        cluster = self.enterContext(Cluster(config="[limits]\ntransitions = 4"))
        # One node, which has applied everything after the first watch.
        with verdict.Client(cluster.addresses[:1], deadline=30) as client:
            for order in range(5):
                last = client.begin_once(f"order {order}")
                last.rollback()
            until(client.watch(after=0), last.xid, "DECIDED")
            gap, *kept = until(client.watch(after=0), last.xid, "DECIDED")
            self.assertEqual(gap.first, 1)
            self.assertLess(gap.last, kept[0].index)
            # The entry of an election may lie between the two. Nothing is missing after the gap.
            self.assertEqual(until(client.watch(after=gap.last), last.xid, "DECIDED"), kept)
            self.assertLessEqual(len(kept), 4)


if __name__ == "__main__":
    unittest.main()
