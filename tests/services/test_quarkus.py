"""A Quarkus application with the extension: its transactions, its settings and its calls.

Usage: python test_quarkus.py PATH_OF_THE_VERDICT_BINARY [TEST ...]
"""

import contextlib
import json
import os
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

os.environ["LANGUAGES"] = "quarkus"
from cases import Case, shop
from gateway import Gateway
from rig.proxy import Proxy
from rig.tiers import IS_FULL, only_in_full
from rig.waits import LIMIT, wait_for
from shop import Program, call, new_tag, take, write

if IS_FULL:
    # The scenarios of all languages, over HTTP.
    from test_callers import Callers, Languages  # noqa: F401
    from test_services import Services  # noqa: F401

orders, stock, mariadb, mysql = shop.open().databases


def jdbc_url(database, port=None):
    product = "postgresql" if database.is_postgres else "mariadb"
    return f"jdbc:{product}://127.0.0.1:{port or urlsplit(database.url).port}/{database.resource}"


def reactive_url(database):
    return jdbc_url(database).removeprefix("jdbc:")


def start(stack, properties=None, database=orders, nodes=None):
    """The application has a persistence unit in PostgreSQL, and one in MariaDB."""
    second = {
        "quarkus.datasource.mariadb.jdbc.url": jdbc_url(mariadb),
        "quarkus.datasource.mariadb.username": "root",
        "quarkus.hibernate-orm.mariadb.active": "true",
    }
    log = Path(stack.enter_context(tempfile.TemporaryDirectory()), "log")
    program = Program("quarkus", database, nodes or shop.cluster.addresses, log, properties=second | (properties or {}))
    stack.callback(program.kill)
    return program.wait()


def transfer(tag):
    return {"debit": tag}, {"credit": tag}, {"event": tag}


def seen(program, tag):
    with program.request("/seen", {}) as response:
        return [each.removeprefix(tag).strip() for each in json.load(response) if each.startswith(tag)]


def value(program, sql, source=None):
    with program.request("/value", {"sql": sql, "source": source}) as response:
        return response.read().decode()


class QuarkusCase(Case):
    def setUp(self):
        self.stack, self.tag = self.enterContext(contextlib.ExitStack()), new_tag()

    def assert_transfers(self, count):
        shop.wait_until_settled()
        self.assertEqual([orders.lines(self.tag), mariadb.lines(self.tag)], [count, count])


