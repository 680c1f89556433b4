"""What clients and participants do after a restore of the cluster.

Usage: python test_restore.py PATH_OF_THE_VERDICT_BINARY
"""

import itertools
import json
import struct
import time
import unittest
import uuid
from unittest import mock

import verdict
from restored_node import FROZEN, INTERRUPTED, RestoredNode, time_of
from rig import ROOT
from rig.databases import MariaDb, Postgres, Sqlite
from rig.ports import free_ports
from shortcuts import play
from verdict._participant import _listing
from verdict._rpc import _api
from verdict._rpc._dating import XidClock
from verdict.participants import _commit_one_phase
from verdict.types import new_xid

SERVERS = {}
VECTORS = json.loads((ROOT / "sdk/vectors.json").read_text())["record_listings"]


def setUpModule():
    for kind in (Sqlite, Postgres, MariaDb):
        SERVERS[kind] = kind()
        unittest.addModuleCleanup(SERVERS[kind].stop)


def never(*_):
    raise AssertionError("the service's code was called")


def list_records(manager, payload, incarnation=2):
    branch = {"xid": uuid.UUID("00000000-0000-7000-8000-000000000000").bytes, "number": 1}
    stamp = {"cluster": b"c" * 16, "incarnation": incarnation}
    request = _api.message("OnePhaseRequest")(stamp=stamp, branch=branch, fence=True, payload=payload)
    return _commit_one_phase(manager, request)


class Listing(unittest.TestCase):
    def check(self, server, manager, vector):
        server.sql("DELETE FROM verdict_branch")
        server.sql("UPDATE verdict_stamp SET incarnation = 1")
        table = "verdict_stamp" if server.kind == "sqlite" else "verdict_horizon"
        server.sql(f"UPDATE {table} SET horizon_ms = {vector['horizon_ms']}")
        for xid, number, state in reversed(vector["rows"]):
            key = ("'\\x{}'" if server.kind == "postgres" else "X'{}'").format(uuid.UUID(xid).hex)
            server.sql(f"INSERT INTO verdict_branch VALUES ({key}, {number}, {state}, '', NULL, NULL, NULL, 0, NULL)")
        for page in vector["pages"]:
            # With small reads, the records of one step are in several.
            for at_once in (2000, page["limit"]):
                with mock.patch.object(_listing, "MAX_LIMIT", at_once):
                    reply = yield from list_records(manager, bytes.fromhex(page["payload"]))
                self.assertEqual((reply.conclusion, reply.result.hex()), (reply.COMMITTED, page["result"]))
        for payload in (b"", bytes(21), bytes(23), bytes(20) + struct.pack(">H", 2001)):
            with self.assertRaisesRegex(ValueError, "a request for records"):
                yield from list_records(manager, payload)
        self.assertEqual(server.value("SELECT incarnation FROM verdict_stamp"), 2)
        with self.assertRaisesRegex(RuntimeError, "before the cluster was restored"):
            yield from list_records(manager, bytes(22), incarnation=1)
        yield manager.close()

    def test_branch_tables(self):
        for kind, is_async in [(Sqlite, False), (Postgres, False), (MariaDb, False), (Postgres, True)]:
            with self.subTest(kind=kind, is_async=is_async):
                table = verdict.AsyncBranchTable if is_async else verdict.BranchTable
                play(self.check(SERVERS[kind], table(SERVERS[kind].url, never, never, never), VECTORS[0]), is_async)

    def test_external_steps(self):
        for server, is_async in itertools.product(SERVERS.values(), (False, True)):
            with self.subTest(kind=server.kind, is_async=is_async):
                step = verdict.AsyncExternalStep if is_async else verdict.ExternalStep
                play(self.check(server, step(server.url, never, never), VECTORS[1]), is_async)


def with_both_clients(scenario):
    def steps(self, is_async):
        node = RestoredNode(self)
        client = (verdict.AsyncClient if is_async else verdict.Client)([node.address])
        yield from scenario(self, node, client)
        yield client.close()

    def test(self):
        for is_async in (False, True):
            with self.subTest(is_async=is_async):
                play(steps(self, is_async), is_async)

    return test


