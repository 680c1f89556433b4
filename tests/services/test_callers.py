"""What a caller sees of transactions across services, in each language.

Usage: python test_callers.py PATH_OF_THE_VERDICT_BINARY [TEST ...]
"""

import contextlib
import dataclasses
import itertools
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from cases import Case, for_each_caller, shop
from gateway import Gateway, Response
from rig.ports import free_ports
from rig.waits import LIMIT, wait_for
from shop import LANGUAGES, after, call, new_tag, write


class Languages(Case):
    def test_each_language_calls_each_one(self):
        for first, second, transport in itertools.product(LANGUAGES, LANGUAGES, ("http", "grpc")):
            with self.subTest(caller=first, service=second, transport=transport):
                caller, service = shop.program(first, shop.orders), shop.program(second, shop.stocks[0])
                address, tag = getattr(service, transport), new_tag()
                reply = caller.begin(write(tag), call(address, write(tag)), call(address, write(tag)))
                self.assert_committed(reply, tag, {caller: 1, service: 2})
                tag = new_tag()
                reply = caller.begin(write(tag), call(address, write(tag)), {"fail": "changed its mind"})
                self.assert_aborted(reply, tag, "changed its mind")

    def test_a_service_passes_on_the_votes_of_its_calls(self):
        for language, transport in itertools.product(LANGUAGES, ("http", "grpc")):
            with self.subTest(middle=language, transport=transport):
                caller = shop.program(after(after(language)), shop.orders)
                middle, last = shop.program(language, shop.stocks[1]), shop.program(after(language), shop.stocks[2])
                to_middle, to_last, tag = getattr(middle, transport), getattr(last, transport), new_tag()
                reply = caller.begin(write(tag), call(to_middle, write(tag), call(to_last, write(tag))))
                self.assert_committed(reply, tag, {caller: 1, middle: 1, last: 1})
                tag = new_tag()
                reply = caller.begin(call(to_middle, call(to_last, write(tag))))
                self.assert_committed(reply, tag, {caller: 0, middle: 0, last: 1})
                tag = new_tag()
                failing = call(to_last, write(tag), {"fail": "sold out"}, catch=True)
                self.assert_aborted(caller.begin(write(tag), call(to_middle, write(tag), failing)), tag)


