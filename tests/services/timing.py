"""Measures what a call adds to a transaction, in each language. Run it on an idle machine, with release builds.

Usage: python timing.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import statistics
import time

from shop import LANGUAGES, PROGRAMS, Shop, call, write

# Java and Node compile their code while they run, and Java takes longer.
WARM_UP_SECONDS = {"java": 90}
USUAL_WARM_UP_SECONDS = 10
ROUNDS = 300


def measure(caller, service):
    """Medians in milliseconds, without the time of the request that starts the work."""

    def run(*steps):
        caller.request("/run", {"steps": steps}).close()

    def commit(*steps):
        reply = caller.begin(*steps)
        assert reply.end == "committed", reply

    row, remote = write("timing"), call(service.http, write("timing"))
    works = {
        "idle": run,
        "local": lambda: commit(row),
        "bare": lambda: run(remote),
        "both": lambda: commit(row, remote),
    }
    warm_at = time.monotonic() + WARM_UP_SECONDS.get(caller.language, USUAL_WARM_UP_SECONDS)
    while time.monotonic() < warm_at:
        for work in works.values():
            work()
    times = {name: [] for name in works}
    for _ in range(ROUNDS):
        for name, work in works.items():
            began = time.perf_counter()
            work()
            times[name].append(1000 * (time.perf_counter() - began))
    medians = {name: statistics.median(each) for name, each in times.items()}
    return {name: median - medians["idle"] for name, median in medians.items()}


def main():
    # The options of the scenarios make Java start fast, and run slowly.
    PROGRAMS["java"] = [word for word in PROGRAMS["java"] if not str(word).startswith("-X")]
    print("| language | the service's database | local transaction | bare call | transaction with the call | ratio |")
    print("|---|---|--:|--:|--:|--:|")
    with contextlib.ExitStack() as stack:
        shop = Shop(stack).open()
        for language in LANGUAGES:
            for product, stock in zip(("PostgreSQL", "MariaDB"), shop.stocks, strict=False):
                times = measure(shop.program(language, shop.orders), shop.program(language, stock))
                cells = [f"{times[name]:.1f} ms" for name in ("local", "bare", "both")]
                ratio = times["both"] / (times["local"] + times["bare"])
                print(f"| {language} | {product} | {' | '.join(cells)} | {ratio:.2f} |", flush=True)


if __name__ == "__main__":
    main()
