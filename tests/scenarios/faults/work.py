"""What the applications do while something fails."""

import contextlib
import math
import re
import statistics
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pymysql
from fixtures import Driver
from rig.waits import LIMIT, wait_for
from test_scenarios import DRIVERS, expect

from .network import add_host

# In seconds. What takes longer counts as never.
PATIENCE = 25
COMMITTED = {"outcome": "COMMITTED"}


def seconds_until(condition, since, patience=PATIENCE, pause=0.05):
    while not condition():
        if time.monotonic() - since > patience:
            return math.inf
        time.sleep(pause)
    return time.monotonic() - since


class Application(Driver):
    def __init__(self, stack, site, sdk, nodes=None):
        self.site, self.sdk, self.host = site, sdk, add_host(stack)
        super().__init__(stack, [*self.host.prefix, *DRIVERS[sdk]], nodes or site.addresses)

    def serve(self, name=None):
        name = name or self.sdk
        database = self.site.books["bank"].proxied_url.removesuffix("bank") + name
        self.ask(do="serve", database=database, json=f"{name}-json", bytes=f"{name}-bytes")

    def run(self, kind, steps):
        step = {"resource": f"{self.sdk}-json", "tag": "", "sleep_ms": 20}
        return self.ask(do=kind, key=str(uuid.uuid4()), steps=[step] * steps)


class Side:
    """A new account, and a session that competes for it."""

    def __init__(self, stack, site, resource, number, amount):
        self.book, self.number, self.amount, self.account = site.books[resource], number, amount, next(site.accounts)
        self._cursor = stack.enter_context(site.databases[resource].connect()).cursor()
        self._cursor.execute(f"INSERT INTO account VALUES ({self.account}, 100)")
        self._cursor.execute("SET lock_timeout = 1" if self.book.is_postgres else "SET innodb_lock_wait_timeout = 0")
        sql = f"UPDATE account SET balance = balance + {amount} WHERE id = {self.account}"
        self.work = {"resource": resource, "url": self.book.proxied_url, "sql": sql}

    def is_free(self):
        with contextlib.suppress(psycopg.OperationalError, pymysql.OperationalError):
            self._cursor.execute(f"UPDATE account SET balance = balance WHERE id = {self.account}")
            return True
        return False


class Transfer:
    """Has updated two accounts, and is ready to commit."""

    def __init__(self, stack, application, **options):
        self._stack, self.application, site = stack, application, application.site
        self.debit = Side(stack, site, "bank", 1, -5)
        self.credit = Side(stack, site, "shop", 2, 5)
        reply = application.ask(do="transfer", work=[self.debit.work, self.credit.work], **options)
        assert "xid" in reply, f"the transfer did not begin: {reply}"
        self.xid = uuid.UUID(reply["xid"])
        assert not self.debit.is_free() and not self.credit.is_free(), "the transfer has locked nothing"

    def statement(self, side, step):
        return side.book.statement(step, self.xid, side.number)

    def read(self, side):
        return side.book.read(self.xid, side.number, side.account)

    def wait_until_prepared(self, side):
        wait_for("the branch is prepared", lambda: self.read(side) == "prepared", PATIENCE, 0.01)

    def commit_until_second_prepare(self):
        """Returns when the debit is prepared. The credit's PREPARE waits in the proxy until the result is called."""
        reached, released = threading.Event(), threading.Event()
        pattern, inspectors = re.compile(self.statement(self.credit, "prepare")), self.application.site.inspectors

        def delay(request):
            if pattern.search(request):
                reached.set()
                released.wait()

        inspectors[self.xid] = delay
        self._stack.callback(inspectors.pop, self.xid)
        self._stack.callback(released.set)
        self.application.send(do="commit")
        assert reached.wait(PATIENCE), f"the second PREPARE was not sent: {self.application.receive()}"
        wait_for("the debit is prepared", lambda: self.read(self.debit) == "prepared" or self.debit.is_free(), LIMIT)
        return released.set

    def is_free(self):
        return self.debit.is_free() and self.credit.is_free()

    def check_books(self, is_committed):
        wait_for(f"the locks of {self.xid} are free", self.is_free, PATIENCE)
        for side in (self.debit, self.credit):
            wait_for("the branch has ended", lambda side=side: self.read(side) != "prepared", PATIENCE)
            assert self.read(side) == 100 + side.amount * is_committed, f"{self.xid} left the balance {self.read(side)}"

    def seconds_until_committed(self, since):
        expect(self.application.receive(), COMMITTED)
        seconds = seconds_until(self.is_free, since)
        self.check_books(True)
        return seconds


class Traffic:
    """An application that makes one call after the other."""

    # The rate is full again after this many seconds without a failed or slow call.
    QUIET = 2

    def __init__(self, stack, application, kind, steps):
        self.failures, self._commits, self._stop = [], [], threading.Event()
        wait_for("a first commit", lambda: application.run(kind, steps).get("outcome") == "COMMITTED", LIMIT)
        self._loop = stack.enter_context(ThreadPoolExecutor(1)).submit(self._repeat, application, kind, steps)
        stack.callback(application.process.kill)
        wait_for("the traffic runs", lambda: len(self._commits) >= 3, LIMIT)
        self._longest_usual_gap = 0.4 + statistics.median(end - start for start, end in self._commits)

    def _repeat(self, application, kind, steps):
        while not self._stop.wait(0.03):
            start, reply = time.monotonic(), application.run(kind, steps)
            if reply.get("outcome") == "COMMITTED":
                self._commits.append((start, time.monotonic()))
            else:
                self.failures.append(reply)

    def seconds_until_commit(self, since):
        """Until the running call has ended, and a later one has committed."""
        seconds_until(lambda: self._commits[-1][0] > since, since)
        return next((end - since for start, end in self._commits if start > since), math.inf)

    def seconds_until_full_rate(self, since):
        def end_of_last_gap():
            times = [since, *[end for _, end in self._commits if end > since], time.monotonic()]
            gaps = zip(times, times[1:], strict=False)
            return max((end for start, end in gaps if end - start > self._longest_usual_gap), default=since)

        waited = seconds_until(lambda: time.monotonic() - end_of_last_gap() > self.QUIET, since)
        return waited if waited == math.inf else end_of_last_gap() - since

    def stop(self):
        self._stop.set()
        self._loop.result()
