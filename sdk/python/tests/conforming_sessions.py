"""A participant for the conformance suite, whose functions get a session of SQLAlchemy.

Usage: conforming_sessions.py HOST:PORT|effects FOLDER PORT_OF_MARIADB pymysql|asyncmy
"""

import asyncio
import sys
import threading
import uuid
from pathlib import Path

import pymysql

address, folder, port, driver = sys.argv[1:]
# Each case of the suite has an empty folder, and so a database of its own.
name = Path(folder, "database")
if not name.exists():
    name.write_text(f"case_{uuid.uuid4().hex}")
database = name.read_text()
with pymysql.connect(host="127.0.0.1", port=int(port), user="root", ssl_disabled=True) as server:
    cursor = server.cursor()
    if address == "effects":
        counts = "count(state = 'reserved' OR NULL), count(state = 'confirmed' OR NULL)"
        cursor.execute(f"SELECT {counts} FROM {database}.work")
        print(*cursor.fetchone())
        sys.exit()
    cursor.execute(f"CREATE DATABASE IF NOT EXISTS {database}")
    cursor.execute(f"CREATE TABLE IF NOT EXISTS {database}.work (branch varchar(99) PRIMARY KEY, state text)")

# Only now: the suite reads the effects very often, each time in a new process.
import verdict  # noqa: E402
from sqlalchemy import create_engine, orm  # noqa: E402
from sqlalchemy.ext.asyncio import create_async_engine  # noqa: E402


class Base(orm.DeclarativeBase):
    pass


class Work(Base):
    __tablename__ = "work"
    branch: orm.Mapped[str] = orm.mapped_column(primary_key=True)
    state: orm.Mapped[str]


def reserve(session, branch):
    if branch.payload == b"no":
        raise verdict.Refusal("refused by the test", "E42")
    if branch.payload == b"read":
        return verdict.ReadOnly()
    session.add(Work(branch=str(branch), state="reserved"))
    return None


def confirm(session, branch):
    session.get_one(Work, str(branch)).state = "confirmed"


def cancel(session, branch):
    session.delete(session.get_one(Work, str(branch)))


def for_asyncio(function):
    return lambda session, branch: session.run_sync(function, branch)


async def serve_with_asyncio():
    table = verdict.AsyncBranchTable(create_async_engine(url), *map(for_asyncio, (reserve, confirm, cancel)))
    participants = verdict.AsyncParticipants(verdict.AsyncClient(nodes), {"test": table})
    participants.listen(address)
    await asyncio.Event().wait()


url = f"mysql+{driver}://root@127.0.0.1:{port}/{database}"
# Nobody inquires at this address.
nodes = ["127.0.0.1:1"]
if driver == "asyncmy":
    asyncio.run(serve_with_asyncio())
else:
    table = verdict.BranchTable(create_engine(url), reserve, confirm, cancel)
    participants = verdict.Participants(verdict.Client(nodes), {"test": table})
    participants.listen(address)
    threading.Event().wait()
