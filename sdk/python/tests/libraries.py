"""The database libraries behind one interface, as their users call them."""

from urllib.parse import urlsplit

import asyncmy
import asyncpg
import django.db
import psycopg
import psycopg2.extras
import pymysql
import sqlalchemy
from django.conf import settings
from shortcuts import play
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from verdict._rpc._calls import with_block


class Library:
    def __init__(self, name, server, connect=None, is_async=False):
        self.name, self.server, self.connect, self.is_async = name, server, connect, is_async

    def open(self):
        self.db = yield self.connect()

    def close(self):
        yield self.db.ensure_closed() if isinstance(self.db, asyncmy.Connection) else self.db.close()

    def execute(self, sql):
        return (self.db if hasattr(self.db, "execute") else self.db.cursor()).execute(sql)

    def add(self, amount):
        return self.execute(f"UPDATE account SET balance = balance + {amount} WHERE id = 1")

    def locally(self, work):
        """Runs steps in a local transaction."""
        if hasattr(self.db, "transaction"):
            return (yield from with_block(self.db.transaction(), lambda _: work))
        try:
            result = yield from work
        except Exception:
            yield self.db.rollback()
            raise
        yield self.db.commit()
        return result


def engine_for(server, driver):
    url = f"{'mysql' if server.kind == 'mariadb' else 'postgresql'}+{driver}:{server.url.partition(':')[2]}"
    options = {"ssl_disabled": True} if driver == "pymysql" else {}
    is_async = "async" in driver or driver == "aiomysql"
    return create_async_engine(url) if is_async else sqlalchemy.create_engine(url, connect_args=options)


class SqlAlchemy(Library):
    def __init__(self, kind, server, driver):
        super().__init__(f"SQLAlchemy {kind} over {driver}", server, is_async="async" in driver)
        self.kind, self.driver = kind, driver

    def open(self):
        self.engine = engine_for(self.server, self.driver)
        if self.kind == "Core":
            self.db = yield self.engine.connect()
        elif self.kind == "scoped":
            self.db = orm.scoped_session(orm.sessionmaker(self.engine))
        else:
            self.db = (AsyncSession if self.is_async else orm.Session)(self.engine)

    def close(self):
        yield self.db.close()
        yield self.engine.dispose()

    def execute(self, sql):
        return self.db.execute(sqlalchemy.text(sql))


class Django(Library):
    def __init__(self, server, alias):
        super().__init__(f"Django over {server.kind}", server, lambda: django.db.connections[alias])

    def locally(self, work):
        with django.db.transaction.atomic(self.db.alias):
            return (yield from work)


def all_libraries(postgres, mariadb):
    def configure(server, engine):
        url = urlsplit(server.url)
        login = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
        return {"ENGINE": f"django.db.backends.{engine}", **login}

    pymysql.install_as_MySQLdb()
    settings.configure(DATABASES={"default": configure(postgres, "postgresql"), "shop": configure(mariadb, "mysql")})
    django.setup()
    url, login = postgres.url, mariadb.login | {"ssl_disabled": True}
    drivers = [(postgres, name) for name in ("psycopg", "psycopg2", "psycopg_async", "asyncpg")]
    drivers += [(mariadb, name) for name in ("pymysql", "asyncmy")]
    return [
        Library("psycopg", postgres, lambda: psycopg.connect(url)),
        Library("psycopg, dicts", postgres, lambda: psycopg.connect(url, row_factory=psycopg.rows.dict_row)),
        Library("psycopg for asyncio", postgres, lambda: psycopg.AsyncConnection.connect(url), True),
        Library("psycopg2", postgres, lambda: psycopg2.connect(url)),
        Library("psycopg2, dicts", postgres, lambda: psycopg2.extras.RealDictConnection(url)),
        Library("asyncpg", postgres, lambda: asyncpg.connect(url), True),
        Library("PyMySQL", mariadb, lambda: pymysql.connect(**login)),
        Library("PyMySQL, dicts", mariadb, lambda: pymysql.connect(**login, cursorclass=pymysql.cursors.DictCursor)),
        Library("asyncmy", mariadb, lambda: asyncmy.connect(**mariadb.login), True),
        *[SqlAlchemy(kind, *driver) for kind in ("Core", "ORM") for driver in drivers],
        SqlAlchemy("scoped", postgres, "psycopg"),
        Django(postgres, "default"),
        Django(mariadb, "shop"),
    ]


def for_each(test, libraries, scenario):
    """Runs `scenario(library)` with a new connection of each library."""

    def connected(library):
        yield from library.open()
        try:
            yield from scenario(library)
        finally:
            yield from library.close()

    for library in libraries:
        with test.subTest(library.name):
            library.server.reset()
            play(connected(library), library.is_async)
