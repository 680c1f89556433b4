"""A request that is killed before PREPARE frees its key within three seconds. A slow one keeps it.

Usage: python test_keys.py PATH_OF_THE_VERDICT_BINARY [DRIVER...]
"""

import contextlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import verdict
from fixtures import Driver
from rig.cluster import Cluster
from rig.databases import Postgres
from rig.waits import LIMIT
from test_scenarios import DRIVERS

NAMES = ["python", "asyncio", "typescript", "go"]
# Twice `timeouts.hold`.
SLOW_SECONDS = 4
FREE_WITHIN_SECONDS = 3


def is_taken(client: verdict.Client, key: str) -> bool:
    try:
        client.begin_once(key).rollback()
    except verdict.Existing:
        return True
    return False


def check(name: str, account: int, bank: Postgres, cluster: Cluster) -> None:
    sql = f"UPDATE account SET balance = balance - 1 WHERE id = {account}"
    work = [{"resource": "bank", "url": bank.bank, "sql": sql}]
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(cluster.client(deadline=LIMIT))
        driver, repeater = (Driver(stack, DRIVERS[name], cluster.addresses) for _ in range(2))

        assert "xid" in driver.ask(do="transfer", key=f"slow {name}", work=work)
        if name in ("asyncio", "typescript"):
            driver.send(do="block", seconds=SLOW_SECONDS)
        until = time.monotonic() + SLOW_SECONDS
        while time.monotonic() < until:
            assert is_taken(client, f"slow {name}"), f"{name}: a live request has lost its key"
            time.sleep(0.2)
        if name in ("asyncio", "typescript"):
            driver.receive()
        assert driver.ask(do="commit")["outcome"] == "COMMITTED"

        request = {"do": "transfer", "key": f"killed {name}", "work": work}
        assert "xid" in driver.ask(**request)
        assert repeater.ask(**request).get("error") == "EXISTING"
        driver.process.kill()
        free_by = time.monotonic() + FREE_WITHIN_SECONDS
        while True:
            asked_at = time.monotonic()
            if "xid" in repeater.ask(**request):
                break
            assert asked_at < free_by, f"{name}: the key of a dead request is still taken"
            time.sleep(0.1)
        assert repeater.ask(do="commit")["outcome"] == "COMMITTED"
        assert bank.balances(account)[0] == 98
    print("ok    ", name)


def main(names: list[str]) -> None:
    with contextlib.ExitStack() as stack:
        stack.callback((bank := Postgres()).stop)
        cluster = stack.enter_context(Cluster({"bank": bank.bank}))
        threads = stack.enter_context(ThreadPoolExecutor(2))
        checks = [threads.submit(check, name, account, bank, cluster) for account, name in enumerate(names, 1)]
        failures = [error for each in checks if (error := each.exception())]
        assert not failures, failures


if __name__ == "__main__":
    # The rig has taken the path of the binary.
    main(sys.argv[1:] or NAMES)
