"""Runs the recipes of docs/migrations.md with Alembic and Django, and uses the tables that they install.

Usage: python test_migrations.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import copy
import io
import os
import re
import subprocess
import sys
import tempfile
import textwrap
import unittest
from pathlib import Path
from urllib.parse import urlsplit

import django.conf
import django.db
import django.test.utils
import pymysql
import sqlalchemy
import verdict
from alembic import command
from alembic.config import Config
from django.core.management import call_command
from rig import BINARY, ROOT
from rig.databases import IS_MYSQL, MariaDb, Postgres, Sqlite
from rig.waits import wait_for
from shortcuts import new_event
from verdict import migrations
from verdict._rpc._calls import run
from verdict._transaction._database_check import find_mismatch
from verdict.testing import Node

GUIDE = (ROOT / "docs/migrations.md").read_text()
MYSQL = "mysql" if IS_MYSQL else "mariadb"
SERVERS = []
MODELS = """
import sqlalchemy as sa
target_metadata = sa.MetaData()
sa.Table("verdict_notes", target_metadata, sa.Column("verdict_stamp", sa.Integer))
"""
DJANGO_MODELS = """
from django.db import models
class Note(models.Model):
    verdict_stamp = models.IntegerField()
    class Meta:
        db_table = "verdict_notes"
