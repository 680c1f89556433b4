"""Somebody ends a prepared branch before the SDK does.

Usage: python test_ended_by_hand.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import unittest
from unittest import mock

import pymysql
import verdict
from django.db import connections
from libraries import Library, SqlAlchemy, all_libraries, for_each
from rig import BINARY
from rig.databases import MariaDb, Postgres
from rig.tiers import only_in_full
from rig.waits import wait_for
from sqlalchemy import event
from verdict._rpc._api import enum, message
from verdict._rpc._calls import run, with_block
from verdict.testing import Node


def reserve(_, branch):
    if branch.payload == b"ABORTED":
        raise verdict.Refusal("the seat is taken")


def kill(server, session):
    server.sql(f"KILL {session}")
    find = f"SELECT 1 FROM information_schema.processlist WHERE id = {session}"
    wait_for("the session has ended", lambda: not server.sql(find))


@contextlib.contextmanager
def around_commit(client, before=lambda _: None, after=lambda _: None):
    original = client._calls.call

    def call(service, name, request, **options):
        if name == "Commit":
            before(request)
        reply = yield from original(service, name, request, **options)
        if name == "Commit":
            after(request)
        return reply

    with mock.patch.object(client._calls, "call", call):
        yield


@only_in_full
class EndedByHand(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.addClassCleanup((stack := contextlib.ExitStack()).close)
        servers = []
        for start in (Postgres, lambda: MariaDb(product="mariadb"), lambda: MariaDb(product="mysql")):
            servers.append(server := start())
            stack.callback(server.stop)
            server.command("outbox", "init")
        cls.postgres, cls.mariadb, mysql = servers
        mysql.resource = "stock"
        resources = {server.resource: server.url for server in servers} | {"seats": "stream"}
        cls.node = stack.enter_context(Node(resources, binary=BINARY, config='[timeouts]\nsettle_grace = "100ms"'))
        cls.client = stack.enter_context(cls.node.client())
        seats = verdict.BranchTable(cls.postgres.url, reserve, lambda *_: None, lambda *_: None)
        stack.callback(seats.close)
        stack.enter_context(verdict.Participants(cls.client, {"seats": seats})).attach()
        cls.libraries = all_libraries(cls.postgres, cls.mariadb)
        cls.libraries.append(Library("MySQL", mysql, lambda: pymysql.connect(**mysql.login)))
        stack.callback(connections.close_all)

    def for_each(self, scenario, *names):
        def with_client(library):
            client = self.node.async_client() if library.is_async else self.node.client()
            return with_block(client, lambda _: scenario(library, client))

        for_each(self, [each for each in self.libraries if not names or each.name in names], with_client)

    def by_hand(self, server, verb):
        def end(request):
            if server is self.postgres:
                server.sql(f"{verb} PREPARED '{server.value('SELECT gid FROM pg_prepared_xacts')}'")
                return
            if server is self.mariadb:
                kill(server, int(request.branches[-1].payload.partition(b"@")[0]))
            ((format_id, length, _, data),) = server.sql("XA RECOVER" + " CONVERT XID" * (server is not self.mariadb))
            data = data if server is self.mariadb else bytes.fromhex(data[2:])
            server.sql(f"XA {verb} X'{data[:length].hex()}',X'{data[length:].hex()}',{format_id}")

        return end

    def pay(self, library, order, outcome):
        self.order = order
        yield order.enlist_database(library.server.resource, library.db)
        order.add("seats", outcome)
        yield library.add(-5)

    def recorded(self):
        status = run(self.client._calls.call("Transactions", "Get", message("GetRequest")(xid=self.order.xid.bytes)))
        return next(each.settlement for each in status.branches if each.number == 1)

    def check_against(self, verb, outcome, balance):
        def scenario(library, client):
            server, hook = library.server, mock.Mock()
            if isinstance(library, SqlAlchemy) and library.kind == "ORM":
                for name in ("after_commit", "after_rollback"):
                    event.listen(getattr(library.db, "sync_session", library.db), name, hook)
            raised = None
            with around_commit(client, self.by_hand(server, verb)):
                try:
                    yield from with_block(client.atomic(), lambda order: self.pay(library, order, outcome))
                except verdict.HeuristicOutcome as error:
                    raised = error
            self.assertEqual(enum("Settlement")[wait_for("it is settled", self.recorded)], f"HEURISTIC_{verb}")
            self.assertEqual(server.state()[0], balance)
            self.assertNotIsInstance(raised, verdict.Unknown, "programs repeat the call after that")
            text = rf"{self.order.xid}.*{outcome}.*branch 1 \({server.resource}\).*HEURISTIC_{verb}.*check the data"
            self.assertRegex(str(raised), text)
            for repeat in (self.order.commit, self.order.rollback):
                with self.assertRaisesRegex(verdict.HeuristicOutcome, text):
                    yield repeat()
            self.assertIsNone(self.order.decision)
            hook.assert_not_called()
            if server is self.postgres:
                yield library.execute("SELECT 1")

        self.for_each(scenario)

    def test_a_commit_by_hand_is_not_reported_as_an_abort(self):
        self.check_against("COMMIT", "ABORTED", 95)

    def test_a_rollback_by_hand_is_not_reported_as_a_commit(self):
        self.check_against("ROLLBACK", "COMMITTED", 100)

    def test_an_end_as_decided_changes_nothing(self):
        for verb, outcome in [("COMMIT", "COMMITTED"), ("ROLLBACK", "ABORTED")]:

            def scenario(library, client, verb=verb, outcome=outcome):
                yield from self.pay(library, client.transaction(), outcome)
                with around_commit(client, self.by_hand(library.server, verb)):
                    self.assertEqual((yield self.order.commit()).outcome, outcome)
                self.assertFalse(self.client.get(self.order.xid).heuristic)

            self.for_each(scenario, "psycopg", "asyncpg", "PyMySQL", "asyncmy", "MySQL")

    def test_a_branch_that_the_cluster_never_knew(self):
        for verb, expected in [("COMMIT", verdict.HeuristicOutcome), ("ROLLBACK", verdict.Refused)]:

            def scenario(library, client, verb=verb, expected=expected):
                yield from self.pay(library, client.transaction(), "ABORTED")
                self.order.add("unknown", "")
                with around_commit(client, self.by_hand(library.server, verb)), self.assertRaises(expected):
                    yield self.order.commit()

            self.for_each(scenario, *[each.name for each in self.libraries if each.server is not self.mariadb])

    def test_a_repeated_commit_reports_what_the_cluster_has_found(self):
        def scenario(library, client):
            yield from self.pay(library, client.transaction(), "COMMITTED")
            end, lose_reply = self.by_hand(library.server, "ROLLBACK"), mock.Mock(side_effect=verdict.Unknown)
            with around_commit(client, end, lose_reply), self.assertRaises(verdict.Unknown):
                yield self.order.commit()
            with self.assertRaisesRegex(verdict.HeuristicOutcome, "HEURISTIC_ROLLBACK"):
                yield self.order.commit()

        self.for_each(scenario, "psycopg", "PyMySQL")

    def test_a_killed_session_hides_nothing(self):
        with self.node.client() as client, contextlib.closing(self.postgres.connect()) as bank:
            order = client.transaction()
            order.enlist_database("bank", bank)
            bank.execute("UPDATE account SET balance = 7 WHERE id = 2")

            def interfere(request):
                self.postgres.sql(f"SELECT pg_terminate_backend({bank.info.backend_pid}, 5000)")
                self.by_hand(self.postgres, "ROLLBACK")(request)

            with around_commit(client, interfere):
                self.assertRaisesRegex(verdict.HeuristicOutcome, "HEURISTIC_ROLLBACK", order.commit)
            self.assertTrue(client.get(order.xid).heuristic)

    def test_without_the_cluster_only_a_missing_branch_is_an_error(self):
        with self.node.client() as client, self.postgres.connect() as bank, self.mariadb.connect() as shop:
            order = client.transaction()
            for resource, db in [("bank", bank), ("shop", shop)]:
                order.enlist_database(resource, db)
                db.cursor().execute("UPDATE account SET balance = 7 WHERE id = 2")
            unreachable = mock.patch.object(client._calls.channels, "send", side_effect=OSError)

            def interfere(request):
                self.by_hand(self.postgres, "COMMIT")(request)
                kill(self.mariadb, shop.thread_id())

            with around_commit(client, interfere, lambda _: unreachable.start()):
                self.assertRaisesRegex(verdict.Unknown, r"\(bank\) is no longer prepared[^(]*$", order.commit)
            unreachable.stop()
            self.assertTrue(order.commit())


if __name__ == "__main__":
    unittest.main()
