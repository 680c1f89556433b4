"""What the tests of branches in the application's sessions share."""

import contextlib
import unittest
from unittest import mock

import sqlalchemy
import verdict
from libraries import engine_for
from rig import BINARY
from rig.databases import MariaDb, Postgres
from sqlalchemy import orm
from verdict.testing import Node

PAY = "UPDATE account SET balance = balance - 5 WHERE id = 1"


class Account(orm.declarative_base()):
    __tablename__ = "account"
    id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    balance = sqlalchemy.Column(sqlalchemy.Integer)


def lose_reply_to_commit(client):
    original = client._calls.call

    def call(service, name, *arguments, **options):
        reply = yield from original(service, name, *arguments, **options)
        if name == "Commit":
            raise verdict.Unknown("the reply is lost")
        return reply

    return mock.patch.object(client._calls, "call", call)


class BranchTest(unittest.TestCase):
    """A node with the resources `bank` in PostgreSQL, `shop` in MariaDB, and the stream `seats`."""

    @classmethod
    def setUpClass(cls):
        cls.addClassCleanup((stack := contextlib.ExitStack()).close)
        for name, kind in [("postgres", Postgres), ("mariadb", MariaDb)]:
            setattr(cls, name, server := kind())
            stack.callback(server.stop)
            server.command("outbox", "init")
        resources = {"bank": cls.postgres.url, "shop": cls.mariadb.url, "seats": "stream"}
        cls.node = stack.enter_context(Node(resources, binary=BINARY))
        cls.client = stack.enter_context(cls.node.client())

    def setUp(self):
        self.postgres.reset()
        self.mariadb.reset()

    def engine(self, server, driver):
        self.addCleanup((engine := engine_for(server, driver)).dispose)
        return engine

    def balances(self):
        return self.postgres.state()[0], self.mariadb.state()[0]

    def assert_aborted(self, pattern):
        return self.assertRaisesRegex(verdict.Aborted, pattern)