"""
ADD_NOTE = "INSERT INTO verdict_notes (verdict_stamp) VALUES (1)"


def setUpModule():
    for start in (Postgres, MariaDb, Sqlite):
        SERVERS.append(server := start())
        unittest.addModuleCleanup(server.stop)
    SERVERS[0].sql("CREATE USER app")
    SERVERS[1].sql("CREATE USER app@'127.0.0.1'")


def recipes(section, language="python"):
    return re.findall(rf"```{language}\n(.*?)```", GUIDE.split(f"\n## {section}\n")[1].split("\n## ")[0], re.S)


def schema(kind):
    return subprocess.check_output([BINARY, "schema", kind], text=True)


def sibling(server, name, user=None):
    """Another database of the server, or another login."""
    db, url = copy.copy(server), urlsplit(server.url)
    db.name, db.resource, user = name, f"{db.kind}_{name}", user or url.username
    if db.kind == "sqlite":
        db.url = str(db.folder / name)
    else:
        db.url = f"{url.scheme}://{user}@127.0.0.1:{url.port}/{name}"
    return db


def create_database(server, name):
    if server.kind != "sqlite":
        server.sql(f"CREATE DATABASE {name}")
    return sibling(server, name)


def engine_for(db):
    prefix = {"postgres": "postgresql+psycopg://", "mariadb": "mysql+pymysql://", "sqlite": "sqlite:///"}[db.kind]
    suffix = "?ssl_disabled=true" if db.kind == "mariadb" else ""
    return sqlalchemy.create_engine(prefix + db.url.split("://")[-1] + suffix, poolclass=sqlalchemy.NullPool)


def count(db, table):
    return db.value(f"SELECT count(*) FROM {table}")


def open_table(db):
    def add_note(connection, _):
        connection.cursor().execute(ADD_NOTE)

    return contextlib.closing(verdict.BranchTable(db.url, add_note, add_note, add_note))


def create_new_and_existing(tool):
    """An existing database has tables that Verdict has created, two lanes, and an event."""
    new, existing = [[create_database(server, f"{tool}_{age}") for server in SERVERS] for age in ("new", "existing")]
    for db in existing:
        db.command("outbox", "init", "--lanes=2")
        with open_table(db), engine_for(db).begin() as connection:
            verdict.Outbox().add(connection, "earlier", key="1", payload=b"")
    return new + existing


def django_settings(db):
    engine = {"postgres": "postgresql", "mariadb": "mysql", "sqlite": "sqlite3"}[db.kind]
    url = urlsplit(db.url)
    place = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": db.name}
    return {"ENGINE": f"django.db.backends.{engine}", **({"NAME": db.url} if db.kind == "sqlite" else place)}


class Migrations(unittest.TestCase):
    def new_folder(self):
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def restrict(self, db):
        """A login that cannot create tables."""
        if db.kind == "sqlite":
            return db
        tables = "ALL TABLES IN SCHEMA public TO app" if db.kind == "postgres" else "* TO app@'127.0.0.1'"
        db.sql(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {tables}")
        if db.kind == "postgres":
            db.sql("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        app = sibling(db, db.name, "app")
        self.assertRaisesRegex(Exception, "denied", app.sql, "CREATE TABLE other (id int)")
        return app

    def use_tables(self, databases):
        databases = [self.restrict(db) for db in databases]
        resources = {db.resource: db.url for db in databases if db.kind != "sqlite"}
        tables = {f"{db.resource}_table": self.enterContext(open_table(db)) for db in databases}
        with (
            Node(resources | dict.fromkeys(tables, "stream"), binary=BINARY) as node,
            node.client(deadline=60) as client,
            verdict.Participants(client, tables) as participants,
        ):
            participants.attach()
            for db in databases:
                with self.subTest(db.resource), engine_for(db).connect() as connection:
                    self.use_database(client, db, connection)

    def use_database(self, client, db, connection):
        inbox, event = verdict.Inbox("mailer"), new_event()
        with connection.begin():
            verdict.Outbox().add(connection, "noted", key="1", payload=b"")
            self.assertEqual([inbox.once(connection, event) for _ in range(2)], [True, False])
        expected = 2 if "existing" in db.name else 1
        self.assertEqual((count(db, "verdict_outbox"), count(db, "verdict_relay")), (expected, expected))
        with client.atomic(vote_timeout=60) as order:
            order.add(f"{db.resource}_table", "")
            if db.kind != "sqlite":
                order.enlist_database(db.resource, connection)
                connection.exec_driver_sql(ADD_NOTE)
        wait_for("all is committed", lambda: count(db, "verdict_notes") == (2 if db.kind == "sqlite" else 3), 60)

    def init_alembic(self, db, configure=None):
        """A project from Alembic's own template, in which `configure` replaces the call of that name."""
        folder = self.new_folder()
        with contextlib.redirect_stdout(io.StringIO()):
            command.init(Config(folder / "alembic.ini"), str(folder))
        env = (folder / "env.py").read_text().replace("\ntarget_metadata = None\n", MODELS)
        if configure:
            env = re.sub(r" +context.configure\(\s+connection=[^)]*\)", textwrap.indent(configure, " " * 8), env)
        (folder / "env.py").write_text(env)
        config = Config()
        config.set_main_option("script_location", str(folder))
        config.set_main_option("sqlalchemy.url", str(engine_for(db).url))
        return config

    def autogenerate(self, config):
        source = Path(command.revision(config, autogenerate=True).path).read_text()
        return set(re.findall(r"op\.(\w+)\('(\w+)'", source.split("def downgrade")[0]))

    def test_the_filter_and_the_guide_have_the_tables_of_the_schema(self):
        sql = "".join(map(schema, ("postgres", "mariadb", "mysql", "sqlite")))
        tables = set(re.findall(r"CREATE TABLE (?:IF NOT EXISTS )?(\w+)", sql))
        self.assertEqual(migrations._TABLES, tables)
        self.assertEqual(set(re.findall(r"verdict_\w+", GUIDE.split("\n## ")[1])), tables)

    def test_the_filter_combines_with_another(self):
        db = create_database(SERVERS[2], "filters")
        db.command("outbox", "init")
        for table in ("spatial_ref_sys", "verdict_drafts", "verdict_notes"):
            db.sql(f"CREATE TABLE {table} (verdict_stamp integer)")
        unfiltered, combined = [self.autogenerate(self.init_alembic(db, env)) for env in (None, recipes("Alembic")[1])]
        self.assertIn(("drop_table", "verdict_outbox"), unfiltered)
        self.assertEqual(combined, {("drop_table", "verdict_drafts")})

    def test_alembic(self):
        configure, _, upgrade = recipes("Alembic")
        for db in (databases := create_new_and_existing("alembic")):
            with self.subTest(db.resource):
                config = self.init_alembic(db, configure)
                self.assertEqual(self.autogenerate(config), {("create_table", "verdict_notes")})
                revision = Path(command.revision(config, "Add Verdict's tables").path)
                revision.write_text(revision.read_text() + upgrade)
                revision.with_name("verdict.sql").write_text(schema(db.kind.replace("mariadb", MYSQL)))
                command.upgrade(config, "head")
                command.downgrade(config, "-1")
                command.upgrade(config, "head")
                command.check(config)
        self.use_tables(databases)

    def test_django(self):
        databases, folder = create_new_and_existing("django"), self.new_folder()
        aliases = {db.resource if number else "default": db for number, db in enumerate(databases)}
        (folder / "shop").mkdir()
        (folder / "shop/models.py").write_text(DJANGO_MODELS)
        sys.path.append(str(folder))
        pymysql.install_as_MySQLdb()
        django.conf.settings.configure(
            INSTALLED_APPS=["shop"], DATABASES={key: django_settings(db) for key, db in aliases.items()}
        )
        django.setup()
        self.addCleanup(django.db.connections.close_all)
        call_command("makemigrations", "shop", verbosity=0)
        script = recipes("Django", "sh")[0].replace("mariadb", MYSQL)
        variables = {**os.environ, "PATH": f"{BINARY.parent}:{os.environ['PATH']}"}
        subprocess.run(["sh", "-ec", script], cwd=folder, env=variables, check=True)
        (folder / "shop/migrations/0002_verdict.py").write_text(recipes("Django")[0])
        for alias in aliases:
            for target in ("0002", "0001", "0002"):
                call_command("migrate", "shop", target, database=alias, verbosity=0)
            call_command("flush", database=alias, interactive=False)
        call_command("makemigrations", check=True, verbosity=0)
        self.use_tables(databases)
        self.run_django_tests({alias: db for alias, db in aliases.items() if "new" in db.name})

    def run_django_tests(self, aliases):
        exec(recipes("Django")[1], names := {})
        copies = {alias: sibling(db, f"test_{db.name}") for alias, db in aliases.items() if db.kind != "sqlite"}
        resources, event = {alias: db.url for alias, db in copies.items()}, new_event()

        class Orders(names["VerdictTestCase"]):
            databases = frozenset(aliases)

            def runTest(self):
                node = self.enterContext(Node(resources | {"table": "stream"}, binary=BINARY))
                client = self.enterContext(node.client(deadline=60))
                table = self.enterContext(open_table(copies["default"]))
                self.enterContext(verdict.Participants(client, {"table": table})).attach()
                with client.atomic(vote_timeout=60) as order:
                    order.add("table", "")
                    for alias in resources:
                        order.enlist_database(alias, django.db.connections[alias])
                    for alias in aliases:
                        with django.db.transaction.atomic(alias), (db := django.db.connections[alias]).cursor() as rows:
                            self.assertTrue(verdict.Inbox("mailer").once(db, event))
                            verdict.Outbox().add(db, "noted", key="1", payload=b"")
                            rows.execute("SELECT count(*) FROM verdict_outbox")
                            self.assertEqual(rows.fetchone(), (1,))

        created = django.test.utils.setup_databases(0, interactive=False, aliases=aliases)
        # A suite would also run the cleanups of this module.
        result = unittest.TestResult()
        Orders.setUpClass()
        for _ in range(2):
            Orders()(result)
        Orders.doClassCleanups()
        self.assertEqual((result.testsRun, result.errors, result.failures), (2, [], []))
        django.test.utils.teardown_databases(created, 0)

    def test_an_empty_database_stays_empty_until_its_first_branch(self):
        db = create_database(SERVERS[1], "untouched")
        with Node({"shop": db.url}, binary=BINARY) as node, node.client(deadline=60) as client:
            # The node can tell a wrong database only after it has opened its own.
            wait_for("the node is connected", lambda: run(find_mismatch(client._calls, "shop", "other", "")), 60)
            self.assertEqual(db.sql("SHOW TABLES"), [])
            with db.connect() as connection, client.atomic(vote_timeout=60) as order:
                order.enlist_database("shop", connection)
        self.assertEqual(count(db, "verdict_branches"), 1)


if __name__ == "__main__":
    unittest.main()
