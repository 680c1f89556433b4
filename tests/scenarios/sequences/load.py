"""Clients that write the same row to each database. They are slow, because a repair runs a program for each loss."""

import contextlib
import random
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pymysql
import verdict
from rig.waits import LIMIT, wait_for

WRITERS = 3
# The SDK refuses a server that is read-only with a ValueError.
FAILURES = (psycopg.Error, pymysql.Error, ValueError, verdict.Aborted, verdict.HeuristicOutcome)


class Load:
    def __init__(self, stack, nodes, databases):
        self.times = {}
        """When each transfer began and ended, by its key."""
        self.committed, self.failures = [], []
        self._nodes, self._databases, self._hurried = nodes, databases, 0
        self._runs, self._stopped = threading.Event(), threading.Event()
        self._turns = [threading.Lock() for _ in range(WRITERS)]
        pool = stack.enter_context(ThreadPoolExecutor(WRITERS))
        stack.callback(self._stopped.set)
        self._writers = [pool.submit(self._write, turn) for turn in self._turns]

    def pause(self):
        self._runs.clear()
        for turn in self._turns:
            with turn:
                pass

    def resume(self):
        self._runs.set()

    def proceed(self, commits=4):
        """Returns amid a burst, so that the caller's next step meets transactions in all of their phases."""
        goal, self._hurried = len(self.committed) + commits, commits + 2 * WRITERS
        self.resume()
        try:
            wait_for("transfers commit", lambda: self.has_committed(goal), LIMIT, pause=0.002)
        except AssertionError as error:
            error.add_note(f"The last failures: {self.failures[-3:]}")
            raise

    def has_committed(self, count):
        for writer in self._writers:
            if writer.done():
                writer.result()
        return len(self.committed) >= count

    def _write(self, turn):
        with verdict.Client(self._nodes, deadline=LIMIT) as client:
            while not self._stopped.wait(0.02):
                try:
                    with turn, contextlib.ExitStack() as stack:
                        if self._runs.is_set():
                            self._use_connections(client, stack)
                except FAILURES as error:
                    self.failures.append(repr(error))
                    self._stopped.wait(0.1)

    def _use_connections(self, client, stack):
        """As in a pool, some connections are new after an address has moved, and others are not."""
        connections = {}
        for name, database in self._databases.items():
            connections[name] = database.connect(database.address)
            stack.callback(close, connections[name])
        for _ in range(random.randint(3, 10)):
            rest_until = time.monotonic() + random.uniform(0.2, 0.6)
            while self._hurried <= 0 and self._runs.is_set() and time.monotonic() < rest_until:
                time.sleep(0.01)
            if self._stopped.is_set() or not self._runs.is_set():
                return
            self._hurried -= 1
            self._transfer(client, connections)

    def _transfer(self, client, connections):
        key, began = str(uuid.uuid4()), time.time()
        try:
            with client.atomic(key) as transaction:
                for name, db in connections.items():
                    transaction.enlist_database(name, db)
                    db.cursor().execute(f"INSERT INTO moved VALUES ('{key}')")
            self.committed.append(key)
        finally:
            self.times[key] = (began, time.time())


def close(db):
    with contextlib.suppress(pymysql.Error):
        db.close()