class Dating(unittest.TestCase):
    def assert_not_run(self, decision):
        self.assertEqual((decision.outcome, decision.code, decision.retryable), ("ABORTED", "FROZEN", True))

    def test_the_date_advances_at_half_speed_until_the_clock_passes_it(self):
        clock = XidClock()
        with mock.patch("verdict._rpc._dating.time") as times:
            for seconds, header, expected in [
                (1, "5000,9000", 9000),
                (3, "", 10_000),
                (3, "5000,8000", 8000),
                *[(3, bad, 8000) for bad in ("9", "1,2,3", "1,-2", "x,9000", "1,9e9", "1," + "9" * 15)],
                (20, "", 20_000),
            ]:
                times.time.return_value = times.monotonic.return_value = seconds
                clock.learn({"verdict-xid-date": header})
                self.assertEqual(clock.now_ms(), expected, header)

    @with_both_clients
    def test_a_reply_dates_only_the_new_xids_of_its_client(self, node, client):
        old = client.transaction()
        yield client.get(old.xid)
        for new in (client.transaction(), client.saga()):
            self.assertGreaterEqual(time_of(new.xid.bytes), node.frozen_before)
        with verdict.Client([node.address]) as other:
            for undated in (old, other.saga()):
                self.assertLessEqual(time_of(undated.xid.bytes), time.time() * 1000)

    @with_both_clients
    def test_only_the_first_commit_asks_for_the_date(self, node, client):
        node.dates_status = True
        for transaction in (client.transaction(), client.transaction()):
            self.assertTrue((yield transaction.commit()))
        self.assertEqual((node.status_calls, len(node.requests)), (1, 2))

    def test_a_transaction_begins_while_the_cluster_is_down(self):
        with verdict.Client([f"127.0.0.1:{free_ports(1)[0]}"]) as client:
            transaction = client.transaction()
            self.assertEqual(transaction.call().xid, transaction.xid)

    @with_both_clients
    def test_begin_starts_over(self, node, client):
        node.sends_headers_first = True
        transaction = yield client.begin_once("order")
        self.assertTrue((yield transaction.commit()))
        self.assertEqual([each.xid == transaction.xid.bytes for each in node.requests], [False, True, True])

    @with_both_clients
    def test_begin_starts_over_only_once(self, node, client):
        node.header = f"{node.frozen_before},1"
        with self.assertRaisesRegex(verdict.Aborted, "run it again"):
            yield client.begin_once("order")
        self.assertEqual(len(node.requests), 2)

    @with_both_clients
    def test_a_saga_starts_over_unless_the_application_has_only_its_xid(self, node, client):
        keyed, run, started = client.saga("order", time_limit=7200), client.saga(), client.saga()
        unread, xids = client.saga(), [run.xid, started.xid]
        self.assertTrue((yield keyed.run()))
        self.assertTrue((yield unread.run()))
        self.assert_not_run((yield run.run()).decision)
        with self.assertRaisesRegex(verdict.Aborted, "run it again"):
            yield started.start()
        self.assertEqual((len(node.requests), [run.xid, started.xid]), (6, xids))

    @with_both_clients
    def test_a_refused_connection_is_no_attempt(self, node, client):
        client._calls.router.preferred = f"127.0.0.1:{free_ports(1)[0]}"
        self.assert_not_run((yield client.transaction().rollback()))

    @with_both_clients
    def test_an_xid_from_after_the_loss_has_not_run_despite_a_silent_node(self, node, client):
        node.header, node.errors = f"{node.frozen_before},{node.frozen_before + 60_000}", [INTERRUPTED]
        self.assert_not_run((yield client.transaction().commit()))

    @with_both_clients
    def test_the_text_of_an_error_does_not_freeze_an_xid(self, node, client):
        node.frozen_before, node.errors = 0, [INTERRUPTED]
        self.assertTrue((yield client.transaction().commit()))
        self.assertEqual(len(node.requests), 2)

    @with_both_clients
    def test_work_that_may_have_run_is_repeated(self, node, client):
        lost, called, foreign, begun, unoffered = [client.transaction() for _ in range(5)]
        self.assertNotEqual(lost.xid, unoffered.xid, "an xid that was read is not replaced")
        called.call()
        foreign.xid = new_xid()
        node.frozen_before = 0
        yield begun.commit()
        not_frozen = client.transaction()
        for transaction in (lost, called, foreign, begun, not_frozen, unoffered):
            node.errors = [INTERRUPTED] * (transaction is lost) + [FROZEN]
            node.header = "" if transaction is unoffered else node.header
            self.assertTrue((yield transaction.commit()))

    def test_a_frozen_commit_rolls_its_branches_back_and_is_never_sent_again(self):
        node, bank, shop = RestoredNode(self), SERVERS[Postgres], SERVERS[MariaDb]
        with verdict.Client([node.address]) as client, bank.connect() as first, shop.connect() as second:
            transaction = client.transaction()
            for name, db in [("bank", first), ("shop", second)]:
                transaction.enlist_database(name, db)
                db.cursor().execute("UPDATE account SET balance = 5 WHERE id = 1")
            self.assert_not_run(transaction.commit())
            for server in (bank, shop):
                self.assertEqual((server.count_prepared(), server.value("SELECT min(balance) FROM account")), (0, 100))
            node.frozen_before = 0
            self.assert_not_run(transaction.commit())
        (request,) = node.requests
        self.assertEqual([each.vote for each in request.branches], [_api.value("Vote", "PREPARED")] * 2)


if __name__ == "__main__":
    unittest.main()
