"""Runs the first examples of the README on a cluster with the resources that its commands name.

Usage: python test_first_examples.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import os
import re
import subprocess
import unittest
from unittest import mock

import fastapi
import httpx
import sqlalchemy
import verdict
from branches import Account
from databases import MariaDb, Postgres
from libraries import engine_for
from servers import BINARY, free_ports, is_listening, stop, wait_for
from sqlalchemy.orm import Session
from test_readme import README, example


class FirstExamples(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        for name, kind in [("bank", Postgres), ("shop", MariaDb)]:
            setattr(cls, name, server := kind())
            cls.addClassCleanup(server.stop)
        page = README.replace("$BANK", cls.bank.url).replace("$SHOP", cls.shop.url)
        command = re.search(r"(?m)^verdict (\w+)", page)[1]
        flags = [f"--resource={each}" for each in re.findall(r"--resource ([^\s`]+)", page)]
        ports = free_ports(9)
        cluster = subprocess.Popen([BINARY, command, f"--port={ports[0]}", *flags], stdout=subprocess.DEVNULL)
        cls.addClassCleanup(stop, cluster)
        wait_for("the cluster listens", lambda: all(is_listening(f"127.0.0.1:{port}") for port in ports), 60)
        cls.enterClassContext(mock.patch.dict(os.environ, VERDICT_NODES=f"127.0.0.1:{ports[0]}"))
        cls.client = cls.enterClassContext(verdict.Client(deadline=60))
        cls.client.transaction().commit()

    def run_example(self, section, **names):
        exec(example(section), names := {"verdict": verdict, "client": self.client, **names})
        return names

    def test_the_transaction_and_the_saga(self):
        printed = []
        first = self.run_example("Verdict for Python", print=printed.append)
        self.assertEqual(printed, ["booked"])
        self.assertTrue(self.run_example("Sagas", client=first["client"], print=printed.append)["status"], printed)

    def test_the_participant(self):
        def book_and_exit(_seconds):
            with self.client.atomic(vote_timeout=30) as booking:
                booking.add("cinema", "7")
            wait_for("it is sold", lambda: self.bank.value("SELECT sold FROM seats"))
            raise SystemExit

        self.bank.sql("CREATE TABLE seats AS SELECT '7' seat, NULL held_by, false sold")
        source = example("Participants").replace("postgres://seats:secret@127.0.0.1/seats", self.bank.url)
        names = {
            "verdict": verdict,
            "client": self.client,
            "signal": mock.Mock(),
            "time": mock.Mock(sleep=book_and_exit),
        }
        self.assertRaises(SystemExit, exec, source, names)
        names["seats"].close()

    def test_sessions_and_fastapi(self):
        balance = "SELECT balance FROM account WHERE id = 1"
        engine = engine_for(self.shop, "pymysql")
        self.run_example("Your own database sessions", BANK=self.bank.url, shop_engine=engine, Account=Account)
        self.assertEqual((self.bank.value(balance), self.shop.value(balance)), (95, 105))

        app, url = fastapi.FastAPI(), self.shop.url.replace("mysql:", "mysql+aiomysql:")
        imported = {name: getattr(sqlalchemy, name) for name in ("create_engine", "make_url", "text")}
        self.run_example("FastAPI with MariaDB or MySQL", app=app, DATABASE_URL=url, Session=Session, **imported)
        http = httpx.AsyncClient(transport=httpx.ASGITransport(app, raise_app_exceptions=False))
        replies = [asyncio.run(http.post("http://127.0.0.1/bookings?seat=9")).status_code for _ in range(2)]
        self.assertEqual((replies, self.shop.value(balance)), ([200, 500], 100))


if __name__ == "__main__":
    unittest.main()
