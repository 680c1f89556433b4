"""One transaction across services, with each framework, client and database library.

tests/services has the scenarios that all languages share.

Usage: python test_services.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import contextvars
import socket
import threading
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated
from unittest import mock
from urllib.parse import urlsplit

import asyncpg
import django.db
import flask
import grpc
import httpx
import psycopg
import psycopg_pool
import pymysql
import requests
import sqlalchemy
import uvicorn
import verdict
from django import conf
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from fastapi import BackgroundTasks, Depends, FastAPI, Response
from fastapi.responses import RedirectResponse
from libraries import engine_for
from rig.cluster import Cluster
from rig.databases import MariaDb, Postgres
from rig.ports import free_ports
from rig.tiers import new_random
from rig.waits import wait_for
from sqlalchemy import orm, text
from sqlalchemy.ext.asyncio import AsyncSession
from verdict._rpc import _api
from verdict._transaction._votes import Prepared, RolledBack, parse_votes
from verdict.context import (
    AsgiMiddleware,
    AsyncGrpcServerInterceptor,
    GrpcInterceptor,
    GrpcServerInterceptor,
    TransactionContext,
    WsgiMiddleware,
    intercept,
)
from verdict.types import new_xid
from werkzeug.serving import make_server

CONFLICT = "DO $$ BEGIN RAISE serialization_failure; END $$"
postgres = mariadb = cluster = client = http = None
urlpatterns = [path("", lambda _: Case.handler() or HttpResponse())]


class Base(orm.DeclarativeBase):
    pass


class Line(Base):
    __tablename__ = "line"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)


class LateError(Exception):
    pass


def add(number):
    return f"INSERT INTO line VALUES ({number})"


def setUpModule():
    global postgres, mariadb, cluster, client, http
    unittest.addModuleCleanup((stack := contextlib.ExitStack()).close)
    stack.callback((postgres := Postgres()).stop)
    stack.callback((mariadb := MariaDb()).stop)
    cluster = stack.enter_context(Cluster({"bank": postgres.url, "shop": mariadb.url}, demo=True))
    client = stack.enter_context(verdict.Client(cluster.addresses))
    http = stack.enter_context(intercept(httpx.Client(trust_env=False, timeout=60)))
    aliases = {}
    for alias, server, engine in (("default", postgres, "postgresql"), ("shop", mariadb, "mysql")):
        server.sql("CREATE TABLE line (id int PRIMARY KEY)")
        url = urlsplit(server.url)
        login = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
        aliases[alias] = {"ENGINE": f"django.db.backends.{engine}", **login}
    pymysql.install_as_MySQLdb()
    conf.settings.configure(DATABASES=aliases, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test")
    django.setup()
    stack.callback(django.db.connections.close_all)
    client.name_database("bank", "default")
    client.name_database("shop", "shop")


def listen():
    listener = socket.create_server(("127.0.0.1", 0))
    return listener, f"http://127.0.0.1:{listener.getsockname()[1]}/"


class Case(unittest.TestCase):
    handler = None

    def lines(self, server=None):
        """Removes them too."""
        server = server or postgres
        found = [number for (number,) in server.sql("SELECT id FROM line ORDER BY id")]
        wait_for("no branch is prepared", lambda: server.count_prepared() == 0)
        server.sql("DELETE FROM line")
        return found

    def serve_asgi(self, app):
        listener, url = listen()
        server = uvicorn.Server(uvicorn.Config(app, log_level="critical", lifespan="off"))
        (thread := threading.Thread(target=server.run, args=([listener],))).start()
        self.addCleanup(thread.join)
        self.addCleanup(setattr, server, "should_exit", True)
        return url

    def serve_wsgi(self, app):
        server = make_server("127.0.0.1", 0, WsgiMiddleware(app, client), threaded=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        self.addCleanup(server.shutdown)
        return f"http://127.0.0.1:{server.port}/"

    def serve_flask(self, handler):
        app = flask.Flask("stock")
        app.add_url_rule("/", "run", lambda: handler() or "", methods=["POST"])
        return self.serve_wsgi(app)

    def serve_fastapi(self, handler):
        app = FastAPI()
        app.add_middleware(AsgiMiddleware, client=client)
        app.post("/")(handler)
        return self.serve_asgi(app)

    def engine(self, server=None, driver="psycopg"):
        self.addCleanup((engine := engine_for(server or postgres, driver)).dispose)
        client.name_database((server or postgres).resource, engine)
        return engine

    def assert_follows_outcome(self, work, lines, server=None):
        with self.assertRaises(LateError), client.atomic():
            work()
            raise LateError
        self.assertEqual(self.lines(server), [])
        with client.atomic():
            work()
        self.assertEqual(self.lines(server), lines)

    def assert_joins(self, url, lines, server=None):
        self.assert_follows_outcome(lambda: http.post(url).raise_for_status(), lines, server)

    def assert_refused(self, work, reason, *, retryable=False):
        """The transaction is aborted although the application ignores the error."""
        with self.assertRaisesRegex(verdict.Aborted, reason) as aborted, client.atomic():
            with contextlib.suppress(Exception):
                work()
        self.assertEqual((aborted.exception.decision.retryable, self.lines()), (retryable, []))


class Header(unittest.TestCase):
    def test_only_the_unchanged_votes_of_this_call_count(self):
        rng = new_random()
        for _ in range(2000):
            call = TransactionContext(new_xid(), rng.randint(1, 255))
            branch = _api.message("Branch")
            branches = [
                branch(number=rng.getrandbits(31), resource="bank", payload=rng.randbytes(9), vote="PREPARED")
                for _ in range(rng.randrange(3))
            ]
            votes = Prepared(branches, [uuid.UUID(int=rng.getrandbits(128)) for _ in range(rng.randrange(3))])
            header = votes.format(call)
            self.assertEqual(parse_votes(header, call), votes)
            for other in (call.call(1), TransactionContext(new_xid(), call.branch)):
                self.assertIsInstance(parse_votes(header, other), RolledBack)
            at = rng.randrange(len(header))
            changed = header[:at] + rng.choice(["", " ", "=", "A", "é", "\0", ", "]) + header[at + rng.randrange(2) :]
            if isinstance(parsed := parse_votes(changed, call), Prepared):
                self.assertEqual(parsed.format(call), changed)

    def test_a_refusal_is_printable_and_keeps_its_kind(self):
        call = TransactionContext(new_xid(), 1)
        for kind in ({}, {"is_conflict": True}, {"is_mixed": True}):
            for why in ("", "conflict: no", "é\r\n" * 2000):
                self.assertRegex(header := RolledBack(why, **kind).format(call), r"\A[ -~]{1,1100}\Z")
                parsed = parse_votes(header, call)
                self.assertEqual(parsed, RolledBack(parsed.text, **kind))


class SqlAlchemy(Case):
    def test_sessions_and_connections_keep_what_they_commit(self):
        for server, driver in ((postgres, "psycopg"), (postgres, "psycopg2"), (mariadb, "pymysql")):
            engine = self.engine(server, driver)

            def work(engine=engine):
                with orm.Session(engine) as db:
                    db.get(Line, 1)
                    with engine.begin() as other:
                        other.execute(text(add(1)))
                    db.add(Line(id=2))
                    db.commit()
                    with contextlib.suppress(sqlalchemy.exc.IntegrityError), db.begin_nested():
                        db.add(Line(id=2))
                    db.add(Line(id=3))
                    db.commit()
                    db.execute(text(add(4)))
                with engine.connect() as never_committed:
                    never_committed.execute(text(add(5)))

            with self.subTest(driver):
                self.assert_follows_outcome(work, [1, 2, 3], server)
                self.assert_joins(self.serve_flask(work), [1, 2, 3], server)
                self.assertEqual(engine.pool.checkedout(), 0)

    def test_a_dependency_and_a_background_task_of_fastapi_join(self):
        engine = self.engine()

        def session():
            with orm.Session(engine) as db:
                yield db
                db.commit()

        def later():
            with engine.begin() as db:
                db.execute(text(add(2)))

        def handler(db: Annotated[orm.Session, Depends(session)], tasks: BackgroundTasks):
            db.add(Line(id=1))
            tasks.add_task(later)

        self.assert_joins(self.serve_fastapi(handler), [1, 2])

    def test_unflushed_changes_abort(self):
        engine = self.engine()
        postgres.sql(add(7))
        changes = (
            lambda db, _: db.add(Line(id=1)),
            lambda db, line: db.delete(line),
            lambda _, line: setattr(line, "id", 8),
        )
        for change in changes:
            with orm.Session(engine) as db:
                line = db.get(Line, 7)
                with self.assertRaisesRegex(verdict.Aborted, "bank: a session has unflushed changes"), client.atomic():
                    change(db, line)
        with orm.Session(engine) as db:
            line = db.get(Line, 7)
            with client.atomic():
                line.id = 7
        self.assertEqual(self.lines(), [7])

    def test_the_objects_of_a_failed_request_do_not_commit_later(self):
        with orm.Session(self.engine()) as db:
            url = self.serve_flask(lambda: db.add(Line(id=1)))
            self.assert_refused(lambda: http.post(url), "unflushed changes")
            db.commit()
        self.assertEqual(self.lines(), [])

    def test_the_threads_of_a_pool_join(self):
        engine, threads = self.engine(), self.enterContext(ThreadPoolExecutor(1))

        def save():
            with engine.begin() as db:
                db.execute(text(add(1)))

        async def handler():
            await asyncio.get_running_loop().run_in_executor(None, save)

        self.assert_follows_outcome(lambda: threads.submit(save).result(), [1])
        self.assert_joins(self.serve_fastapi(handler), [1])
        threads.submit(save).result()
        self.assertEqual(self.lines(), [1])

    def test_an_exception_handler_cannot_report_success(self):
        engine, app = self.engine(), FastAPI()
        app.add_middleware(AsgiMiddleware, client=client)
        app.add_exception_handler(LateError, lambda _, error: Response(status_code=error.args[0]))

        @app.post("/{status}")
        def handler(status: int):
            with engine.begin() as db:
                db.execute(text(add(1)))
            raise LateError(status)

        url = self.serve_asgi(app)
        self.assert_refused(lambda: http.post(url + "200"), "failed: 200")
        self.assert_follows_outcome(lambda: http.post(url + "404"), [1])

    def test_an_engine_with_autocommit_keeps_each_statement(self):
        url = postgres.url.replace(urlsplit(postgres.url).scheme, "postgresql+psycopg", 1)
        self.addCleanup((engine := sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT")).dispose)
        client.name_database("bank", engine)

        def work():
            with engine.connect() as db:
                db.execute(text(add(1)))
                self.assertRaises(sqlalchemy.exc.IntegrityError, db.execute, text(add(1)))

        self.assert_follows_outcome(work, [1])

    def test_explicit_enlisting_joins(self):
        self.addCleanup((plain := engine_for(postgres, "psycopg")).dispose)
        for engine in (plain, self.engine()):

            def work(engine=engine):
                with orm.Session(engine) as db, client.atomic() as order:
                    order.enlist_database("bank", db)
                    db.add(Line(id=1))

            self.assert_follows_outcome(work, [1])
            self.assert_joins(self.serve_flask(work), [1])
            work()
            self.assertEqual(self.lines(), [1])

    def test_an_event_follows_its_session_and_the_transaction(self):
        engine, outbox = self.engine(), verdict.Outbox()
        postgres.command("outbox", "init")

        def work():
            with orm.Session(engine) as db:
                outbox.add(db, "stock", key="dropped", payload={})
                db.rollback()
                outbox.add(db, "stock", key="kept", payload={})
                db.commit()

        self.assert_joins(self.serve_flask(work), [])
        self.assertEqual(postgres.value("SELECT count(*) FROM verdict_outbox"), 1)

    def test_a_session_goes_on_after_its_block(self):
        with orm.Session(self.engine()) as db:
            with client.atomic():
                db.add(line := Line(id=1))
                db.commit()
                self.assertEqual(line.id, 1)
            db.add(Line(id=2))
            db.commit()
        self.assertEqual(self.lines(), [1, 2])

    def test_what_cannot_join_is_refused(self):
        engine = self.engine()

        def entangled():
            with engine.connect() as first, engine.begin() as second:
                first.execute(text(add(1)))
                second.execute(text(add(2)))

        def with_hook():
            with orm.Session(engine) as db:
                sqlalchemy.event.listen(db, "after_commit", self.fail)
                db.add(Line(id=1))
                db.commit()

        def commit_as_text():
            with engine.begin() as db:
                db.execute(text(add(1)))
                db.execute(text("COMMIT"))

        self.assert_refused(entangled, "undo the work of another session")
        self.assert_refused(with_hook, "outbox")
        self.assert_refused(commit_as_text, "ended the transaction itself")
        self.assert_refused(engine.execution_options(isolation_level="SERIALIZABLE").connect, "create_engine")
        with engine.connect() as early:
            self.assert_refused(lambda: early.execute(text(add(1))), "taken outside")
        with orm.Session(engine) as db:
            late = []
            self.assert_refused(
                lambda: (late.append(contextvars.copy_context()), db.execute(text(add(1)))), "uncommitted work"
            )
            self.assertRaisesRegex(RuntimeError, "has ended", late[0].run, db.commit)
            db.commit()
            self.assertEqual(self.lines(), [])

    def test_work_after_the_reply_is_refused(self):
        engine, contexts = self.engine(), []
        self.assert_joins(self.serve_flask(lambda: contexts.append(contextvars.copy_context())), [])
        for work in (engine.connect, client.atomic().__enter__, lambda: http.post("http://127.0.0.1:1")):
            self.assertRaisesRegex(RuntimeError, "has ended", contexts[-1].run, work)

    def test_a_notification_is_refused(self):
        engine = self.engine()

        def notify():
            with engine.begin() as db:
                db.execute(text("NOTIFY stock"))

        self.assert_refused(lambda: http.post(self.serve_flask(notify)), "NOTIFY")


class Servers(Case):
    def service(self, resource, url, connect_args):
        self.addCleanup((engine := sqlalchemy.create_engine(url, connect_args=connect_args)).dispose)
        client.name_database(resource, engine)

        def handler():
            with engine.begin() as db:
                db.execute(text(add(1)))

        return self.serve_flask(handler)

    def test_mariadb_releases_a_branch_without_compound_statements(self):
        url = "mysql+mysqlconnector:" + mariadb.url.partition(":")[2]
        self.assert_joins(self.service("shop", url, {"ssl_disabled": True}), [1], mariadb)

    def test_the_isolation_level_of_a_released_branch_ends_with_it(self):
        db, rival = (self.enterContext(mariadb.connect()) for _ in range(2))

        def handler():
            with client.atomic() as work:
                work.enlist_database("shop", db, isolation="READ UNCOMMITTED")
                db.cursor().execute(add(1))

        with client.atomic():
            http.post(self.serve_flask(handler)).raise_for_status()
        rival.begin()
        rival.cursor().execute(add(2))
        self.assertEqual(db.cursor().execute("SELECT id FROM line"), 1)
        rival.rollback()
        self.assertEqual(self.lines(mariadb), [1])

    def test_mysql_closes_a_connection_that_keeps_its_branch(self):
        self.addCleanup((mysql := MariaDb(product="mysql")).stop)
        mysql.sql("CREATE TABLE line (id int PRIMARY KEY)")
        own = self.enterContext(verdict.Client(self.enterContext(Cluster({"shop": mysql.url})).addresses))
        self.enterContext(mock.patch(f"{__name__}.client", own))
        options = {"ssl_disabled": True, "init_command": "SET xa_detach_on_prepare = OFF"}
        self.assert_joins(self.service("shop", "mysql+pymysql:" + mysql.url.partition(":")[2], options), [1], mysql)

    def test_a_role_whose_branches_the_cluster_may_not_end_is_refused(self):
        postgres.sql("CREATE ROLE agent LOGIN")
        as_agent = postgres.url.replace(f"//{urlsplit(postgres.url).username}", "//agent")
        own = self.enterContext(verdict.Client(self.enterContext(Cluster({"bank": as_agent})).addresses))
        self.enterContext(mock.patch(f"{__name__}.client", own))
        url = self.service("bank", "postgresql+psycopg:" + postgres.url.partition(":")[2], {})
        self.assert_refused(lambda: http.post(url), "agent")


class Blocks(Case):
    def test_only_an_independent_transaction_commits_by_itself(self):
        engine = self.engine()

        def write(number):
            with engine.begin() as db:
                db.execute(text(add(number)))

        def handler():
            client.retrying(lambda _: write(1))
            client.retrying(lambda _: write(2), independent=True)

        with self.assertRaises(LateError), client.atomic():
            http.post(self.serve_flask(handler)).raise_for_status()
            raise LateError
        self.assertEqual(self.lines(), [2])
        self.assert_refused(lambda: client.retrying(self.fail, key="order 1"), "cannot have a key")
        self.assert_refused(lambda: client.retrying(lambda order: order.commit()), "cannot commit it")
        self.assert_refused(lambda: http.post(self.serve_flask(client.transaction)), "independent=True")

    def test_payloads_join(self):
        def handler():
            client.enlist("wallet", "carol, 1.00")
            with client.atomic() as order:
                order.add("seats", "bus 1, seat 1")

        with client.atomic() as order:
            http.post(self.serve_flask(handler)).raise_for_status()
        self.assertRaises(verdict.Aborted, client.retrying, lambda again: again.add("seats", "bus 1, seat 1"))
        twice = self.serve_flask(
            lambda: client.enlist("wallet", "carol, 1.00") or client.enlist("wallet", "carol, 1.00")
        )
        self.assert_refused(lambda: http.post(twice), "`enlist` once")
        self.assertTrue(order.decision)

    def test_a_caller_that_reads_no_votes_cannot_commit_without_the_work(self):
        url = self.serve_flask(self.engine().connect)
        with self.assertRaisesRegex(verdict.Aborted, "lacks verdict-caller"), client.atomic() as order:
            http.post(url, headers=order.call().headers())

    def test_a_redirect_with_work_is_refused(self):
        engine = self.engine()

        def handler():
            with engine.begin() as db:
                db.execute(text(add(1)))
            return RedirectResponse("/")

        self.assert_refused(lambda: http.post(self.serve_fastapi(handler), follow_redirects=True), "redirect")


class Callers(Case):
    def test_requests_and_httpx(self):
        pool = self.enterContext(psycopg_pool.ConnectionPool(postgres.url, min_size=1, open=False))
        client.name_database("bank", pool)

        def handler():
            with pool.connection() as db:
                db.execute(flask.request.get_data())

        url, closed = self.serve_flask(handler), f"127.0.0.1:{free_ports(1)[0]}"
        session = self.enterContext(intercept(requests.Session()))
        session.trust_env = False
        for post in (session.post, lambda url, data: http.post(url, content=data)):

            def succeed(post=post):
                self.assertNotIn("verdict-xid", post(url, add(1)).request.headers)

            def with_fallback(post=post):
                with contextlib.suppress(requests.ConnectionError, httpx.ConnectError):
                    post(f"http://alice:secret@{closed}/", add(1))
                post(url, add(1))

            self.assert_follows_outcome(succeed, [1])
            self.assert_refused(with_fallback, f"POST http://{closed}/ could not connect")
            self.assert_refused(lambda post=post: post(url, CONFLICT), "failed", retryable=True)
            with client.atomic(), ThreadPoolExecutor(1) as threads:
                threads.submit(post, url, add(1)).result()
            self.assertEqual(self.lines(), [1])
            self.assertRaises(verdict.NoTransaction, post, url, add(1))

    def test_a_call_that_still_runs_aborts(self):
        has_arrived, may_reply = threading.Event(), threading.Event()
        url = self.serve_flask(lambda: has_arrived.set() or may_reply.wait(30) and "")
        with ThreadPoolExecutor(1) as threads:

            def work():
                threads.submit(contextvars.copy_context().run, http.post, url)
                has_arrived.wait(30)

            self.assert_refused(work, "still running")
            may_reply.set()

    def test_replies_of_other_services(self):
        def reply_with(votes):
            def reply(request):
                return httpx.Response(200, headers=votes(TransactionContext.read(request.headers)))

            return intercept(httpx.Client(transport=httpx.MockTransport(reply))).post("http://stock")

        def enlist_without_votes(call):
            client.enlist("wallet", "carol, 1.00", context=call)

        receipt = new_xid()
        with client.atomic():
            reply_with(enlist_without_votes)
            reply_with(lambda call: {"verdict-votes": Prepared([], [receipt]).format(call)})
        self.assertTrue(client.get(receipt).decision)
        with self.assertRaisesRegex(verdict.HeuristicOutcome, "MyISAM"), client.atomic():
            reply_with(lambda _: {"verdict-votes": "mixed MyISAM"})

    def test_add_headers_names_its_replacement(self):
        with self.assertRaisesRegex(ImportError, "intercept"):
            from verdict.context import add_headers  # noqa: F401

    def test_grpc_streams_are_refused(self):
        server = grpc.server(ThreadPoolExecutor(1), interceptors=[GrpcServerInterceptor(client)])
        methods = {"List": grpc.unary_stream_rpc_method_handler(lambda *_: iter([b"item"]))}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Stock", methods)])
        channel = self.enterContext(grpc.insecure_channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"))
        server.start()
        self.addCleanup(server.stop, None)
        stream = grpc.intercept_channel(channel, GrpcInterceptor()).unary_stream("/Stock/List")
        self.assertEqual(list(stream(b"")), [b"item"])
        self.assert_refused(lambda: stream(b""), "use a unary call")
        with self.assertRaisesRegex(grpc.RpcError, "use a unary call"):
            list(stream(b"", metadata=TransactionContext(new_xid(), 1).metadata()))


class PsycopgPool(Case):
    def test_it_keeps_what_psycopg_commits(self):
        pool = self.enterContext(psycopg_pool.ConnectionPool(postgres.url, min_size=1, open=False))
        client.name_database("bank", pool)

        def work():
            with pool.connection() as db:
                with db.transaction():
                    db.execute(add(1))
                db.execute(add(2))
                db.rollback()
                db.execute(add(3))
            with contextlib.suppress(psycopg.errors.UniqueViolation), pool.connection() as db:
                db.execute(add(4))
                db.execute(add(4))
            (db := pool.getconn()).execute(add(5))
            pool.putconn(db)

        def twice():
            with pool.connection(), pool.connection():
                pass

        self.assert_follows_outcome(work, [1, 3])
        self.assert_joins(self.serve_flask(work), [1, 3])
        self.assert_refused(twice, "return it to the pool")
        with pool.connection() as early:
            self.assert_refused(lambda: early.execute(add(1)), "taken outside")
            self.assert_refused(work, "no connection of the pool", retryable=True)
            with client.atomic() as order:
                order.enlist_database("bank", early)
                early.execute(add(1))
        self.assertEqual(self.lines(), [1])
        with contextlib.ExitStack() as stack:
            self.assert_refused(lambda: stack.enter_context(pool.connection()).execute(add(1)), "still in use")
        self.assert_follows_outcome(work, [1, 3])


class Django(Case):
    def execute(self, sql, alias="default"):
        with django.db.connections[alias].cursor() as cursor:
            cursor.execute(sql)

    def test_views_join_with_wsgi_and_asgi(self):
        urls = self.serve_wsgi(get_wsgi_application()), self.serve_asgi(AsgiMiddleware(get_asgi_application(), client))
        for alias, server in (("default", postgres), ("shop", mariadb)):

            def work(alias=alias):
                with django.db.transaction.atomic(alias):
                    self.execute(add(1), alias)
                    with contextlib.suppress(django.db.IntegrityError), django.db.transaction.atomic(alias):
                        self.execute(add(1), alias)
                self.execute(add(2), alias)
                with contextlib.suppress(LateError), django.db.transaction.atomic(alias):
                    self.execute(add(3), alias)
                    raise LateError

            Case.handler = work
            self.assert_follows_outcome(work, [1, 2], server)
            for url in urls:
                self.assert_joins(url, [1, 2], server)
        Case.handler = lambda: self.execute(CONFLICT)
        self.assert_refused(lambda: http.post(urls[0]), "status 500", retryable=True)

    def test_hooks_follow_the_outcome_or_are_refused(self):
        seen = []

        def work():
            self.execute(add(1))
            django.db.transaction.on_commit(lambda: seen.append(postgres.value("SELECT count(*) FROM line")))

        self.assert_follows_outcome(work, [1])
        Case.handler = work
        self.assert_refused(lambda: http.post(self.serve_wsgi(get_wsgi_application())), "outbox")
        self.assertEqual(seen, [1])

    def test_explicit_enlisting_joins(self):
        def work():
            with client.atomic() as order:
                order.enlist_database("bank", django.db.connection)
                self.execute(add(1))

        Case.handler = work
        self.assert_joins(self.serve_wsgi(get_wsgi_application()), [1])
        with django.db.transaction.atomic():
            self.assert_refused(lambda: self.execute(add(1)), "taken outside")


class Asyncio(Case, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        self.client = await self.enterAsyncContext(verdict.AsyncClient(cluster.addresses))
        self.http = await self.enterAsyncContext(intercept(httpx.AsyncClient(trust_env=False)))

    async def serve(self, work):
        """Returns a call over HTTP, and one over gRPC."""
        app = FastAPI()
        app.add_middleware(AsgiMiddleware, client=self.client)

        @app.post("/")
        async def handler():
            await work()

        async def method(_, context):
            await work()
            await context.abort(grpc.StatusCode.NOT_FOUND, "it counts")

        listener, url = listen()
        web = uvicorn.Server(uvicorn.Config(app, log_level="critical", lifespan="off"))
        serving = asyncio.ensure_future(web.serve([listener]))
        self.addAsyncCleanup(asyncio.wait_for, serving, 30)
        self.addCleanup(setattr, web, "should_exit", True)
        server = grpc.aio.server(interceptors=[AsyncGrpcServerInterceptor(self.client)])
        methods = {"Take": grpc.unary_unary_rpc_method_handler(method)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Stock", methods)])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        self.addAsyncCleanup(server.stop, None)
        channel = await self.enterAsyncContext(grpc.aio.insecure_channel(address, interceptors=[GrpcInterceptor()]))

        async def with_grpc():
            with self.assertRaisesRegex(grpc.RpcError, "it counts"):
                await channel.unary_unary("/Stock/Take")(b"")

        return lambda: self.http.post(url), with_grpc

    async def check(self, work, lines, execute, server=None):
        conflict = "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213" if server is mariadb else CONFLICT
        for run in (work, *await self.serve(work)):
            with self.assertRaises(LateError):
                async with self.client.atomic():
                    await run()
                    raise LateError
            self.assertEqual(await asyncio.to_thread(self.lines, server), [])
            async with self.client.atomic():
                await run()
            self.assertEqual(self.lines(server), lines)
        for run in await self.serve(lambda: execute(conflict)):
            with self.assertRaises(verdict.Aborted) as aborted:
                async with self.client.atomic():
                    await run()
            self.assertTrue(aborted.exception.decision.retryable)
        await execute(add(9))
        self.assertEqual(self.lines(server), [9])

    async def test_sqlalchemy(self):
        for server, driver in ((postgres, "asyncpg"), (postgres, "psycopg_async"), (mariadb, "asyncmy")):
            self.addAsyncCleanup((engine := engine_for(server, driver)).dispose)
            self.client.name_database(server.resource, engine)

            async def execute(sql, engine=engine):
                async with engine.begin() as db:
                    await db.execute(text(sql))

            async def work(engine=engine, execute=execute, resource=server.resource):
                await asyncio.gather(execute(add(1)), execute(add(2)))
                async with AsyncSession(engine) as db:
                    db.add_all([Line(id=3), Line(id=4)])
                    await db.commit()
                    await db.execute(text(add(5)))
                async with AsyncSession(engine) as db, self.client.atomic() as order:
                    await order.enlist_database(resource, db)
                    db.add(Line(id=6))

            await self.check(work, [1, 2, 3, 4, 6], execute, server)
            self.assertEqual(engine.pool.checkedout(), 0)

    async def test_asyncpg(self):
        pool = await self.enterAsyncContext(asyncpg.create_pool(postgres.url, min_size=1, max_size=1))
        self.client.name_database("bank", pool)

        async def work():
            await asyncio.gather(pool.execute(add(1)), pool.execute(add(2)))
            async with pool.acquire() as db:
                with contextlib.suppress(asyncpg.UniqueViolationError):
                    async with db.transaction():
                        await db.execute(add(3))
                        await db.execute(add(3))
                await db.transaction().start()
                await db.execute(add(4))

        await self.check(work, [1, 2], pool.execute)
        async with pool.acquire() as early:
            with self.assertRaisesRegex(RuntimeError, "taken outside"):
                async with self.client.atomic():
                    await early.execute(add(1))

    async def test_psycopg(self):
        pool = await self.enterAsyncContext(psycopg_pool.AsyncConnectionPool(postgres.url, min_size=1, open=False))
        self.client.name_database("bank", pool)

        async def execute(sql):
            async with pool.connection() as db:
                await db.execute(sql)

        async def work():
            await asyncio.gather(execute(add(1)), execute(add(2)))
            with contextlib.suppress(psycopg.errors.UniqueViolation):
                await execute(f"{add(3)}; {add(3)}")

        await self.check(work, [1, 2], execute)

    async def test_a_blocking_engine_joins_in_a_thread_of_a_request(self):
        engine = self.engine(mariadb, "pymysql")

        def write():
            with engine.begin() as db:
                db.execute(text(add(1)))

        for run in await self.serve(lambda: asyncio.to_thread(write)):
            async with self.client.atomic():
                await run()
            self.assertEqual(self.lines(mariadb), [1])

    async def test_a_cancelled_request_frees_its_connection(self):
        await self.cancel_request(postgres, "asyncpg", "SELECT pg_sleep(1)")
        await self.cancel_request(mariadb, "asyncmy", "SELECT SLEEP(1)")

    async def cancel_request(self, server, driver, slow):
        self.addAsyncCleanup((engine := engine_for(server, driver)).dispose)
        self.client.name_database(server.resource, engine)

        async def work():
            async with engine.begin() as db:
                await db.execute(text(add(1)))
                await db.execute(text(slow))

        _, with_grpc = await self.serve(work)
        with self.assertRaisesRegex(verdict.Aborted, "no reply"):
            async with self.client.atomic():
                await asyncio.wait_for(with_grpc(), 0.5)
        await asyncio.to_thread(wait_for, "the pool is free", lambda: engine.pool.checkedout() == 0)
        self.assertEqual(self.lines(server), [])


if __name__ == "__main__":
    unittest.main()
