"""Runs examples of the README.

Usage: python test_readme.py PATH_OF_THE_VERDICT_BINARY
"""

import asyncio
import contextlib
import io
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock
from wsgiref.simple_server import make_server

import grpc
import httpx
import sqlalchemy
import verdict
from rig import BINARY, ROOT
from rig.cluster import start_with_tls
from rig.databases import Postgres
from rig.queries import sql
from rig.waits import wait_for
from starlette.applications import Starlette
from verdict.testing import Node

README = (ROOT / "sdk/python/README.md").read_text()


def example(section, number=0):
    """A Python block of a section."""
    return re.findall(r"```python\n(.*?)```", README.split(f"# {section}\n")[1], re.S)[number]


class Readme(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.server = Postgres()
        cls.addClassCleanup(cls.server.stop)
        sql(cls.server.bank, "CREATE TABLE seats (seat text, held_by text, sold boolean)")
        sql(cls.server.bank, "INSERT INTO seats VALUES ('7'), ('8')")
        cls.node = cls.enterClassContext(Node({"cinema": "stream", "payments": "stream", "bank": cls.server.bank}, binary=BINARY))
        cls.client = cls.enterClassContext(cls.node.client())
        cls.enterClassContext(mock.patch.dict(os.environ, VERDICT_NODES=cls.node.address))

    def test_a_blocking_participant_serves_until_sigterm(self):
        source = example("Participants").replace("postgres://seats:secret@127.0.0.1/seats", self.server.bank)
        program = f"import signal, sys, time, verdict\nclient = verdict.Client()\n{source}"
        service = self.enterContext(subprocess.Popen([sys.executable, "-c", program]))
        self.addCleanup(service.kill)
        seat = "SELECT held_by IS NOT NULL, sold FROM seats WHERE seat = '8'"
        with self.assertRaisesRegex(verdict.Aborted, "is taken"), self.client.atomic(vote_timeout=60) as twice:
            twice.add("cinema", "8")
            twice.add("cinema", "8")
        wait_for("it is cancelled", lambda: sql(self.server.bank, seat) == [(False, None)])
        with self.client.atomic() as booking:
            booking.add("cinema", "8")
        wait_for("it is sold", lambda: sql(self.server.bank, seat) == [(True, True)])
        service.send_signal(signal.SIGTERM)
        self.assertEqual(service.wait(60), 0)

    def test_calls_to_other_services(self):
        caller, service, handler = [example("Calls to other services", number) for number in range(3)]
        reserved, folder = [], self.enterContext(tempfile.TemporaryDirectory())
        table = verdict.BranchTable(f"{folder}/db", lambda _, branch: reserved.append(branch), *[lambda *_: None] * 2)
        self.addCleanup(table.close)
        self.enterContext(verdict.Participants(self.client, {"payments": table})).attach()
        engine = sqlalchemy.create_engine("postgresql+psycopg:" + self.server.bank.partition(":")[2])
        self.addCleanup(engine.dispose)

        def application(request, start_response):
            request["wsgi.input"].read(int(request["CONTENT_LENGTH"]))
            with engine.begin() as db:
                db.exec_driver_sql("UPDATE account SET balance = 70 WHERE id = 30")
            exec(handler, names)
            start_response("200 OK", [])
            return []

        names = {**globals(), "client": self.client, "app": Starlette(), "application": application, "engine": engine}
        names["threads"] = self.enterContext(ThreadPoolExecutor(1))
        exec(service, names)
        payments = self.enterContext(make_server("127.0.0.1", 0, names["application"]))
        threading.Thread(target=payments.serve_forever).start()
        self.addCleanup(payments.shutdown)
        self.enterContext(mock.patch.dict(os.environ, no_proxy="127.0.0.1"))
        channel = self.enterContext(grpc.insecure_channel(self.node.address))
        names.update(PAYMENTS=f"http://127.0.0.1:{payments.server_port}", channel=channel)
        exec(caller, names)
        names["http"].close()
        self.assertEqual([branch.payload for branch in reserved], [b"alice, 30.00"])
        self.assertEqual(self.server.balances(30)[0], 70)

    def test_tls(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        nodes = start_with_tls(self, "shop")
        source, replaced = re.subn(r"\[.*\]", str(nodes), example("Security"))
        self.assertEqual(replaced, 1)
        exec(source, names := {"verdict": verdict})
        with names["client"] as client:
            self.assertTrue(client.transaction(vote_timeout=60).commit())

    def test_participants_with_asyncio_and_watch(self):
        server = self.server
        source = example("With asyncio").replace("postgres://seats:secret@127.0.0.1/seats", server.bank)
        service = {"verdict": verdict, "contextlib": contextlib, "Starlette": Starlette}
        exec(source, service)

        async def book():
            async with service["app"].router.lifespan_context(service["app"]), verdict.AsyncClient() as client:
                decisions = []
                for _ in range(2):
                    booking = client.transaction()
                    booking.add("cinema", "7")
                    decisions.append(await booking.commit())
                sold = lambda: sql(server.bank, "SELECT sold FROM seats WHERE seat = '7'") == [(True,)]  # noqa: E731
                await asyncio.to_thread(wait_for, "it is sold", sold)
            await service["seats"].close()
            return [decision.reason for decision in decisions], booking.xid

        output, client = io.StringIO(), self.node.client()
        start = next(client.watch()).index
        (committed, refused), xid = asyncio.run(book())
        self.assertEqual(committed, "")
        self.assertIn("the seat is taken", refused)
        source = example("Follow transactions").replace('resource="seats"', f'resource="cinema", after={start}')
        follow = {"verdict": verdict, "client": client, "print": lambda *text: print(*text, file=output)}
        threading.Thread(target=exec, args=(source, follow), daemon=True).start()
        wait_for("the refusal is printed", lambda: f"{xid} ABORTED" in output.getvalue())
        self.assertEqual(output.getvalue().count(" COMMITTED "), 1)


if __name__ == "__main__":
    unittest.main()
