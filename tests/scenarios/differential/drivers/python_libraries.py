"""The database drivers of Python, as their users call them. Methods yield what they wait for."""

import json
import zlib
from urllib.parse import urlsplit

import asyncmy
import asyncpg
import psycopg
import psycopg2
import pymysql
from verdict._rpc._calls import with_block

ENDS = ["commit", "rollback", "close"]
STREAMS = ["stream", "half_stream"]
ASYNC_FLAGS = ["guard", "unawaited_enlist"]
_outside, _pools = {}, {}


def mysql_login(url):
    parts = urlsplit(url)
    login = {"host": parts.hostname, "port": parts.port, "user": parts.username, "database": parts.path[1:]}
    return login | {"ssl_disabled": True}


def connect_outside(database):
    url = database["url"]
    if url not in _outside:
        is_postgres = database["kind"] == "postgres"
        connect, login = (psycopg.connect, {"conninfo": url}) if is_postgres else (pymysql.connect, mysql_login(url))
        _outside[url] = connect(**login, autocommit=True)
    return _outside[url]


def fetch(db, text):
    with db.cursor() as cursor:
        cursor.execute(text)
        return cursor.fetchall() if cursor.description else []


class Library:
    """One run's connection, in the style of the DB-API."""

    is_async = False

    def __init__(self, request):
        self.url, self.is_postgres = request["database"]["url"], request["database"]["kind"] == "postgres"
        setup = request["setup"]
        self.autocommit = setup.get("autocommit", False)
        self.isolation_way, self.level = [setup.get("isolation", {}).get(name) for name in ("way", "level")]
        self.read_only_way = setup.get("read_only", {}).get("way")
        self.pool_size = 2 if setup.get("spare_connection") else 1
        self.kinds = [step["do"] for step in request["steps"]]
        self.statements = [step.get("text") for step in request["steps"]]
        # Both runs of a program get the same number.
        self.variant = zlib.crc32(json.dumps([self.kinds, setup, request["afterwards"][1]["end"]]).encode())

    def server_settings(self, way):
        """The defaults of a PostgreSQL session that are set in this way."""
        settings = {"default_transaction_isolation": self.level} if self.isolation_way == way else {}
        return settings | ({"default_transaction_read_only": "on"} if self.read_only_way == way else {})

    def libpq_options(self, way):
        return " ".join(f"-c{name}=" + value.replace(" ", "\\ ") for name, value in self.server_settings(way).items())

    def characteristics(self, way):
        """The same for SET TRANSACTION of MariaDB and MySQL."""
        parts = [f"ISOLATION LEVEL {self.level}"] * (self.isolation_way == way)
        return ", ".join(parts + ["READ ONLY"] * (self.read_only_way == way))

    def sql(self, text):
        yield from ()
        return fetch(self.db, text)

    def streaming_cursor(self):
        return self.db.cursor("streamed" if self.is_postgres else pymysql.cursors.SSCursor)

    def stream(self, text, limit):
        def read(cursor):
            yield cursor.execute(text)
            return (yield cursor.fetchmany(limit))

        return with_block(self.streaming_cursor(), read)

    def end(self, name):
        return getattr(self.db, name)()

    def transact(self, work):
        """Runs steps in the library's own transaction."""
        try:
            yield from work
            yield self.db.commit()
        except Exception:
            yield self.db.rollback()
            raise

    def around_branch(self, work):
        return work

    def abandon(self, work):
        try:
            yield from work
        finally:
            yield self.db.rollback()

    def hand_over(self):
        """The transaction has ended, and the next user comes."""
        if "close" in self.kinds:
            yield from self.close()
            yield from self.open()

    def close(self):
        yield self.db.close()


class Psycopg(Library):
    abilities = {
        "databases": ["postgres"],
        "steps": ["nested", *STREAMS, *ENDS],
        "isolation": ["attribute", "options"],
        "read_only": ["attribute", "deferrable", "options"],
        "flags": ["autocommit", "guard"],
    }
    connection_class = psycopg.Connection

    def open(self):
        options = self.libpq_options("options")
        self.db = yield self.connection_class.connect(self.url, autocommit=self.autocommit, options=options)
        if self.isolation_way == "attribute":
            yield self.db.set_isolation_level(psycopg.IsolationLevel[self.level.replace(" ", "_")])
        if self.read_only_way in ("attribute", "deferrable"):
            yield self.db.set_read_only(True)
        if self.read_only_way == "deferrable":
            yield self.db.set_deferrable(True)

    def sql(self, text):
        cursor = yield self.db.execute(text)
        return (yield cursor.fetchall()) if cursor.description else []

    def nested(self):
        return self.db.transaction()

    def transact(self, work):
        if self.autocommit or "nested" in self.kinds:
            return with_block(self.db.transaction(), lambda _: work)
        return super().transact(work)

    def hand_over(self):
        # psycopg loses count of its blocks if a statement ends the transaction in the outermost one.
        if "nested" in self.kinds and {"COMMIT", "ROLLBACK"} & set(self.statements):
            yield from self.close()
            yield from self.open()
        yield from super().hand_over()


