"""A branch that was seen to write sends PostgreSQL's checks and its PREPARE in one message. No guard is lost by that.

Usage: python test_one_message.py PATH_OF_THE_VERDICT_BINARY [DRIVER...]
"""

import contextlib
import itertools
import re
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor

import psycopg
from fixtures import Book, Cluster, Driver
from rig.databases import MariaDb, Postgres
from rig.proxy import Proxy
from rig.queries import sql
from rig.tiers import exit_unless_full
from rig.waits import LIMIT, wait_for
from test_scenarios import DRIVERS

# asyncpg returns no rows from a message with several statements.
NAMES = [name for name in DRIVERS if name != "asyncio"]
SCHEMA = """
    CREATE VIEW announcement AS SELECT '' AS channel;
    CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_notify(NEW.channel, ''''); RETURN NEW; END';
    CREATE TRIGGER announce INSTEAD OF INSERT ON announcement FOR EACH ROW EXECUTE FUNCTION announce();
    CREATE TABLE late (statement text);
    CREATE FUNCTION run_late() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN EXECUTE NEW.statement; RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER late AFTER INSERT ON late INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION run_late();
    CREATE FUNCTION fail(state text) RETURNS void LANGUAGE plpgsql AS 'BEGIN RAISE USING errcode = state; END'"""
ONE_MESSAGE = rb"SAVEPOINT verdict_checks.*PREPARE TRANSACTION"
EVIDENCE = re.compile(rb"(\d+)@(\d+)/(\d+)\+(\d+)-(\d+)")


