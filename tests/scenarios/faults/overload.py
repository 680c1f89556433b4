"""Slow but healthy transfers, while the cluster is overloaded and its leader changes."""

import contextlib
import json
import os
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait

from .network import HUB
from .work import Application, Transfer

DELAY = 3
APPLICATIONS_PER_SDK = 2
# A driver opens connections for each transfer, and may keep them until it ends.
TRANSFERS_PER_PROCESS = 3


def bench(site, *flags):
    result = site.command("bench", "--work=endpoints", f"--listen={HUB.address}:0", "--output=json", *flags)
    assert result.stdout, f"verdict bench has failed: {result.stderr}"
    return json.loads(result.stdout)


def slow_transfer(stack, application):
    transfer = Transfer(stack, application)
    release = transfer.commit_until_second_prepare()
    time.sleep(DELAY)
    release()
    reply = application.receive()
    while reply.get("error") in ("UNKNOWN", "OVERLOADED"):
        reply = application.ask(do="commit")
    assert reply.get("outcome") in ("COMMITTED", "ABORTED"), reply
    transfer.check_books(is_committed := reply["outcome"] == "COMMITTED")
    return "COMMITTED" if is_committed else reply["code"]


def keep_transferring(site, sdk, until):
    outcomes = Counter()
    while time.monotonic() < until:
        with contextlib.ExitStack() as process:
            application = Application(process, site, sdk)
            for _ in range(TRANSFERS_PER_PROCESS):
                try:
                    with contextlib.ExitStack() as stack:
                        outcomes[slow_transfer(stack, application)] += 1
                except AssertionError as error:
                    outcomes[f"FAILED: {' '.join(str(error).split())[:300]}"] += 1
                    break
                if time.monotonic() >= until:
                    break
    return outcomes


def give_nodes_one_core(site):
    """Otherwise the generator of the load is the first to be overloaded."""
    first, *others = sorted(os.sched_getaffinity(0))
    for node in site.nodes:
        for thread in os.listdir(f"/proc/{node.process.pid}/task"):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), [first])
    os.sched_setaffinity(0, others or [first])
    return first


def overload(site, sdks, seconds):
    """Prints the outcomes. Returns whether all transfers have committed."""
    site.leader()
    core = give_nodes_one_core(site)
    capacity = max(bench(site, f"--clients={count}", f"--duration={min(seconds, 10)}s")["rate"] for count in (64, 512))
    offered, until, changes = round(3 * capacity), time.monotonic() + seconds, 0
    with ThreadPoolExecutor(1 + APPLICATIONS_PER_SDK * len(sdks)) as pool:
        load = pool.submit(bench, site, f"--rate={offered}", "--warm-up=1s", f"--duration={seconds}s")
        # The applications inherit it.
        os.sched_setaffinity(0, [core])
        workers = [(sdk, pool.submit(keep_transferring, site, sdk, until)) for sdk in sdks * APPLICATIONS_PER_SDK]
        while wait([load], min(30, seconds / 3)).not_done and time.monotonic() < until:
            changes += site.command("cluster", "transfer-leader").returncode == 0
    print("| SDK | committed | aborted as PRESUMED | other |\n|---|---|---|---|")
    for sdk in sdks:
        outcomes = sum((worker.result() for name, worker in workers if name == sdk), Counter())
        committed, presumed = outcomes.pop("COMMITTED", 0), outcomes.pop("PRESUMED", 0)
        other = "; ".join(f"{count} {what}" for what, count in outcomes.items())
        print(f"| {sdk} | {committed} | {presumed} | {other or 0} |")
    print(f"\nThe cluster takes {capacity:.0f} transactions a second. For {seconds} s it was offered {offered},")
    print(f"and committed {load.result()['rate']:.0f}. Changes of leader on request: {changes}.")
    return all(set(worker.result()) == {"COMMITTED"} for _, worker in workers)