class OneApplication(QuarkusCase):
    @classmethod
    def setUpClass(cls):
        cls.app = start(
            cls.enterClassContext(contextlib.ExitStack()),
            {
                "quarkus.datasource.jdbc.transaction-isolation-level": "repeatable-read",
                "quarkus.datasource.jdbc.new-connection-sql": "SET lock_timeout = '41s'",
                "quarkus.datasource.jdbc.additional-jdbc-properties.options": "-c work_mem=5MB",
                "quarkus.datasource.jdbc.validate-on-borrow": "true",
                "quarkus.datasource.jdbc.validation-query-sql": "SELECT 1",
                "quarkus.datasource.mariadb.jdbc.new-connection-sql": "SET @greeting = 'hello'",
                "quarkus.datasource.mariadb.jdbc.additional-jdbc-properties.sessionVariables": "wait_timeout=777",
                "quarkus.datasource.mariadb.jdbc.max-size": "2",
                "quarkus.datasource.mariadb.jdbc.acquisition-timeout": "1s",
                "quarkus.datasource.alone.jdbc.url": jdbc_url(stock) + "?user=postgres",
                "quarkus.datasource.alone.reactive.url": reactive_url(stock),
                "quarkus.datasource.reactive.url": reactive_url(orders),
                "verdict.datasource.allow-reactive": "true",
            },
        )
        cls.service = shop.program("quarkus", stock)

    def test_two_persistence_units_commit_together(self):
        self.assertEqual(self.app.begin(*transfer(self.tag)).end, "committed")
        self.assert_transfers(1)
        self.assertEqual(seen(self.app, self.tag), ["success 1"])

    def test_the_injected_data_sources_roll_back_together(self):
        steps = write(self.tag), write(self.tag) | {"source": "mariadb"}, {"event": self.tag}, {"fail": "no money"}
        self.assert_aborted(self.app.begin(*steps), self.tag, "no money")
        self.assertEqual(seen(self.app, self.tag), ["failure"])

    def test_a_database_that_refuses_to_prepare_rolls_back_the_other(self):
        reply = self.app.begin(*transfer(self.tag), {"sql": "CREATE TEMPORARY TABLE unprepared ()"})
        self.assert_aborted(reply, self.tag, "temporary")
        self.assertEqual(seen(self.app, self.tag), ["failure"])

    def test_requires_new_is_independent_and_a_managed_executor_joins(self):
        kept = new_tag()
        steps = write(self.tag), {"independent": [*transfer(kept)]}, {"parallel": [write(self.tag)]}, {"fail": "no"}
        self.assert_aborted(self.app.begin(*steps), self.tag)
        self.assertEqual([orders.lines(kept), mariadb.lines(kept)], [1, 1])

    def test_no_work_commits_alone_after_a_mark_for_rollback(self):
        marks = {"local": [{"fail": "no"}], "catch": True}
        for late in (write(self.tag), call(self.service.http, write(self.tag))):
            self.assert_aborted(self.app.begin(marks, late), self.tag, "marked it for rollback")
        self.assert_aborted(self.app.begin(marks, {"early": write(self.tag)["sql"]}), self.tag, "take another")

    def test_a_connection_from_before_the_transaction_is_refused(self):
        self.assert_aborted(self.app.begin({"early": write(self.tag)["sql"]}), self.tag, "take another")

    def test_a_timeout_frees_the_locks_of_a_waiting_thread(self):
        item, has_locked = orders.new_item(), new_tag()
        with ThreadPoolExecutor(1) as pool:
            steps = take(item), {"independent": [write(has_locked)]}, {"sleep_ms": 6000}, write(self.tag)
            slow = pool.submit(self.app.begin, *steps, timeout_ms=2000)
            wait_for("the row is locked", lambda: orders.lines(has_locked))
            orders.sql(take(item)["sql"])
            self.assertFalse(slow.done())
        self.assert_aborted(slow.result(), self.tag, "timed out")
        self.assert_aborted(self.app.begin({"sleep_ms": 3000}, write(self.tag), timeout_ms=1000), self.tag, "timed out")
        is_in_use = "SELECT 1 FROM pg_stat_activity WHERE state = 'idle in transaction'"
        self.assertEqual((orders.sql(is_in_use), "dropped a connection" in self.app.log()), ([], True))

    def test_a_deadlock_across_two_databases_is_repeated(self):
        items = [take(orders.new_item()), take(mariadb.new_item()) | {"source": "mariadb"}]
        with ThreadPoolExecutor(2) as pool:
            both = pool.map(
                lambda first, second: self.app.begin(first, {"sleep_ms": 500}, second, attempts=10),
                items,
                reversed(items),
            )
            replies = list(both)
        self.assertEqual([each.end for each in replies], ["committed"] * 2, replies)
        self.assertGreater(sum(each.attempts for each in replies), 2)

    def test_another_xa_resource_is_refused_with_the_remedy(self):
        foreign = write(self.tag) | {"foreign": jdbc_url(stock) + "?user=postgres"}
        remedy = "VerdictTransactionManager.register"
        self.assert_aborted(self.app.begin(foreign, *transfer(self.tag)), self.tag, remedy)
        self.assert_aborted(self.app.begin(*transfer(self.tag), foreign), self.tag, remedy)
        logged = self.app.log().count(remedy)
        self.assert_aborted(self.app.begin(foreign, foreign), self.tag)
        self.assertGreater(self.app.log().count(remedy), logged)
        self.assertFalse(Path("ObjectStore").exists())

    def test_the_settings_of_the_data_sources_apply(self):
        shown = [value(self.app, f"SHOW {name}") for name in ("transaction_isolation", "lock_timeout", "work_mem")]
        self.assertEqual(shown, ["repeatable read", "41s", "5MB"])
        self.assertEqual(value(self.app, "SELECT CONCAT(@greeting, @@wait_timeout)", "mariadb"), "hello777")
        credit = write(self.tag) | {"source": "mariadb"}
        three_connections = credit, {"independent": [credit, {"independent": [credit]}]}
        self.assert_aborted(self.app.begin(*three_connections), self.tag, "with 2 in use")

    def test_an_interceptor_resets_a_connection_after_its_transaction(self):
        reply = self.app.begin({"sql": "SET app.tenant = 'first'"}, *transfer(self.tag))
        self.assertEqual(reply.end, "committed", reply)
        last = "SELECT query FROM pg_stat_activity WHERE datname = 'orders' AND pid != pg_backend_pid()"
        self.assertIn(("RESET app.tenant",), orders.sql(last))
        self.assertEqual(value(self.app, "SELECT concat('none', current_setting('app.tenant', true))"), "none")

    def test_a_data_source_without_transactions_commits_alone(self):
        self.app.begin(write(self.tag), write(self.tag) | {"source": "alone"}, {"fail": "no"})
        self.assertEqual([orders.lines(self.tag), stock.lines(self.tag)], [0, 1])

    def test_the_observers_of_a_called_service_wait_for_the_outcome(self):
        work = call(self.service.http, {"local": [{"debit": self.tag}, {"event": self.tag}]})
        before_the_end = []

        def look_after_the_reply(forward):
            response = forward()
            before_the_end.extend(seen(self.service, self.tag))
            return response

        with Gateway(self.service, look_after_the_reply) as gateway:
            reply = self.app.begin(write(self.tag), work | {"call": gateway.http}, {"fail": "too late"})
        self.assert_aborted(reply, self.tag, "too late")
        wait_for("an observer has run", lambda: seen(self.service, self.tag))
        self.assert_committed(self.app.begin(write(self.tag), work), self.tag, {self.app: 1, self.service: 1})
        wait_for("another has run", lambda: len(seen(self.service, self.tag)) > 1)
        self.assertEqual((before_the_end, seen(self.service, self.tag)), ([], ["failure", "success 1"]))

    def test_calls_join_to_and_from_another_language(self):
        python = shop.program("python", mariadb)
        for caller, service in ((self.app, python), (python, self.service)):
            tag = new_tag()
            steps = write(tag), call(service.http, write(tag))
            self.assert_aborted(caller.begin(*steps, {"fail": "too late"}), tag, "too late")
            self.assert_committed(caller.begin(*steps), tag, {caller: 1, service: 1})

    def test_a_plain_client_joins(self):
        work = call(self.service.http, write(self.tag)) | {"plain": True}
        self.assert_aborted(self.app.begin(write(self.tag), work, {"fail": "too late"}), self.tag, "too late")
        # This client throws nothing for an error status.
        failing = call(self.service.http, write(self.tag), {"status": 500}) | {"plain": True}
        self.assert_aborted(self.app.begin(write(self.tag), failing), self.tag)
        self.assert_committed(self.app.begin(write(self.tag), work), self.tag, {self.app: 1, self.service: 1})
        self.app.begin({"outside": [work]}, {"fail": "too late"})
        self.assertEqual(stock.lines(self.tag), 2)

    def test_a_listed_grpc_client_is_refused_within_a_transaction(self):
        for client in ("netty", "vertx"):
            reply = self.app.begin(write(self.tag), {"grpc": client, "catch": True})
            self.assert_aborted(reply, self.tag, "use a REST client")
        # No server has the clients' port, so a call that is sent fails with UNAVAILABLE.
        self.assert_aborted(self.app.begin({"grpc": "unlisted"}), self.tag, "UNAVAILABLE")
        self.assert_aborted(self.app.begin({"outside": [{"grpc": "netty"}]}), self.tag, "UNAVAILABLE")

    def test_an_open_circuit_breaker_aborts(self):
        replies = [self.app.begin(write(self.tag), {"guarded": []}) for _ in range(3)]
        self.assert_aborted(replies[0], self.tag, "could not connect")
        self.assert_aborted(replies[2], self.tag, "open circuit breaker")

    def test_an_asynchronous_method_and_a_redirect_are_refused(self):
        later = call(self.service.http.replace("/run", "/later"), catch=True)
        self.assert_aborted(self.app.begin(write(self.tag), later), self.tag, "cannot be asynchronous")
        redirect = call(self.service.http, write(self.tag), {"status": 307}, catch=True)
        self.assert_aborted(self.app.begin(write(self.tag), redirect), self.tag, "cannot be redirected")