class Check:
    """Each transaction has a statement in PostgreSQL, and adds 1 to an account in MariaDB."""

    def __init__(self, stack, name, books, nodes, accounts):
        self.name, self.books, self.accounts = name, books, accounts
        self.bank = stack.enter_context(psycopg.connect(books["bank"].url, autocommit=True))
        self.proxy = Proxy(self.bank.info.port)
        self.url = books["bank"].url.replace(f":{self.bank.info.port}/", f":{self.proxy.port}/")
        self.requests, self.replies = [], []
        self.proxy.inspect = lambda request: self.requests.append(request) or True
        self.proxy.observe = self.replies.append
        self.driver = Driver(stack, DRIVERS[name], nodes)

    def value(self, query):
        return self.bank.execute(query).fetchone()[0]

    def begin(self, sql, url=None):
        self.account = next(self.accounts)
        credit = f"UPDATE account SET balance = balance + 1 WHERE id = {self.account}"
        work = [
            {"resource": "bank", "url": url or self.url, "sql": sql.format(id=self.account), "keeps_pool": True},
            {"resource": "shop", "url": self.books["shop"].url, "sql": credit},
        ]
        self.xid = self.driver.ask(do="transfer", work=work)["xid"]
        self.requests.clear()
        self.replies.clear()

    def commit(self, outcome, *, in_one_message=True):
        reply = self.driver.ask(do="commit")
        assert reply["outcome"] == outcome, reply
        if in_one_message is not None:
            assert any(re.search(ONE_MESSAGE, each, re.S) for each in self.requests) == in_one_message, self.requests
        assert self.books["shop"].read(uuid.UUID(self.xid), 2, self.account) == 100 + (outcome == "COMMITTED")
        return reply

    def debit(self, **expected):
        self.begin("UPDATE account SET balance = balance - 1 WHERE id = {id}")
        self.commit("COMMITTED", **expected)
        assert self.value(f"SELECT balance FROM account WHERE id = {self.account}") == 99

    def is_prepared(self):
        return self.value(f"SELECT count(*) FROM pg_prepared_xacts WHERE gid LIKE '%{self.xid}%'") > 0

    def check_the_evidence(self):
        before = self.value("SELECT pg_current_wal_insert_lsn() - '0/0'")
        self.debit()
        number, *server, position, started = map(int, EVIDENCE.search(b"".join(self.replies)).groups())
        assert number == self.value(f"SELECT xmin::text::int8 FROM account WHERE id = {self.account}")
        assert server == [self.value("SELECT system_identifier FROM pg_control_system()"), 1]
        assert before < position < self.value("SELECT pg_current_wal_insert_lsn() - '0/0'")
        assert started == self.value("SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000)::int8")

    def check_readers(self):
        for statement in ("SELECT balance FROM account", "UPDATE account SET balance = 0 WHERE false"):
            self.begin(statement)
            self.commit("COMMITTED", in_one_message=False)
            assert b"PREPARE TRANSACTION" not in b"".join(self.requests)

    def check_a_trigger_that_only_notifies(self):
        """PostgreSQL could not prepare the notification."""
        self.bank.execute(f"LISTEN {self.name}")
        self.begin(f"INSERT INTO announcement VALUES ('{self.name}')")
        self.commit("COMMITTED")
        assert list(self.bank.notifies(timeout=LIMIT, stop_after=1))

    def check_a_lost_mark(self):
        self.begin("UPDATE account SET balance = 99 WHERE id = {id} AND set_config('verdict.branch', '', true) = ''")
        self.commit("COMMITTED")

    def check_refusals(self):
        """Each fails in PREPARE. The second has the code of a wrong assumption."""
        refusals = {"40001": "SELECT fail(''40001'')", "42704": "SELECT fail(''42704'')", "0A000": "NOTIFY a"}
        for state, statement in refusals.items():
            self.begin(f"INSERT INTO late VALUES ('{statement}')")
            assert self.commit("ABORTED")["source_code"] == state
            assert not self.value("SELECT count(*) FROM pg_stat_activity WHERE state LIKE '%aborted%'")

    def check_lost_messages(self):
        for lost in ("request", "reply"):
            self.debit()
            self.begin("UPDATE account SET balance = balance - 1 WHERE id = {id}")
            with ThreadPoolExecutor() as threads:
                with self.proxy.losing(ONE_MESSAGE, lost) as fault:
                    committing = threads.submit(self.commit, "ABORTED", in_one_message=None)
                    is_sent = self.is_prepared if lost == "reply" else lambda it=fault: it.connections
                    wait_for("it is sent", is_sent, LIMIT)
                committing.result()
            wait_for("the row is free", lambda: self.books["bank"].is_unlocked(self.account), LIMIT)
            assert self.value(f"SELECT balance FROM account WHERE id = {self.account}") == 100

    def check_a_prepare_after_the_abort(self):
        """The connection breaks while a deferred trigger waits, and the server goes on afterwards."""
        lock = next(self.accounts)
        self.bank.execute(f"SELECT pg_advisory_lock({lock})")
        self.begin(f"INSERT INTO late VALUES ('SELECT pg_advisory_xact_lock({lock})')")
        waits = f"SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = {lock} AND NOT granted"
        with ThreadPoolExecutor() as threads:
            with self.proxy.losing(ONE_MESSAGE, "reply"):
                committing = threads.submit(self.commit, "ABORTED")
                wait_for("the trigger waits", lambda: self.value(waits), LIMIT)
            committing.result()
        self.bank.execute(f"SELECT pg_advisory_unlock({lock})")
        wait_for("the branch has ended", lambda: self.value(f"SELECT pg_try_advisory_lock({lock})"), LIMIT)
        assert not self.value(f"SELECT count(*) FROM late WHERE statement LIKE '%({lock})'")

    def check_another_database(self):
        """The other SDKs know the database of a connection before its branch begins, or have a pool for each."""
        if self.name == "python":
            sql(url := self.url.removesuffix("bank") + "postgres", "CREATE TABLE stray (id int)")
            self.begin("INSERT INTO stray VALUES (1)", url)
            assert "postgres" in self.commit("ABORTED")["reason"]
            assert b"PREPARE TRANSACTION\0" not in b"".join(self.replies)


def run(name, *arguments):
    with contextlib.ExitStack() as stack:
        check = Check(stack, name, *arguments)
        check.debit(in_one_message=False)
        for method in [each for each in vars(Check) if each.startswith("check_")]:
            try:
                getattr(check, method)()
            except Exception as error:
                raise AssertionError(f"{name}, {method}\n{check.driver.log()}") from error
    print("ok    ", name)


def main(names):
    with contextlib.ExitStack() as stack:
        books = {"bank": Book(stack, Postgres(), 200), "shop": Book(stack, MariaDb(), 200)}
        sql(books["bank"].url, SCHEMA)
        sql(books["bank"].url, "ALTER DATABASE bank SET lock_timeout = 0")
        cluster, accounts = Cluster(stack, 3, books, []), itertools.count()
        for name in names:
            run(name, books, cluster.nodes, accounts)


if __name__ == "__main__":
    exit_unless_full()
    # The rig has taken the path of the binary.
    main(sys.argv[1:] or NAMES)
