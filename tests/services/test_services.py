"""What the work of a called service becomes, in each language and database.

Usage: python test_services.py PATH_OF_THE_VERDICT_BINARY [TEST ...]
"""

import copy
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cases import Case, for_each_service, shop
from gateway import Gateway
from rig.cluster import Cluster
from shop import LANGUAGES, Program, call, take, write
from verdict.types import new_xid


class Services(Case):
    @for_each_service
    def test_natural_code_joins(self, caller, service, tag):
        work = write(tag), {"local": [write(tag)]}, {"atomic": [write(tag), {"atomic": [write(tag)]}]}
        self.assert_aborted(caller.begin(call(service.http, *work), {"fail": "too late"}), tag, "too late")
        self.assert_committed(caller.begin(write(tag), call(service.http, *work)), tag, {caller: 1, service: 4})

    @for_each_service
    def test_a_request_without_a_context_runs_as_before(self, _, service, tag):
        rolled_back = {"local": [write(tag), {"fail": "no"}], "catch": True}
        with service.request("/run", {"steps": [write(tag), {"local": [write(tag)]}, rolled_back]}) as response:
            self.assertEqual((response.status, response.headers["verdict-votes"]), (200, None))
        self.assertEqual(service.database.lines(tag), 2)

    @for_each_service
    def test_what_the_library_rolls_back_does_not_commit(self, caller, service, tag):
        reply = caller.begin(call(service.http, write(tag), {"local": [write(tag), {"fail": "no"}], "catch": True}))
        # In Spring and Quarkus, a rollback of a method that has joined aborts the whole transaction.
        if service.language in ("java", "quarkus"):
            self.assert_aborted(reply, tag)
        else:
            self.assert_committed(reply, tag, {service: 1})

    @for_each_service
    def test_a_caught_error_of_an_atomic_aborts(self, caller, service, tag):
        inner = {"atomic": [write(tag), {"fail": "no"}], "catch": True}
        self.assert_aborted(caller.begin(write(tag), call(service.http, write(tag), inner, catch=True)), tag)

    @for_each_service
    def test_a_failed_statement_aborts(self, caller, service, tag):
        violation = {"sql": f"UPDATE stock SET items = -1 WHERE id = {service.database.new_item()}"}
        reply = caller.begin(write(tag), call(service.http, write(tag), violation, catch=True), attempts=3)
        self.assert_aborted(reply, tag)
        self.assertEqual(reply.attempts, 1)

    @for_each_service
    def test_a_request_that_a_proxy_repeats_commits_once(self, caller, service, tag):
        with Gateway(service, lambda forward: forward() and forward()) as gateway:
            reply = caller.begin(write(tag), call(gateway.http, write(tag)))
        self.assert_committed(reply, tag, {caller: 1, service: 1})

    @for_each_service
    def test_a_late_request_leaves_nothing(self, caller, service, tag):
        requests = []
        with Gateway(service, requests.append) as gateway:
            reply = caller.begin(call(gateway.http, write(tag), catch=True))
        self.assertRegex(requests[0]().headers["verdict-votes"], "^refused ")
        self.assertFalse(service.database.prepared())
        self.assert_aborted(reply, tag)

    @for_each_service
    def test_a_caller_that_reads_no_votes_is_refused(self, _, service, tag):
        headers = {"verdict-xid": str(new_xid()), "verdict-branch": "1"}
        for more in ({}, {"verdict-caller": "0" * 32 + " 60000"}, {"verdict-caller": "soon"}, {"verdict-xid": "1"}):
            with service.request("/run", {"steps": [write(tag)]}, headers | more) as response:
                self.assertGreaterEqual(response.status, 400, more)
        self.assertEqual((service.database.lines(tag), service.database.prepared()), (0, []))

    @for_each_service
    def test_the_work_of_a_dead_service_commits(self, caller, service, tag):
        service = shop.start(service.language, service.database)
        with Gateway(service, lambda forward: [forward(), service.kill()][0]) as gateway:
            reply = caller.begin(write(tag), call(gateway.http, write(tag)))
        self.assert_committed(reply, tag, {caller: 1, service: 1})

    @for_each_service
    def test_two_calls_for_one_row_abort_with_the_reason(self, caller, service, tag):
        item = service.database.new_item()
        reply = caller.begin(write(tag), *[call(service.http, take(item))] * 2, attempts=3, timeout_ms=20_000)
        self.assert_aborted(reply, tag, "its own other branch")
        self.assertEqual((reply.attempts, service.database.items(item)), (1, 10))

    @for_each_service
    def test_a_deadlock_of_two_orders_is_repeated(self, caller, service, _):
        items = [service.database.new_item() for _ in range(2)]

        def order(first, second):
            steps = call(service.http, take(first)), {"sleep_ms": 400}, call(service.http, take(second))
            return caller.begin(*steps, attempts=10, timeout_ms=20_000)

        with ThreadPoolExecutor(2) as pool:
            replies = list(pool.map(order, items, reversed(items)))
        self.assertEqual([each.end for each in replies], ["committed"] * 2, replies)
        self.assertEqual([service.database.items(item) for item in items], [8, 8])

    def test_a_role_whose_branches_the_leader_cannot_end_is_refused(self):
        stock = shop.stocks[0]
        stock.sql("CREATE ROLE agent LOGIN; CREATE ROLE other LOGIN; GRANT INSERT ON line TO other")
        login = copy.copy(stock)
        login.url = stock.url.replace("postgres@", "other@")
        cluster = self.enterContext(Cluster({stock.resource: stock.url.replace("postgres@", "agent@")}))
        for language in LANGUAGES:
            with self.subTest(language), tempfile.TemporaryDirectory() as folder:
                program = Program(language, login, cluster.addresses, Path(folder, "log"))
                self.addCleanup(program.kill)
                try:
                    text = program.wait().begin(call(program.http, write("other role"))).text
                # Some programs check their database when they start.
                except AssertionError:
                    text = program.log()
                self.assertIn("log in as the same role", text)
                self.assertEqual((stock.lines("other role"), stock.prepared()), (0, []))


if __name__ == "__main__":
    unittest.main(verbosity=2)
