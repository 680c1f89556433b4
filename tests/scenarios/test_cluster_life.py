"""Each SDK at real nodes that are replaced, restored, or limit a tenant.

Usage: python test_cluster_life.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import json
import re
import signal
import time
import unittest
import uuid

import psycopg
import verdict
from application import SDKS, Application, outcome
from rig.cluster import Nodes
from rig.configs import stream_settings
from rig.databases import Postgres
from rig.tiers import only_in_full
from rig.waits import LIMIT, wait_for
from verdict._rpc import _api
from verdict._rpc._calls import run
from verdict.types import new_xid

RESOURCES = {sdk: [f"{sdk}-seats", f"{sdk}-wallet"] for sdk in SDKS}
PREPARED, COMMITTED, ROLLED_BACK = 0, 3, 4


@only_in_full
def setUpModule():
    ClusterLife.postgres = Postgres()
    unittest.addModuleCleanup(ClusterLife.postgres.stop)


class ClusterLife(unittest.TestCase):
    def setUp(self):
        self.stack = self.enterContext(contextlib.ExitStack())
        streams = stream_settings(*(name for names in RESOURCES.values() for name in names))
        self.nodes = Nodes(*streams, count=4, founders=[1])
        self.stack.callback(self.nodes.stop)
        self.addresses = self.nodes.addresses
        self.folder, self.tables, self.founder = self.nodes.folder, {}, self.addresses[1]
        self.client = self.stack.enter_context(verdict.Client(self.addresses.values(), deadline=LIMIT))
        self.nodes.start_founders()
        self.client.rollback(new_xid(), "the cluster serves")

    def start_node(self, node):
        self.nodes.start(node, self.nodes.configure(node))

    def command(self, *arguments, check=True):
        ran = self.nodes.command(*arguments, seconds=30, timeout=LIMIT, text=True, env={"USER": "tester"})
        self.assertFalse(check and ran.returncode, ran.stdout + ran.stderr)
        return ran.stdout

    def applications(self, **settings):
        return {sdk: Application(self.stack, sdk, self.founder, **settings) for sdk in SDKS}

    def serve(self):
        """Starts a program for each SDK, with a branch table for each of its resources."""
        participants = self.applications()
        for sdk, participant in participants.items():
            for resource in RESOURCES[sdk]:
                self.postgres.sql(f"CREATE DATABASE {(name := f'table_{uuid.uuid4().hex}')}")
                url = self.postgres.url.removesuffix("bank") + name
                self.tables[resource] = self.stack.enter_context(psycopg.connect(url, autocommit=True))
                self.tables[resource].execute("CREATE TABLE calls (name text, number int)")
                participant.ask("serve", database=url, resource=resource)
        return list(participants.values())

    def rows(self, sdk, sql, *values):
        """From both databases of an SDK."""
        return [row for resource in RESOURCES[sdk] for row in self.tables[resource].execute(sql, values)]

    def states(self, sdk, xid):
        sql = "SELECT state FROM verdict_branch WHERE xid = %s"
        return [state for (state,) in self.rows(sdk, sql, uuid.UUID(str(xid)).bytes)]

    def wait_for_states(self, xids, expected):
        for sdk, xid in xids.items():
            wait_for(f"{sdk} has {expected}", lambda sdk=sdk, xid=xid: self.states(sdk, xid) == expected, LIMIT)

    def commit_everywhere(self, transaction):
        for names in RESOURCES.values():
            transaction.add(names[0], "1")
        self.assertEqual(transaction.commit(), verdict.Decision("COMMITTED"))
        # A participant that is left with a prepared branch would learn the members from its inquiry.
        self.wait_for_states(dict.fromkeys(SDKS, transaction.xid), [COMMITTED])

    def grow(self):
        self.nodes.configure(1)
        self.nodes.processes[1].send_signal(signal.SIGHUP)
        for node in (2, 3, 4):
            self.start_node(node)
        self.command("cluster", "add", *[part for node in (2, 3, 4) for part in (str(node), self.addresses[node])])

    def watch(self, transaction):
        """Starts a watch for each SDK. Returns the programs, and the decisions that they will see."""
        watchers = list(self.applications().values())
        for watcher in watchers:
            watcher.ask("watch")
        return watchers, [watcher.send("decided", xid=str(transaction.xid)) for watcher in watchers]

    def test_streams_outlive_their_configured_node_and_the_next_leader(self):
        self.serve()
        self.commit_everywhere(self.client.transaction())
        self.grow()
        _, decisions = self.watch(last := self.client.transaction())
        self.command("cluster", "remove", "1")
        self.assertEqual(self.nodes.processes[1].wait(LIMIT), 0)
        self.nodes.kill(1)
        self.commit_everywhere(self.client.transaction())
        self.nodes.kill(json.loads(self.command("cluster", "status", "-o", "json"))["leader"])
        self.commit_everywhere(last)
        self.assertEqual([outcome(reply) for reply in decisions], ["COMMITTED"] * len(SDKS))

    def test_streams_that_stay_open_learn_of_added_nodes(self):
        participants = self.serve()
        self.commit_everywhere(self.client.transaction())
        watchers, decisions = self.watch(last := self.client.transaction())
        self.grow()
        programs = participants + watchers
        wait_for("all know more nodes", lambda: all(each.ask("members")["knows_others"] for each in programs), LIMIT)
        self.nodes.kill(1)
        self.commit_everywhere(last)
        self.assertEqual([outcome(reply) for reply in decisions], ["COMMITTED"] * len(SDKS))

    def test_a_branch_of_a_commit_after_the_backup_waits_for_the_thaw(self):
        self.serve()
        self.command("backup", backup := self.folder / "backup")
        clients, xids = self.applications(deadline=3), {}
        for sdk, client in clients.items():
            self.tables[f"{sdk}-wallet"].execute("ALTER TABLE calls ADD CONSTRAINT unwell CHECK (false)")
            xids[sdk] = client.make(*RESOURCES[sdk], seconds=5)
            self.assertEqual(client.ask("commit", xid=xids[sdk])["outcome"], "COMMITTED")
        self.wait_for_states(xids, [COMMITTED, PREPARED])

        self.nodes.kill(1)
        self.addresses[2] = self.founder
        self.command("restore", backup, "--config", self.nodes.configure(2))
        self.start_node(2)
        self.command("restore", "resume")
        for sdk in SDKS:
            self.tables[f"{sdk}-wallet"].execute("ALTER TABLE calls DROP CONSTRAINT unwell")

        inquiry = _api.message("InquireRequest")(branch={"xid": uuid.UUID(xids["blocking"]).bytes, "number": 2})
        inquiry.held_ms = 86_400_000
        answer = run(self.client._calls.call("Branches", "Inquire", inquiry))
        self.assertEqual(answer.instruction, answer.WAIT)
        self.assertAlmostEqual(answer.stamp.incarnation / 1e6, time.time(), delta=10 * LIMIT)
        # This fences the participants that have attached only after `resume`.
        wait_for("all are read", lambda: "not be fenced" not in self.command("tx", "thaw", check=False), LIMIT)
        frozen = self.command("tx", "thaw", check=False)
        report = self.command("restore", "finish", check=False)
        for sdk, xid in xids.items():
            self.assertIn(xid, frozen)
            self.assertIn(f"1={sdk}-seats:committed,2={sdk}-wallet:prepared", report)
            self.assertEqual(self.rows(sdk, "SELECT incarnation FROM verdict_stamp"), [(answer.stamp.incarnation,)] * 2)
            fences = self.rows(sdk, "SELECT DISTINCT payload FROM verdict_branch WHERE state = %s", ROLLED_BACK)
            self.assertEqual(fences, [(b"",)] * 2, sdk)

        # These calls take 8 s, and participants ask about a branch after 3 s.
        asked = [client.send(do, xid=xids[sdk]) for sdk, client in clients.items() for do in ("commit", "rollback")]
        for reply in asked:
            self.assertEqual(outcome(reply), "UNKNOWN", reply.result())
        for sdk, xid in xids.items():
            self.assertEqual(self.states(sdk, xid), [COMMITTED, PREPARED], sdk)
            self.assertEqual(self.rows(sdk, "SELECT * FROM calls"), [("confirm", 1)], sdk)

        for xid in xids.values():
            self.command("tx", "thaw", xid, "--outcome", "committed", "--force")
        self.wait_for_states(xids, [COMMITTED, COMMITTED])
        for sdk, client in clients.items():
            self.assertEqual(self.rows(sdk, "SELECT * FROM calls"), [("confirm", 1), ("confirm", 2)], sdk)
            self.assertEqual(client.ask("rollback", xid=xids[sdk])["outcome"], "COMMITTED")
            self.assertEqual(client.ask("commit", xid=client.make(*RESOURCES[sdk]))["outcome"], "COMMITTED")
        self.command("restore", "finish", "--accept-loss")

    def test_a_tenant_learns_of_its_quota_on_a_repeat_too(self):
        token = re.search(r"\S{30,}", self.command("token", "create", "till", "--role", "client"))[0]
        (settings := self.folder / "cluster.toml").write_text('[tenants.shop]\nclients = ["till"]\nopen = 1\n')
        self.command("apply", "--yes", "-f", settings)
        self.stack.enter_context(verdict.Client([self.founder], token=token)).begin_once("open", timeout=60)
        for sdk, client in self.applications(token=token).items():
            # The client repeats the refused call by itself, and then the application does.
            xid = client.make(RESOURCES[sdk][0])
            for _ in range(2):
                decision = client.ask("commit", xid=xid)
                self.assertEqual(decision["outcome"], "ABORTED", sdk)
                self.assertIn("of tenant shop are limited to 1", decision["reason"], sdk)


if __name__ == "__main__":
    unittest.main()
