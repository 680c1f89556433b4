"""What the scenarios share. The first class that runs starts the databases and the cluster."""

import atexit
import contextlib
import functools
import itertools
import unittest

from rig.tiers import IS_FULL
from shop import LANGUAGES, Shop, after, new_tag

stack = contextlib.ExitStack()
atexit.register(stack.close)
shop = Shop(stack)
scenario_numbers = itertools.count()


def for_each_caller(scenario):
    """Runs it with each language as the caller. The service uses PostgreSQL."""

    @functools.wraps(scenario)
    def test(self):
        for language in LANGUAGES:
            with self.subTest(caller=language):
                service = shop.program(after(language), shop.stocks[0])
                scenario(self, shop.program(language, shop.orders), service, new_tag())

    return test


def for_each_service(scenario):
    """Runs it with each language as the service: on each kind of database, or in the first tier on one.

    That one rotates, so that each language and each scenario still meets each kind.
    """
    number = next(scenario_numbers)

    @functools.wraps(scenario)
    def test(self):
        for (turn, language), stock in itertools.product(enumerate(LANGUAGES, number), shop.stocks):
            if not IS_FULL and stock is not shop.stocks[turn % len(shop.stocks)]:
                continue
            with self.subTest(service=language, database=stock.resource):
                caller = shop.program(after(language), shop.orders)
                scenario(self, caller, shop.program(language, stock), new_tag())

    return test


class Case(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        shop.open()

    def assert_committed(self, reply, tag, lines):
        """`lines` has the count for each program. They must be visible without a wait."""
        self.assertEqual(reply.end, "committed", reply)
        self.assertEqual({each: each.database.lines(tag) for each in lines}, lines)
        shop.wait_until_settled()
        self.assertEqual({each: each.database.lines(tag) for each in lines}, lines)

    def assert_aborted(self, reply, tag, text=""):
        self.assertEqual(reply.end, "failed", reply)
        self.assertIn(text, reply.text)
        shop.wait_until_settled()
        self.assertEqual([each.lines(tag) for each in shop.databases], [0] * len(shop.databases))
