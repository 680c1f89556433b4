"""SQLAlchemy and Django, as their users call them. Methods yield what they wait for."""

import copy
import functools

import django
import pymysql
import sqlalchemy
from django.conf import settings
from django.db import connections, models, transaction
from psycopg import IsolationLevel
from python_libraries import ASYNC_FLAGS, ENDS, STREAMS, Library, mysql_login
from sqlalchemy import event, orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from verdict._rpc._calls import with_block

DATABASES = ["postgres", "mariadb", "mysql"]
HOOKS = ["before_commit", "after_commit", "after_rollback"]

pymysql.install_as_MySQLdb()
settings.configure(DATABASES={"default": {}})
django.setup()


class Item(orm.declarative_base()):
    __tablename__ = "item"
    run = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    n = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)


class DjangoItem(models.Model):
    pk = models.CompositePrimaryKey("run", "n")
    run = models.IntegerField()
    n = models.IntegerField()

    class Meta:
        app_label, db_table = "differential", "item"


@functools.cache
def engine_for(url, driver, level, init_command):
    url = f"{'mysql' if driver in ('pymysql', 'asyncmy') else 'postgresql'}+{driver}:{url.partition(':')[2]}"
    arguments = {
        "pymysql": {"ssl_disabled": True, "init_command": init_command},
        "asyncmy": {"init_command": init_command},
        "asyncpg": {"ssl": False},
    }
    create = create_async_engine if "async" in driver else sqlalchemy.create_engine
    return create(url, isolation_level=level, pool_size=1, connect_args=arguments.get(driver, {}))


class SqlAlchemyCore(Library):
    abilities = {
        "databases": DATABASES,
        "steps": ["put", "nested", "before_commit", "pool", *STREAMS, *ENDS],
        "isolation": ["engine", "engine options", "connection options"],
        "read_only": ["engine options", "connection options"],
        "flags": ["guard"],
    }
    postgres_drivers, mysql_driver = ("psycopg", "psycopg2"), "pymysql"
    is_orm = False

    def execution_options(self, way):
        options = {"isolation_level": self.level} if self.isolation_way == way else {}
        return options | ({"postgresql_readonly": True} if self.is_postgres and self.read_only_way == way else {})

    def open(self):
        driver = self.postgres_drivers[self.variant % 2] if self.is_postgres else self.mysql_driver
        init_command = "SET SESSION TRANSACTION READ ONLY" if self.read_only_way and not self.is_postgres else None
        engine = engine_for(self.url, driver, self.level if self.isolation_way == "engine" else None, init_command)
        if options := self.execution_options("engine options"):
            engine = engine.execution_options(**options)
        self.hooks, options = [], self.execution_options("connection options")
        if self.is_orm:
            self.db = (AsyncSession if self.is_async else orm.Session)(engine)
            if options:
                yield self.db.connection(execution_options=options)
        else:
            self.db = yield engine.connect()
            yield self.db.execution_options(**options)

    def sql(self, text):
        result = yield self.db.execute(sqlalchemy.text(text))
        return result.all() if result.returns_rows else []

    def stream(self, text, limit):
        statement = sqlalchemy.text(text).execution_options(yield_per=10)
        result = yield (self.db.stream if self.is_async else self.db.execute)(statement)
        rows = yield result.fetchmany(limit)
        yield result.close()
        return rows

    def sql_in_pool(self, text):
        def read(other):
            return (yield other.execute(sqlalchemy.text(text))).all()

        return with_block((self.db.bind if self.is_orm else self.db.engine).connect(), read)

    def put(self, run, n):
        if self.is_orm:
            self.db.add(Item(run=run, n=n))
        else:
            yield self.db.execute(sqlalchemy.insert(Item).values(run=run, n=n))

    def nested(self):
        return self.db.begin_nested()

    def add_hook(self, name, hook):
        blocking = copy.copy(self)
        blocking.db = target = getattr(self.db, "sync_session", None) or getattr(self.db, "sync_connection", self.db)

        def listener(_):
            # A session also calls its hooks for savepoints.
            if not self.is_orm or not target.in_nested_transaction():
                hook(blocking)

        self.hooks.append((target, name if self.is_orm else "commit", listener))
        event.listen(*self.hooks[-1])

    def transact(self, work):
        # Without a connection and its transaction, SQLAlchemy would call no hooks.
        if self.is_orm:
            yield self.db.connection()
        elif not self.db.in_transaction():
            yield self.db.begin()
        try:
            yield from super().transact(work)
        except Exception:
            # After an error in a `commit` listener, SQLAlchemy's `rollback` sends nothing.
            if not self.is_orm and not self.db.closed and self.hooks:
                yield self.db.invalidate()
            raise

    def hand_over(self):
        for hook in self.hooks:
            event.remove(*hook)
        self.hooks = []
        if not self.is_orm and (self.variant & 8 or {"close", "cancel", "before_commit"} & set(self.kinds)):
            yield from self.close()
            yield from self.open()