class Failures(QuarkusCase):
    def kill_at(self, pattern, lost, transfers):
        """PostgreSQL loses the request or the reply of this statement, and the application dies there."""
        proxy = Proxy(urlsplit(orders.url).port)
        app = start(self.stack, {"quarkus.datasource.jdbc.url": jdbc_url(orders, proxy.port) + "?sslmode=disable"})
        with ThreadPoolExecutor(1) as pool, proxy.losing(pattern, lost) as fault:
            pool.submit(app.begin, *transfer(self.tag))
            wait_for("the statement is sent", lambda: fault.connections, LIMIT)
            wait_for("PostgreSQL has prepared", orders.prepared)
            app.kill()
        self.assert_transfers(transfers)

    def test_a_kill_after_the_decision_commits(self):
        self.kill_at(b"COMMIT PREPARED", "request", transfers=1)

    @only_in_full
    def test_a_kill_before_the_decision_rolls_back(self):
        self.kill_at(b"PREPARE TRANSACTION", "reply", transfers=0)

    def test_an_unknown_outcome_is_no_success_for_observers(self):
        proxy = Proxy(urlsplit(orders.url).port)
        app = start(self.stack, {"quarkus.datasource.jdbc.url": jdbc_url(orders, proxy.port) + "?sslmode=disable"})

        def cut(request):
            # A single branch commits in one phase.
            if b"COMMIT" in request:
                orders.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE state = 'idle in transaction'")
            return b"COMMIT" not in request

        proxy.inspect = cut
        reply = app.begin({"debit": self.tag}, {"event": self.tag}, attempts=3)
        self.assertEqual((reply.end, reply.attempts, seen(app, self.tag)), ("failed", 1, ["failure"]), reply)
        self.assertRegex(reply.text, "(?s)HeuristicMixedException.*OutcomeUnknownException")


