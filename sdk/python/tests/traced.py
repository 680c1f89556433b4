"""The basic scenario, in a process that a tracer has instrumented. test_tracers.py starts it."""

import asyncio
import contextlib
import faulthandler
import json
import os
import sqlite3
import time
import unittest

import mysql.connector
import psycopg
import psycopg_pool
import verdict
from branches import PAY
from libraries import Library, all_libraries, for_each
from rig.databases import MariaDb, Postgres, Sqlite
from rig.waits import wait_for
from shortcuts import play
from verdict._rpc._calls import with_block

SETUP = json.loads(os.environ["SETUP"])
NODE = SETUP["node"]
spans = []


def record_datadog():
    from ddtrace.trace import TraceFilter, tracer

    class Recorder(TraceFilter):
        def process_trace(self, trace):
            spans.extend(str(span.resource) for span in trace)

    tracer.configure(trace_processors=[Recorder()])


def record_opentelemetry():
    from opentelemetry import trace
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    class Recorder(SpanProcessor):
        def on_end(self, span):
            spans.append(f"{span.name} {span.attributes.get('db.statement')}")

    trace.set_tracer_provider(provider := TracerProvider())
    provider.add_span_processor(Recorder())


def running(kind):
    server = object.__new__(kind)
    server.url = SETUP[kind.kind]
    return server


postgres, mariadb, sqlite = map(running, (Postgres, MariaDb, Sqlite))


class Traced(unittest.TestCase):
    def setUp(self):
        for server in (postgres, mariadb, sqlite):
            server.reset()
        self.client = self.enterContext(verdict.Client(NODE))
        spans.clear()

    def assert_span(self, text):
        wait_for(f"a span has {text}", lambda: any(text in span for span in spans), 5)

    def test_commit_rollback_and_outbox(self):
        def scenario(library):
            client, outbox = verdict.Client(NODE), verdict.Outbox()
            if library.is_async:
                client, outbox = verdict.AsyncClient(NODE), verdict.AsyncOutbox()

            def pay(order):
                yield order.enlist_database(library.server.resource, library.db)
                yield library.execute(PAY)
                yield outbox.add(library.db, "paid", key="1", payload={})

            def fail(order):
                yield from pay(order)
                raise ZeroDivisionError

            spans.clear()
            with self.assertRaises(ZeroDivisionError):
                yield from with_block(client.atomic(), fail)
            yield from with_block(client.atomic(), pay)
            yield client.close()
            self.assertEqual(library.server.state(), (95, 1))
            self.assert_span("Transactions/Commit")
            # Tracers do not see asyncmy, every framework, or connections that are made without `connect`.
            if type(library) is Library and library.name not in ("psycopg2, dicts", "asyncmy"):
                self.assert_span(PAY)

        connector = Library("Connector/Python", mariadb, lambda: mysql.connector.connect(**mariadb.login))
        for_each(self, [*all_libraries(postgres, mariadb), connector], scenario)

    def test_the_outbox_in_sqlite(self):
        with contextlib.closing(sqlite3.connect(sqlite.url)) as db, db:
            verdict.Outbox().add(db, "paid", key="1", payload={})
        self.assert_span("INSERT INTO verdict_outbox")
        self.assertEqual(sqlite.state(), (100, 1))

    def test_a_commit_behind_the_proxy_is_stopped(self):
        with self.assertRaisesRegex(RuntimeError, "can't commit"), self.client.atomic() as order:
            with psycopg.connect(postgres.url) as db:
                order.enlist_database("bank", db)
                db.execute(PAY)
        db.close()
        self.assertEqual(postgres.state(), (100, 0))

    def test_a_pool_takes_its_connection_back(self):
        with psycopg_pool.ConnectionPool(postgres.url, min_size=1) as pool:
            with self.assertRaises(verdict.Aborted), self.client.atomic() as order:
                order.enlist_database("bank", db := pool.getconn())
                pool.putconn(db)
                with pool.connection() as next_user:
                    next_user.execute(PAY)
        self.assertEqual(postgres.state(), (95, 0))

    def test_holds_keep_a_slow_prepare_alive(self):
        start = time.monotonic()
        with mariadb.connect() as shop, postgres.connect() as bank, self.client.atomic() as order:
            order.enlist_database("shop", shop)
            order.enlist_database("bank", bank)
            shop.cursor().execute(PAY)
            bank.execute("INSERT INTO slow VALUES (1)")
        self.assertGreater(time.monotonic() - start, 3.5)
        self.assertEqual(mariadb.state(), (95, 0))
        self.assert_span("Holds/Hold")

    def test_branch_tables(self):
        def confirm(db, _branch):
            db.cursor().execute(PAY)

        servers = (postgres, mariadb, sqlite)
        for server in servers:
            table = verdict.BranchTable(server.url, lambda *_: None, confirm, lambda *_: None)
            self.addCleanup(table.close)
            service = self.enterContext(verdict.Participants(self.client, {server.kind: table}))
            service.listen(SETUP["listen"]) if server is sqlite else service.attach()
        with self.client.atomic(vote_timeout=30) as order:
            for server in servers:
                order.add(server.kind, "")
        wait_for("it has ended", lambda: self.client.get(order.xid).state == "ENDED")
        self.assertEqual([server.state() for server in servers], [(95, 0)] * 3)
        self.assert_span("Participant/Prepare")

    def test_a_branch_table_for_asyncio(self):
        async def pay(db, _branch):
            await db.execute(PAY)

        async def book():
            table = verdict.AsyncBranchTable(SETUP["other"], pay, pay, pay)
            async with (
                verdict.AsyncClient(NODE) as client,
                verdict.AsyncParticipants(client, {"asyncio": table}) as service,
            ):
                service.attach()
                saga = client.saga(time_limit=20)
                saga.step("asyncio", {})
                self.assertTrue(await saga.run())
            await table.close()

        asyncio.run(book())
        self.assert_span(PAY)

    def test_watches(self):
        def follow(client, read):
            order = client.transaction()
            yield order.rollback()
            watch = client.watch(xid=order.xid, after=0)
            while not isinstance((yield read(watch)), verdict.Transition):
                pass
            watch.close()
            yield client.close()

        play(follow(verdict.Client(NODE), next), False)
        play(follow(verdict.AsyncClient(NODE), anext), True)

    def test_errors_of_calls_and_streams(self):
        def fail(client, read):
            with self.assertRaisesRegex(verdict.Unknown, "nothing has begun"):
                yield client.transaction().commit()
            with self.assertRaisesRegex(verdict.Unknown, "no node was reachable"):
                yield read(client.watch())
            yield client.close()

        play(fail(verdict.Client(SETUP["closed"], deadline=0.4), next), False)
        play(fail(verdict.AsyncClient(SETUP["closed"], deadline=0.4), anext), True)


if __name__ == "__main__":
    record_datadog() if "DD_TRACE_AGENT_URL" in os.environ else record_opentelemetry()
    faulthandler.dump_traceback_later(70, exit=True)
    unittest.main(verbosity=2)
