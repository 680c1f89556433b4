"""What the package refuses without being told to.

Usage: python test_defaults.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import functools
import os
import socket
import subprocess
import sys
import tempfile
import unittest
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any
from unittest import mock

import django.db
import grpc
import mysql.connector
import psycopg
import pymysql
import verdict
from branches import PAY, BranchTest
from libraries import Library, SqlAlchemy, all_libraries, for_each
from rig import BINARY
from rig.ports import free_ports
from rig.waits import wait_for
from shortcuts import new_event
from verdict.testing import Node
from verdict.types import new_xid

REMOTE = "192.0.2.1:7401"
# It is no loopback address, but a connection to it stays on this machine.
NOT_LOOPBACK = "0.0.0.0"
# Django can be configured only once.
libraries_of = functools.cache(all_libraries)
DIES_AFTER_A_CHARGE = """import os, sys, time, verdict
step = verdict.ExternalStep(sys.argv[2], lambda _: os._exit(9), print)
verdict.Participants(verdict.Client([sys.argv[1]]), {"payments": step}).attach()
time.sleep(60)"""


def saga_with_a_charge(client: verdict.Client) -> verdict.Saga:
    saga = client.saga("order 7")
    saga.step("payments", 850)
    return saga


def show(node: Node, xid: uuid.UUID) -> bytes:
    return subprocess.run([BINARY, "tx", "show", str(xid), "--node", node.address], capture_output=True).stdout


def nothing(*_: object) -> None:
    pass


def use_autocommit(library: Library) -> Iterator[Any]:
    db = library.db
    if isinstance(library, SqlAlchemy):
        options = {"isolation_level": "AUTOCOMMIT"}
        yield db.execution_options(**options) if library.kind == "Core" else db.connection(execution_options=options)
    elif hasattr(db, "set_autocommit"):
        yield db.set_autocommit(True)
    elif library.name.startswith(("PyMySQL", "asyncmy")):
        yield db.autocommit(True)
    elif hasattr(db, "autocommit"):
        db.autocommit = True


class Databases(BranchTest):
    def test_inbox_and_outbox_need_a_transaction(self) -> None:
        def scenario(library: Library) -> Iterator[Any]:
            inbox = (verdict.AsyncInbox if library.is_async else verdict.Inbox)(library.name)
            outbox = verdict.AsyncOutbox() if library.is_async else verdict.Outbox()
            yield from use_autocommit(library)
            with self.assertRaisesRegex(ValueError, "no open transaction.*begin one"):
                yield inbox.once(library.db, new_event())
            with self.assertRaisesRegex(ValueError, "no open transaction.*begin one"):
                yield inbox.apply(library.db, new_event(), verdict.Order.ANY, nothing)
            with self.assertRaisesRegex(ValueError, "no open transaction.*begin one"):
                yield outbox.add(library.db, "topic", key="k", payload={})
            self.assertEqual(library.server.value("SELECT count(*) FROM verdict_inbox"), 0)
            self.assertEqual(library.server.state(), (100, 0))

        def connect() -> Any:
            return mysql.connector.connect(**self.mariadb.login, ssl_disabled=True, collation="utf8mb4_general_ci")

        libraries = [*libraries_of(self.postgres, self.mariadb), Library("Connector/Python", self.mariadb, connect)]
        self.addCleanup(django.db.connections.close_all)
        for_each(self, libraries, scenario)
        for autocommit in (False, True):
            with contextlib.closing(connect()) as db:
                db.autocommit = autocommit
                if autocommit:
                    db.start_transaction()
                verdict.Outbox().add(db, "topic", key="k", payload={})
                db.commit()
        self.assertEqual(self.mariadb.state(), (100, 2))

    def test_a_caught_error_of_a_handler_leaves_nothing_and_version_0_is_parked(self) -> None:
        def scenario(library: Library) -> Iterator[Any]:
            def fail(*_: object) -> None:
                library.add(-5)
                raise KeyError

            async def fail_later(*_: object) -> None:
                await library.add(-5)
                raise KeyError

            def catch(order: verdict.Order) -> Iterator[Any]:
                with self.assertRaises(KeyError):
                    yield inbox.apply(library.db, event, order, fail_later if library.is_async else fail)

            def deliver(event: verdict.Event, order: verdict.Order, expected: verdict.Applied) -> Iterator[Any]:
                accept = (lambda *_: asyncio.sleep(0)) if library.is_async else nothing
                self.assertIs((yield inbox.apply(library.db, event, order, accept)), expected)

            for order in verdict.Order:
                inbox = (verdict.AsyncInbox if library.is_async else verdict.Inbox)(str(uuid.uuid4()))
                event = new_event(version=1)
                yield from library.locally(catch(order))
                yield from library.locally(deliver(event, order, verdict.Applied.NOW))
            yield from library.locally(
                deliver(new_event("new", version=0), verdict.Order.VERSION, verdict.Applied.PARKED)
            )
            self.assertEqual(library.server.state(), (100, 0))

        for server in (self.postgres, self.mariadb):
            self.addCleanup(server.sql, "DELETE FROM verdict_inbox")
        self.addCleanup(django.db.connections.close_all)
        for_each(self, libraries_of(self.postgres, self.mariadb), scenario)

    def test_errors_of_a_step_and_of_a_connection_string_show_no_secret(self) -> None:
        def fail(*_: object) -> None:
            raise OSError("401 for url: https://pay.example/charges?key=s3cret")

        folder = self.enterContext(tempfile.TemporaryDirectory())
        with Node({"payments": "stream"}, binary=BINARY) as node, node.client() as client:
            table = self.enterContext(contextlib.closing(verdict.BranchTable(f"{folder}/t.db", fail, nothing, nothing)))
            with verdict.Participants(client, {"payments": table}) as participants:
                participants.attach()
                order = client.transaction(vote_timeout=2)
                order.add("payments", "7")
                self.assertRegex(order.commit().reason, "pay.example/charges.…(?!.*s3cret)")
        with self.assertRaises(psycopg.ProgrammingError) as raised:
            verdict.BranchTable("postgres://app:s3cret%@127.0.0.1:1/shop", nothing, nothing, nothing)
        self.assertNotIn("s3cret", str(raised.exception))

    def test_a_step_whose_record_has_ended_with_its_process_may_have_happened(self) -> None:
        folder = self.enterContext(tempfile.TemporaryDirectory())
        with Node({"payments": "stream"}, binary=BINARY) as node, node.client() as client:
            dying = subprocess.Popen([sys.executable, "-c", DIES_AFTER_A_CHARGE, node.address, f"{folder}/first.db"])
            self.addCleanup(dying.kill)
            handle = saga_with_a_charge(client).start()
            self.assertEqual(dying.wait(30), 9)
            wait_for("the stream has ended", lambda: b"no participant is attached" in show(node, handle.xid))
            handle.cancel()
            step = self.enterContext(contextlib.closing(verdict.ExternalStep(f"{folder}/second.db", nothing, nothing)))
            with verdict.Participants(client, {"payments": step}) as participants:
                participants.attach()
                self.assertEqual(handle.wait(timeout=30).state, "ENDED")
                self.assertIn(b"may have happened", show(node, handle.xid))
                self.assertFalse(saga_with_a_charge(client).run().decision, "the card is not charged again")

    def test_false_refuses_a_branch(self) -> None:
        def reserve(db: Any, _: verdict.Branch) -> bool:
            db.execute(PAY)
            return False

        table = self.enterContext(contextlib.closing(verdict.BranchTable(self.postgres.url, reserve, nothing, nothing)))
        self.enterContext(verdict.Participants(self.client, {"seats": table})).attach()
        with self.assert_aborted("returned False") as raised, self.client.atomic() as order:
            order.add("seats", "7")
        self.assertEqual((raised.exception.decision.source_code, self.balances()), ("RETURNED_FALSE", (100, 100)))

    def test_a_resource_ends_no_branch_of_another_one_in_its_table(self) -> None:
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.mariadb.sql("CREATE DATABASE together")
        postgres, mariadb = self.postgres.url.replace("/bank", "/shop"), self.mariadb.url.replace("/shop", "/together")
        for url in (postgres, mariadb, f"{folder}/together.db"):
            ended: list[verdict.Branch] = []
            table = verdict.BranchTable(url, nothing, *[lambda _, branch, ended=ended: ended.append(branch)] * 2)
            self.addCleanup(table.close)
            seat = verdict.Branch(new_xid(), 1, "seats", b"7", verdict.Stamp(b"c" * 16, 1, 1, 0))
            table.prepare(seat)
            for end in (table.commit, table.rollback):
                self.assertRaisesRegex(RuntimeError, "belongs to seats", end, replace(seat, resource="wallet"))
            table.commit(seat)
            self.assertEqual(ended, [seat])

    def test_an_undo_waits_for_a_process_that_has_the_record_of_its_step(self) -> None:
        folder, refunds = self.enterContext(tempfile.TemporaryDirectory()), []

        @contextlib.contextmanager
        def serve(file: str) -> Iterator[None]:
            step = verdict.ExternalStep(f"{folder}/{file}", lambda _: "charged", lambda *call: refunds.append(call[2]))
            with contextlib.closing(step), verdict.Participants(client, {"payments": step}) as participants:
                participants.attach()
                yield

        with Node({"payments": "stream", "approval": "signal"}, binary=BINARY) as node, node.client() as client:
            with serve("first.db"):
                saga = client.saga()
                saga.step("payments", 850)
                saga.step("approval", None)
                handle = saga.start()
                wait_for("the card is charged", lambda: 1 in handle.status().results)
            with serve("second.db"):
                handle.cancel()
                wait_for("the undo fails", lambda: b"no record of it" in show(node, handle.xid))
            with serve("first.db"):
                self.assertEqual((handle.wait(timeout=30).state, refunds), ("ENDED", ["charged"]))

    def test_a_hung_transfer_is_aborted(self) -> None:
        resources = {"bank": self.postgres.url, "shop": self.mariadb.url}
        node = self.enterContext(Node(resources, binary=BINARY, config='[timeouts]\ntransaction = "2s"'))
        bank = self.enterContext(contextlib.closing(psycopg.connect(self.postgres.url)))
        shop = self.enterContext(contextlib.closing(pymysql.connect(**self.mariadb.login, ssl_disabled=True)))
        with node.client() as client, self.assert_aborted("timeouts.transaction"), client.atomic() as transfer:
            for name, db in (("bank", bank), ("shop", shop)):
                transfer.enlist_database(name, db)
                db.cursor().execute(PAY)
            # This waits until the cluster has freed the rows.
            for server in (self.postgres, self.mariadb):
                self.assertEqual(server.value("SELECT balance FROM account WHERE id = 1 FOR UPDATE"), 100)

    def test_a_table_verifies_a_server_beyond_loopback(self) -> None:
        cases = [
            (self.postgres, psycopg.OperationalError, "sslmode", "prefer"),
            (self.mariadb, pymysql.OperationalError, "ssl-mode", "PREFERRED"),
        ]
        for server, error, parameter, mode in cases:
            with self.subTest(server.kind):
                url = server.url.replace("127.0.0.1", NOT_LOOPBACK)
                with self.assertRaisesRegex(error, f"choose another {parameter}"):
                    verdict.BranchTable(url, nothing, nothing, nothing)
                verdict.BranchTable(f"{url}?{parameter}={mode}", nothing, nothing, nothing).close()

    def test_libpqs_other_settings_count(self) -> None:
        login = psycopg.conninfo.conninfo_to_dict(self.postgres.url)
        place = f"port={login['port']} user={login['user']} dbname=bank"
        services = self.enterContext(tempfile.NamedTemporaryFile("w"))
        print(f"[far]\nhost={NOT_LOOPBACK}\n[plain]\nhost={NOT_LOOPBACK}\nsslmode=disable", file=services, flush=True)
        self.enterContext(mock.patch.dict(os.environ, PGHOST=NOT_LOOPBACK, PGSERVICEFILE=services.name))
        for refused in (place, f"{place} service=far", f"{place} host=localhost hostaddr={NOT_LOOPBACK}"):
            with self.subTest(refused), self.assertRaisesRegex(psycopg.OperationalError, "choose another sslmode"):
                verdict.AsyncBranchTable(refused, nothing, nothing, nothing)
        verdict.BranchTable(f"{place} service=plain", nothing, nothing, nothing).close()
        with mock.patch.dict(os.environ, PGSSLMODE="disable"):
            verdict.BranchTable(place, nothing, nothing, nothing).close()


class WithoutTls(unittest.TestCase):
    def test_no_token_for_a_remote_node(self) -> None:
        for kind in (verdict.Client, verdict.AsyncClient):
            with self.assertRaisesRegex(ValueError, f"{REMOTE} without TLS.*insecure=True"):
                kind(["localhost:7401", REMOTE], token="secret")
            with mock.patch.dict(os.environ, VERDICT_TOKEN="secret"), self.assertRaisesRegex(ValueError, "TLS"):
                kind([REMOTE])
            kind([REMOTE], token="secret", insecure=True)
            kind([REMOTE])
            kind(["localhost:7401", "127.8.0.1:7401", "[::1]:7401"], token="secret")

    def start_node(self, leader: str, calls: list[object]) -> int:
        """It answers Get, and names a leader. Returns its port."""

        def get(request: bytes, context: grpc.ServicerContext) -> bytes:
            calls.append(request)
            context.send_initial_metadata([("verdict-leader-address", leader), ("verdict-members", leader)])
            return b"\x0a\x10" + bytes(16)

        methods = {"Get": grpc.unary_unary_rpc_method_handler(get)}
        service = grpc.method_handlers_generic_handler("verdict.v1.Transactions", methods)
        server = grpc.server(ThreadPoolExecutor(1), [service])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        self.addCleanup(server.stop, None)
        return port

    def test_no_token_for_a_learned_node(self) -> None:
        for options in ({}, {"insecure": True}):
            at_leader: list[object] = []
            follower = self.start_node(f"{NOT_LOOPBACK}:{self.start_node('', at_leader)}", [])
            with verdict.Client([f"127.0.0.1:{follower}"], token="secret", **options) as client:
                for _ in range(2):
                    client.get(uuid.uuid4())
            self.assertEqual(bool(at_leader), bool(options))

    def test_no_port_beyond_loopback(self) -> None:
        # The port is taken, so that nothing ever listens there.
        taken = self.enterContext(socket.create_server(("127.0.0.1", free_ports(1)[0])))
        address = f"{NOT_LOOPBACK}:{taken.getsockname()[1]}"
        with verdict.Participants(verdict.Client(), {}) as participants:
            with self.assertRaisesRegex(ValueError, "without TLS.*insecure=True"):
                participants.listen(address)
        with verdict.Participants(verdict.Client(insecure=True), {}) as participants:
            with self.assertRaisesRegex(RuntimeError, "Failed to bind"):
                participants.listen(address)


if __name__ == "__main__":
    unittest.main()