class PsycopgAsync(Psycopg):
    abilities = Psycopg.abilities | {
        "steps": ["nested", "cancel", *STREAMS, *ENDS],
        "flags": ["autocommit", *ASYNC_FLAGS],
    }
    connection_class, is_async = psycopg.AsyncConnection, True


class Psycopg2(Library):
    abilities = {
        "databases": ["postgres"],
        "steps": [*STREAMS, *ENDS],
        "isolation": ["before autocommit", "after autocommit", "options"],
        "read_only": ["before autocommit", "after autocommit", "options"],
        "flags": ["autocommit", "guard"],
    }

    def open(self):
        self.db = yield psycopg2.connect(self.url, options=self.libpq_options("options"))
        self.set_session("before autocommit")
        self.db.autocommit = self.autocommit
        self.set_session("after autocommit")

    def streaming_cursor(self):
        # With autocommit it refuses named cursors, even in `with connection:`.
        return self.db.cursor(None if self.autocommit else "streamed")

    def set_session(self, way):
        if self.isolation_way == way:
            self.db.set_session(isolation_level=self.level)
        if self.read_only_way == way:
            self.db.readonly = True

    def transact(self, work):
        return with_block(self.db, lambda _: work)


class PyMysql(Library):
    abilities = {
        "databases": ["mariadb", "mysql"],
        "steps": [*STREAMS, *ENDS],
        "isolation": ["session", "next transaction"],
        "read_only": ["session", "next transaction"],
        "flags": ["autocommit"],
    }

    def connect(self):
        return pymysql.connect(**mysql_login(self.url), autocommit=self.autocommit)

    def open(self):
        self.db = yield self.connect()
        for way, scope in [("session", "SESSION"), ("next transaction", "")]:
            if characteristics := self.characteristics(way):
                yield from self.sql(f"SET {scope} TRANSACTION {characteristics}")

    def transact(self, work):
        if self.autocommit:
            yield self.db.begin()
        yield from super().transact(work)

    def close(self):
        if self.db.open:
            yield self.db.close()


class Asyncmy(PyMysql):
    abilities = PyMysql.abilities | {"steps": ["cancel", *STREAMS, *ENDS], "flags": ["autocommit", "unawaited_enlist"]}
    is_async = True

    def connect(self):
        login = mysql_login(self.url)
        del login["ssl_disabled"]
        return asyncmy.connect(**login, autocommit=self.autocommit)

    def sql(self, text):
        def read(cursor):
            yield cursor.execute(text)
            return (yield cursor.fetchall())

        return with_block(self.db.cursor(), read)

    def streaming_cursor(self):
        return self.db.cursor(asyncmy.cursors.SSCursor)

    def end(self, name):
        return self.db.ensure_closed() if name == "close" else super().end(name)

    def hand_over(self):
        # A cancelled statement closes the connection.
        if "close" in self.kinds or "cancel" in self.kinds:
            yield from self.close()
            yield from self.open()

    def close(self):
        yield self.db.ensure_closed()


class Asyncpg(Library):
    abilities = {
        "databases": ["postgres"],
        "steps": ["nested", "cancel", "close", "pool", *STREAMS],
        "isolation": ["transaction", "pool"],
        "read_only": ["transaction", "pool"],
        "flags": ASYNC_FLAGS,
    }
    is_async = True

    def open(self):
        settings = self.server_settings("pool")
        if (key := (self.url, self.pool_size, *settings.items())) not in _pools:
            _pools[key] = yield asyncpg.create_pool(
                self.url, min_size=1, max_size=self.pool_size, ssl=False, server_settings=settings
            )
        self.pool = _pools[key]
        self.db = yield self.pool.acquire()

    def sql(self, text):
        return (yield self.db.fetch(text) if text.startswith("SELECT") else self.db.execute(text))

    def nested(self):
        return self.db.transaction()

    def stream(self, text, limit):
        return (yield (yield self.db.cursor(text)).fetch(limit))

    def sql_in_pool(self, text):
        return (yield self.pool.fetch(text))

    def end(self, _name):
        return self.pool.release(self.db)

    def transact(self, work):
        level = self.level.lower().replace(" ", "_") if self.isolation_way == "transaction" else None
        block = self.db.transaction(isolation=level, readonly=self.read_only_way == "transaction")
        return with_block(block, lambda _: work)

    def around_branch(self, work):
        return self.transact(work) if "transaction" in (self.isolation_way, self.read_only_way) else work

    def abandon(self, work):
        return work

    def close(self):
        yield self.pool.release(self.db)