class SqlAlchemyOrm(SqlAlchemyCore):
    abilities = SqlAlchemyCore.abilities | {"steps": ["put", "nested", "pool", *HOOKS, *STREAMS, *ENDS]}
    is_orm = True


class SqlAlchemyAsync(SqlAlchemyCore):
    abilities = SqlAlchemyOrm.abilities | {
        "databases": ["postgres"],
        "steps": ["put", "nested", "cancel", "pool", *HOOKS, *STREAMS, *ENDS],
        "flags": ASYNC_FLAGS,
    }
    postgres_drivers = ("psycopg_async", "asyncpg")
    is_async = True

    @property
    def is_orm(self):
        """A connection has no hooks after the end."""
        return bool(self.variant & 2 or {"after_commit", "after_rollback"} & set(self.kinds))


class SqlAlchemyAsyncmy(SqlAlchemyAsync):
    abilities = SqlAlchemyAsync.abilities | {"databases": ["mariadb", "mysql"], "flags": ["unawaited_enlist"]}
    mysql_driver = "asyncmy"


class Django(Library):
    abilities = {
        "databases": DATABASES,
        "steps": ["put", "nested", "after_commit", *STREAMS, *ENDS],
        "isolation": ["option", "session"],
        "read_only": ["session"],
        "flags": ["guard"],
    }

    def open(self):
        level = self.level if self.isolation_way == "option" else None
        if self.is_postgres:
            options = {"options": self.libpq_options("session")}
            options |= {"isolation_level": IsolationLevel[level.replace(" ", "_")]} if level else {}
        else:
            characteristics = self.characteristics("session")
            options = {"ssl_disabled": True, "isolation_level": level}
            options |= {"init_command": f"SET SESSION TRANSACTION {characteristics}"} if characteristics else {}
        login = mysql_login(self.url)
        database = {name.upper(): login[name] for name in ("host", "port", "user")} | {"NAME": login["database"]}
        database |= {"ENGINE": f"django.db.backends.{'postgresql' if self.is_postgres else 'mysql'}"}
        self.alias = repr(database := database | {"OPTIONS": options})
        connections.settings.setdefault(self.alias, connections.configure_settings({"default": database})["default"])
        self.db = connections[self.alias]
        yield self.db.ensure_connection()

    def streaming_cursor(self):
        """That of `QuerySet.iterator`."""
        return self.db.chunked_cursor()

    def put(self, run, n):
        yield DjangoItem.objects.using(self.alias).create(run=run, n=n)

    def nested(self):
        return transaction.atomic(self.alias)

    def add_hook(self, _name, hook):
        transaction.on_commit(lambda: hook(self), self.alias)

    def transact(self, work):
        return with_block(transaction.atomic(self.alias), lambda _: work)

    def around_branch(self, work):
        return self.transact(work) if self.variant % 2 else work

    def abandon(self, work):
        return work
