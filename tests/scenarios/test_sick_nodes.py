"""Nodes on narrow links and behind wrong firewall rules. Commits go on, and the operator is told the truth.

Usage: python test_sick_nodes.py PATH_OF_THE_VERDICT_BINARY [TEST...]
"""

import contextlib
import json
import os
import sys
import time
import unittest
import uuid

import verdict
from faults.network import closed_port, cut, enter_own_network, narrow
from faults.site import PORT, Site
from rig.tiers import IS_FULL, only_in_full
from rig.waits import LIMIT, wait_for

# No participant attaches there, so its sagas stay open.
ABSENT = "other-bytes"


@only_in_full
class SickNodes(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.site = Site(cls.enterClassContext(contextlib.ExitStack()), [])
        cls.addClassCleanup(lambda: print(cls.site.logs(), file=sys.stderr))

    def setUp(self):
        wait_for("the last test's entries have arrived", lambda: self.can_stop(self.site.leader()) == "yes", LIMIT)
        self.leader = self.site.leader()
        self.other, self.sick = self.site.others(self.leader)
        self.client = self.enterContext(verdict.Client(self.site.addresses, deadline=LIMIT))

    def commit(self):
        self.assertEqual(self.client.begin_once(str(uuid.uuid4())).commit().outcome, "COMMITTED")

    def start_saga(self, size, steps=1):
        saga = self.client.saga()
        for _ in range(steps):
            saga.step(ABSENT, os.urandom(size // steps))
        self.addCleanup(saga.start().cancel)

    def ask(self, *command):
        return json.loads(self.site.command(*command, "--output=json").stdout)

    def node(self, node):
        return self.ask("cluster", "status")["nodes"][node.number - 1]

    def can_stop(self, node):
        return self.site.command("node", "can-stop", str(node.number)).stdout.strip()

    def problems(self):
        return "\n".join(each["problem"] for each in self.ask("doctor"))

    def test_a_saga_of_a_megabyte_does_not_stop_nodes_with_6_mbit(self):
        with narrow(*(node.host for node in self.site.nodes), rate="6mbit"):
            self.start_saga(1_000_000, steps=16)
            self.commit()
            wait_for("both followers have it", lambda: self.can_stop(self.site.leader()) == "yes", LIMIT)

    def test_a_large_saga_starts_over_http_at_a_follower_with_2_mbit(self):
        body = json.dumps({"steps": [{"resource": ABSENT, "payload_text": "." * 40_000}] * 16, "wait": "0s"})
        with narrow(*(node.host for node in self.site.nodes), rate="2mbit"):
            status, text = self.other.request("POST", "/v1/sagas", body)
            self.assertEqual(status, 200, text)
            path = f"/v1/sagas/{json.loads(text)['xid']}"
            self.addCleanup(self.other.request, "POST", f"{path}/cancel", "{}")
            self.assertEqual(self.sick.get(path)[0], 200)
            self.commit()

    def test_no_node_reports_a_leader_without_a_majority(self):
        def has_none(node):
            return "\nverdict_has_leader 0" in node.get("/metrics")[1]

        self.assertFalse(has_none(self.leader) or has_none(self.sick))
        with self.other.killed(), cut(self.leader.host, [self.sick.host]):
            wait_for("both say so", lambda: has_none(self.leader) and has_none(self.sick), LIMIT)
            self.assertNotRegex(self.leader.get("/metrics")[1], r"follower_late_seconds\S+ [1-9]")

    def test_a_follower_is_named_until_it_has_caught_up_over_a_narrow_link(self):
        with narrow(self.sick.host, rate="2mbit"):
            with self.sick.killed():
                for _ in range(250):
                    self.start_saga(8_000)
            wait_for("it is late", lambda: "late" in (self.node(self.sick)["problem"] or ""), LIMIT)
            self.assertRegex(self.can_stop(self.other), f"^no: .*node {self.sick.number} is behind")
            wait_for("it has caught up", lambda: self.can_stop(self.other) == "yes", LIMIT)
            with self.other.killed():
                self.commit()

    def test_a_follower_behind_a_closed_port_is_named_everywhere(self):
        number = self.sick.number
        with closed_port(self.sick.host, PORT, [self.leader.host, self.other.host]):
            self.assertRegex(self.can_stop(self.other), f"^no: without it there is no majority: node {number} ")
            self.commit()
            wait_for("doctor names it", lambda: f"node {number} at {self.sick.address} is" in self.problems(), LIMIT)
            wait_for("it is not ready", lambda: "\nverdict_serving 0" in self.sick.get("/metrics")[1], LIMIT)
            self.assertIn(f"must be able to connect to {self.sick.address}", self.node(self.sick)["problem"])
            self.assertRegex(self.leader.get("/metrics")[1], f'follower_late_seconds{{follower="{number}"}} [1-9]')
            self.assertIn(f"lost connection to node {number}", self.leader.log.read_text())
            self.assertRegex(self.can_stop(self.other), "^no: ")
            self.assertEqual(self.can_stop(self.sick), "yes")
        wait_for("it is back", lambda: self.can_stop(self.other) == "yes", LIMIT)

    def test_the_leader_is_needed_while_the_followers_do_not_reach_each_other(self):
        with cut(self.sick.host, [self.other.host]):
            self.assertIn("do not reach each other", self.can_stop(self.leader))
            self.assertEqual(self.can_stop(self.other), "yes")

    def test_doctor_at_a_former_leader_does_not_blame_the_databases(self):
        with cut(self.leader.host, [self.other.host, self.sick.host]):
            wait_for("it is replaced", lambda: self.site.is_replaced(self.leader), LIMIT)
            # Its sweeps fail from now on.
            time.sleep(5)
            command = self.site.command("doctor", "--output=json", nodes=[self.leader])
            problems = [each["problem"] for each in json.loads(command.stdout)]
            self.assertIn(f"node {self.leader.number} at {self.leader.address} is not serving", problems)
            self.assertEqual([each for each in problems if each.startswith(("bank", "shop"))], [])


if __name__ == "__main__":
    if IS_FULL and (reason := enter_own_network()):
        sys.exit(reason)
    unittest.main()
