"""A chain of three languages keeps its books through kills of services and leaders, behind unreliable proxies.

Usage: python test_kills.py PATH_OF_THE_VERDICT_BINARY. SEED repeats the choices of an earlier run.
"""

import collections
import contextlib
import http.client
import os
import random
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from gateway import Gateway
from rig.tiers import COMMIT_SEED, IS_FULL
from rig.waits import wait_for
from shop import LANGUAGES, Shop, after, call, new_tag, write

KILLS = 40 if IS_FULL else 10
CLIENTS = 4
SEED = int(os.environ.get("SEED") or COMMIT_SEED)


def unreliable(choices):
    def handle(forward):
        match choices.randrange(30):
            case 0:
                return None
            case 1:
                forward()
                return None
            case 2:
                forward()
                return forward()
            case _:
                return forward()

    return handle


class Kills(unittest.TestCase):
    def test_the_books_agree(self):
        choices, ends, is_over = random.Random(SEED), {}, threading.Event()
        first = choices.choice(LANGUAGES)
        print(f"SEED={SEED} repeats these choices. The chain starts with {first}", flush=True)
        with contextlib.ExitStack() as stack:
            shop = Shop(stack).open()
            databases = [shop.orders, *choices.sample(shop.stocks, 2)]
            chain = list(map(shop.start, [first, after(first), after(after(first))], databases, strict=False))
            middle, last = [stack.enter_context(Gateway(each, unreliable(random.Random(SEED)))) for each in chain[1:]]

            def order():
                while not is_over.is_set():
                    tag = new_tag()
                    ends[tag] = "unknown"
                    with contextlib.suppress(OSError, http.client.HTTPException):
                        inner = call(last.http, write(tag), tries=2, catch=True)
                        outer = call(middle.http, write(tag), inner, tries=2, catch=True)
                        ends[tag] = chain[0].begin(write(tag), outer).end
                    if ends[tag] != "committed":
                        time.sleep(0.05)

            def count_commits():
                return list(ends.values()).count("committed")

            with ThreadPoolExecutor(CLIENTS) as pool:
                clients = [pool.submit(order) for _ in range(CLIENTS)]
                try:
                    for _ in range(KILLS):
                        # A kill that meets no traffic would show nothing.
                        before = count_commits()
                        wait_for("orders commit", lambda before=before: count_commits() >= before + CLIENTS, 60)
                        time.sleep(choices.random() / 10)
                        if program := choices.choice([*chain, None]):
                            program.kill()
                            program.start()
                            program.wait()
                        else:
                            shop.cluster.restart(shop.cluster.leader())
                finally:
                    is_over.set()
            for client in clients:
                client.result()
            shop.wait_until_settled()
            books = [collections.Counter(tag for (tag,) in each.sql("SELECT tag FROM line")) for each in databases]
        print(collections.Counter(ends.values()))
        self.assertEqual(books, [books[0]] * 3)
        self.assertEqual(set(books[0].values()), {1})
        self.assertEqual([tag for tag, end in ends.items() if end == "committed" and tag not in books[0]], [])
        self.assertEqual([tag for tag, end in ends.items() if end == "failed" and tag in books[0]], [])


if __name__ == "__main__":
    unittest.main()
