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
from libraries import engine_for
from rig import BINARY
from rig.databases import MariaDb, Postgres
from rig.ports import free_ports, is_listening
from rig.processes import stop
from rig.waits import wait_for
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import declarative_base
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

        url = self.shop.url.replace("mysql:", "mysql+asyncmy:")
        source = example("FastAPI with MariaDB or MySQL").replace("mysql+asyncmy://shop:secret@127.0.0.1/shop", url)
        names = {"verdict": verdict, "app": fastapi.FastAPI(), "Account": Account}
        exec(source, names := names | {"create_async_engine": create_async_engine, "AsyncSession": AsyncSession})

        async def book_twice():
            transport = httpx.ASGITransport(names["app"], raise_app_exceptions=False)
            async with names["client"], httpx.AsyncClient(transport=transport) as http:
                replies = [await http.post("http://127.0.0.1/bookings?seat=9") for _ in range(2)]
            await names["engine"].dispose()
            return [reply.status_code for reply in replies]

        self.assertEqual((asyncio.run(book_twice()), self.shop.value(balance)), ([200, 500], 100))

    def test_the_participant_with_sqlalchemy(self):
        class Seat(declarative_base()):
            __tablename__ = "seats"
            seat = sqlalchemy.Column(sqlalchemy.String(9), primary_key=True)
            held_by = sqlalchemy.Column(sqlalchemy.Text)
            sold = sqlalchemy.Column(sqlalchemy.Boolean)

        self.shop.sql("CREATE TABLE seats (seat varchar(9) PRIMARY KEY, held_by text, sold bool) SELECT '7' seat")
        engine = engine_for(self.shop, "asyncmy")
        seats = self.run_example("With SQLAlchemy", engine=engine, Seat=Seat)["seats"]

        async def book(client):
            async with client.atomic(vote_timeout=30) as booking:
                booking.add("cinema", "7")

        async def serve_and_book():
            async with verdict.AsyncClient() as client, verdict.AsyncParticipants(client, {"cinema": seats}) as served:
                served.attach()
                await book(client)
                with self.assertRaisesRegex(verdict.Aborted, "is taken"):
                    await book(client)
                await asyncio.to_thread(wait_for, "it is sold", lambda: self.shop.value("SELECT sold FROM seats"))
            await engine.dispose()

        asyncio.run(serve_and_book())


if __name__ == "__main__":
    unittest.main()
