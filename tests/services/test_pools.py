"""Many concurrent transactions share the small pool of a called service.

Usage: python test_pools.py PATH_OF_THE_VERDICT_BINARY [TEST ...]
"""

import functools
import unittest
from concurrent.futures import ThreadPoolExecutor

from cases import Case, for_each_service, shop
from rig.tiers import only_in_full
from rig.waits import wait_for
from shop import LANGUAGES, after, call, new_tag, take, write


@only_in_full
class Pools(Case):
    @for_each_service
    def test_fifty_orders_of_eleven_calls_share_ten_connections(self, caller, service, tag):
        with ThreadPoolExecutor(50) as pool:
            order = functools.partial(caller.begin, *[call(service.http, write(tag))] * 11, attempts=10)
            replies = [each.result() for each in [pool.submit(order) for _ in range(50)]]
        self.assertEqual([each for each in replies if each.end != "committed"], [])
        self.assertEqual(service.database.lines(tag), 550)

    def test_calls_that_fill_the_pool_do_not_stop_the_one_they_wait_for(self):
        waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        for language in LANGUAGES:
            with self.subTest(service=language):
                caller, service = shop.program(after(language), shop.orders), shop.program(language, shop.stocks[0])
                item, tag = service.database.new_item(), new_tag()
                with ThreadPoolExecutor(11) as pool:
                    steps = call(service.http, take(item)), {"sleep_ms": 2000}, call(service.http, write(tag))
                    first = pool.submit(caller.begin, *steps, attempts=10)
                    wait_for("the first order has the row", service.database.prepared)
                    unchanged = {"sql": f"UPDATE stock SET items = items WHERE id = {item}"}
                    others = [pool.submit(caller.begin, call(service.http, unchanged), attempts=10) for _ in range(10)]
                    wait_for("the pool is full", lambda service=service: service.database.sql(waiting) == [(10,)])
                self.assertEqual({each.result().end for each in [first, *others]}, {"committed"})
                self.assertEqual((first.result().attempts, service.database.items(item)), (2, 9))


if __name__ == "__main__":
    unittest.main(verbosity=2)