class Callers(Case):
    @for_each_caller
    def test_a_caught_error_of_the_service_aborts(self, caller, service, tag):
        for address, end in itertools.product((service.http, service.grpc), ({"fail": "no"}, {"status": 503})):
            self.assert_aborted(caller.begin(write(tag), call(address, write(tag), end, catch=True)), tag)

    @for_each_caller
    def test_the_caller_decides_after_a_missing_thing(self, caller, service, tag):
        look_ups = [call(address, {"status": 404}, catch=True) for address in (service.http, service.grpc)]
        self.assert_committed(caller.begin(*look_ups, write(tag)), tag, {caller: 1, service: 0})

    @for_each_caller
    def test_a_fallback_after_a_timeout_aborts(self, caller, service, tag):
        for address in (service.http, service.grpc):
            reply = caller.begin(write(tag), call(address, write(tag), {"sleep_ms": 700}, timeout_ms=300, catch=True))
            time.sleep(0.7)
            self.assert_aborted(reply, tag)

    @for_each_caller
    def test_a_retry_after_a_lost_reply_aborts(self, caller, service, tag):
        for lose in (lambda _: None, lambda response: dataclasses.replace(response, missing_bytes=5)):
            changes = iter([lose])
            with Gateway(service, lambda forward, changes=changes: next(changes, lambda it: it)(forward())) as gateway:
                self.assert_aborted(caller.begin(write(tag), call(gateway.http, write(tag), tries=2)), tag)

    @for_each_caller
    def test_another_call_does_not_clear_a_failure_to_connect(self, caller, service, tag):
        port = free_ports(1)[0]
        address = f"http://127.0.0.1:{port}/run"
        for second, is_repeat in (([write(tag), write(tag)], False), ([write(tag)], True)):
            with ThreadPoolExecutor(1) as pool, self.closed_door(service) as door:
                steps = call(address, write(tag), catch=True), door.knock, call(address, *second)
                reply = pool.submit(caller.begin, write(tag), *steps)
                wait_for("the first call has failed", lambda door=door, reply=reply: door.has_knock or reply.done())
                with Gateway(service, lambda forward: forward(), port):
                    door.is_open = True
                    reply.result(LIMIT)
            if is_repeat:
                self.assert_committed(reply.result(), tag, {caller: 1, service: 1})
            else:
                self.assert_aborted(reply.result(), tag, "connect")

    @for_each_caller
    def test_the_same_request_to_another_host_does_not_clear_it_either(self, caller, service, tag):
        dead = call(f"http://127.0.0.1:{free_ports(1)[0]}/run", write(tag), catch=True)
        self.assert_aborted(caller.begin(write(tag), dead, call(service.http, write(tag))), tag, "connect")

    @contextlib.contextmanager
    def closed_door(self, service):
        """The step `knock` waits until the scenario opens the door."""
        door = dataclasses.make_dataclass("Door", ["has_knock", "is_open"])(False, False)

        def wait(forward):
            door.has_knock = True
            wait_for("the door is open", lambda: door.is_open, LIMIT)
            return forward()

        with Gateway(service, wait) as gateway:
            door.knock = call(gateway.http)
            yield door

    @for_each_caller
    def test_a_service_that_does_not_join_aborts(self, caller, service, tag):
        with Gateway(service, lambda _: Response(200, {}, b"{}")) as gateway:
            self.assert_aborted(caller.begin(write(tag), call(gateway.http, catch=True)), tag, "verdict-votes")

    @for_each_caller
    def test_a_cached_reply_aborts(self, caller, service, tag):
        cache = []
        with Gateway(service, lambda forward: cache[0] if cache else cache.append(forward()) or cache[0]) as gateway:
            twice = [call(gateway.http, write(tag), catch=True)] * 2
            self.assert_aborted(caller.begin(write(tag), *twice), tag)

    @for_each_caller
    def test_a_gateways_error_with_the_votes_aborts(self, caller, service, tag):
        with Gateway(service, lambda forward: dataclasses.replace(forward(), status=502)) as gateway:
            self.assert_aborted(caller.begin(write(tag), call(gateway.http, write(tag), catch=True)), tag)

    @for_each_caller
    def test_an_atomic_within_another_joins(self, caller, service, tag):
        inner = {"atomic": [write(tag), call(service.http, write(tag))]}
        self.assert_aborted(caller.begin(inner, {"fail": "too late"}), tag, "too late")
        self.assert_committed(caller.begin(inner, write(tag)), tag, {caller: 2, service: 1})

    @for_each_caller
    def test_the_branches_of_a_dead_caller_are_rolled_back(self, caller, service, tag):
        caller = shop.start(caller.language, shop.orders)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(caller.begin, write(tag), call(service.http, write(tag)), {"sleep_ms": 50_000})
            wait_for("the service has prepared", service.database.prepared)
            caller.kill()
        shop.wait_until_settled(10)
        self.assertEqual(service.database.lines(tag), 0)

    @for_each_caller
    def test_a_branch_that_was_rolled_back_by_hand_is_no_success(self, caller, service, tag):
        mariadb = shop.stocks[1]

        def roll_back_by_hand(forward):
            response = forward()
            mariadb.sql(f"XA ROLLBACK {mariadb.prepared()[0][3]}")
            return response

        with Gateway(shop.program(service.language, mariadb), roll_back_by_hand) as gateway:
            reply = caller.begin(write(tag), call(gateway.http, write(tag)), attempts=3)
        self.assertEqual((reply.end, reply.attempts, shop.orders.lines(tag)), ("failed", 1, 1), reply)

    @for_each_caller
    def test_a_slow_caller_commits(self, caller, service, tag):
        reply = caller.begin(call(service.http, write(tag)), {"sleep_ms": 3500})
        self.assert_committed(reply, tag, {service: 1})


if __name__ == "__main__":
    unittest.main(verbosity=2)