class Starts(QuarkusCase):
    def assert_refused(self, properties, text):
        with self.subTest(properties), self.assertRaisesRegex(AssertionError, text):
            start(self.stack, properties)

    def test_settings_that_cannot_apply_stop_the_start(self):
        self.assert_refused({"quarkus.datasource.jdbc.pooling-enabled": "false"}, "remove jdbc.pooling-enabled")
        self.assert_refused({"verdict.service": "shop"}, "verdict.service .*does not map")
        self.assert_refused({"verdict.datasource.resource": "postgresql"}, "set verdict.datasource.resource")
        self.assert_refused({"quarkus.transaction-manager.default-transaction-timeout": "0"}, "at least one second")
        misspelt = {
            "quarkus.datasource.mysql.jdbc.url": f"jdbc:mysql://127.0.0.1:{urlsplit(mysql.url).port}/oracle",
            "quarkus.datasource.mysql.jdbc.additional-jdbc-properties.sslMod": "REQUIRED",
        }
        self.assert_refused(misspelt, "sslMod")

    @only_in_full
    def test_a_reactive_pool_stops_the_start(self):
        # OneApplication starts with each of the two properties that accept such a pool.
        pool = {"quarkus.datasource.reactive.url": reactive_url(orders)}
        self.assert_refused(pool, "verdict.datasource.allow-reactive=true")

    @only_in_full
    def test_a_service_that_does_not_join_refuses_before_any_work(self):
        service = start(self.stack, {"verdict.join-http-calls": "false"}, stock)
        reply = shop.program("quarkus", orders).begin(write(self.tag), call(service.http, write(self.tag), catch=True))
        self.assert_aborted(reply, self.tag, "verdict.join-http-calls=true")

    def test_test_mode_needs_no_cluster(self):
        app = start(self.stack, {"verdict.test-mode": "true"}, nodes=["127.0.0.1:1"])
        self.assert_aborted(app.begin(*transfer(self.tag), {"fail": "no"}), self.tag)
        self.assertEqual(app.begin(*transfer(self.tag)).end, "committed")
        mariadb.sql("DROP TABLE verdict_branches")
        self.assertEqual(app.begin(*transfer(self.tag)).end, "committed")
        self.assert_transfers(2)


if __name__ == "__main__":
    unittest.main(verbosity=2)
