"""Closed load of transfers from PostgreSQL to MariaDB, from Python. Prints one line of JSON, like `verdict bench`."""

import argparse
import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import psycopg
import verdict
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

MOVE = "UPDATE account SET balance = balance + %s WHERE id = %s"
MOVE_IN_SESSION = text("UPDATE account SET balance = balance + :amount WHERE id = :account")
# The resource of the branch table in MariaDB.
TABLE = "credits"
TABLE_CALLS = 16


class Run(NamedTuple):
    began: float
    ended: float


def mysql_login(mariadb: str) -> dict[str, Any]:
    url = urlsplit(mariadb)
    login = {"user": url.username, "password": url.password or "", "database": url.path[1:]}
    return {"host": url.hostname, "port": url.port, **login}


def with_scheme(scheme: str, url: str) -> str:
    return f"{scheme}:{url.partition(':')[2]}"


class Teller:
    """One thread's connections and account."""

    def __init__(self, account: int, postgres: str, mariadb: str) -> None:
        self.account, self.bank = account, psycopg.connect(postgres)
        self.shop: Any = import_module("pymysql").connect(**mysql_login(mariadb))

    def move(self) -> None:
        self.bank.execute(MOVE, [-1, self.account])
        self.shop.cursor().execute(MOVE, [1, self.account])

    def with_verdict(self, client: verdict.Client) -> None:
        with client.atomic() as transaction:
            transaction.enlist_database("bank", self.bank)
            transaction.enlist_database("shop", self.shop)
            self.move()

    def with_table(self, client: verdict.Client) -> None:
        with client.atomic() as transaction:
            transaction.enlist_database("bank", self.bank)
            self.bank.execute(MOVE, [-1, self.account])
            transaction.add(TABLE, str(self.account))

    def with_drivers(self, _: verdict.Client) -> None:
        name, shop = f"transfer-{self.account}", self.shop.cursor()
        self.bank.tpc_begin(name)
        shop.execute(f"XA START '{name}'")
        self.move()
        self.bank.tpc_prepare()
        shop.execute(f"XA END '{name}'")
        shop.execute(f"XA PREPARE '{name}'")
        self.bank.tpc_commit()
        shop.execute(f"XA COMMIT '{name}'")


class SessionTeller:
    """The same with SQLAlchemy."""

    def __init__(self, account: int, postgres: str, mariadb: str) -> None:
        self.account = account
        self.bank = Session(create_engine(with_scheme("postgresql+psycopg", postgres)))
        self.shop = Session(create_engine(with_scheme("mysql+pymysql", mariadb)))

    def with_verdict(self, client: verdict.Client) -> None:
        with client.atomic() as transaction:
            transaction.enlist_database("bank", self.bank)
            transaction.enlist_database("shop", self.shop)
            self.bank.execute(MOVE_IN_SESSION, {"amount": -1, "account": self.account})
            self.shop.execute(MOVE_IN_SESSION, {"amount": 1, "account": self.account})


class AsyncTeller(NamedTuple):
    """One task's connections or sessions, and its account."""

    account: int
    bank: Any
    shop: Any

    @classmethod
    async def open(cls, account: int, options: argparse.Namespace, stack: AsyncExitStack) -> AsyncTeller:
        if options.way == "async-sessions":
            bank = create_async_engine(with_scheme("postgresql+psycopg", options.postgres))
            shop = create_async_engine(with_scheme("mysql+asyncmy", options.mariadb))
            stack.push_async_callback(bank.dispose)
            stack.push_async_callback(shop.dispose)
            return cls(account, AsyncSession(bank), AsyncSession(shop))
        connection = await stack.enter_async_context(await psycopg.AsyncConnection.connect(options.postgres))
        return cls(account, connection, await import_module("asyncmy").connect(**mysql_login(options.mariadb)))

    async def with_verdict(self, client: verdict.AsyncClient) -> None:
        async with client.atomic() as transaction:
            await transaction.enlist_database("bank", self.bank)
            await transaction.enlist_database("shop", self.shop)
            if isinstance(self.bank, AsyncSession):
                await self.bank.execute(MOVE_IN_SESSION, {"amount": -1, "account": self.account})
                await self.shop.execute(MOVE_IN_SESSION, {"amount": 1, "account": self.account})
            else:
                await self.bank.execute(MOVE, [-1, self.account])
                await self.shop.cursor().execute(MOVE, [1, self.account])

    async def with_table(self, client: verdict.AsyncClient) -> None:
        async with client.atomic() as transaction:
            await transaction.enlist_database("bank", self.bank)
            await self.bank.execute(MOVE, [-1, self.account])
            transaction.add(TABLE, str(self.account))


def credit(db: Any, branch: verdict.Branch) -> None:
    if isinstance(db, Session):
        db.execute(MOVE_IN_SESSION, {"amount": 1, "account": branch.json()})
    else:
        db.cursor().execute(MOVE, [1, branch.json()])


async def credit_async(db: AsyncSession, branch: verdict.Branch) -> None:
    await db.execute(MOVE_IN_SESSION, {"amount": 1, "account": branch.json()})


async def do_nothing(*_: object) -> None:
    pass


@contextmanager
def serving_table(client: verdict.Client, options: argparse.Namespace) -> Iterator[None]:
    database = options.mariadb
    if options.way == "session-table":
        database = create_engine(with_scheme("mysql+pymysql", database), pool_size=TABLE_CALLS)
    table = verdict.BranchTable(database, lambda *_: None, credit, lambda *_: None)
    with verdict.Participants(client, {TABLE: table}) as participants:
        participants.attach()
        yield
        # The balances are checked next.
        while table.recover(1):
            time.sleep(0.05)


def repeat(work: Callable[[], None], until: float) -> list[Run]:
    runs = []
    while (began := time.monotonic()) < until:
        work()
        runs.append(Run(began, time.monotonic()))
    return runs


async def repeat_async(work: Callable[[], Awaitable[None]], until: float) -> list[Run]:
    runs = []
    while (began := time.monotonic()) < until:
        await work()
        runs.append(Run(began, time.monotonic()))
    return runs


def run_threads(options: argparse.Namespace, seconds: int) -> tuple[list[list[Run]], float]:
    """Returns the runs of each client, and the time of the load's end."""
    kind = SessionTeller if options.way == "sessions" else Teller
    tellers: list[Any] = [kind(account, options.postgres, options.mariadb) for account in range(int(options.clients))]
    client = verdict.Client(options.nodes.split(","), name_branches=not options.without_names)
    with client, ExitStack() as stack, ThreadPoolExecutor(len(tellers)) as threads:
        transfer: Callable[..., None] = kind.with_verdict if options.nodes else Teller.with_drivers
        if options.way.endswith("table"):
            stack.enter_context(serving_table(client, options))
            transfer = Teller.with_table
        end = time.monotonic() + seconds
        return list(threads.map(lambda teller: repeat(partial(transfer, teller, client), end), tellers)), end


async def run_tasks(options: argparse.Namespace, seconds: int) -> tuple[list[list[Run]], float]:
    """As `run_threads`."""
    async with verdict.AsyncClient(options.nodes.split(",")) as client, AsyncExitStack() as stack:
        tellers = [await AsyncTeller.open(account, options, stack) for account in range(int(options.clients))]
        table = None
        if options.way == "async-table":
            engine = create_async_engine(with_scheme("mysql+asyncmy", options.mariadb), pool_size=TABLE_CALLS)
            stack.push_async_callback(engine.dispose)
            table = verdict.AsyncBranchTable(engine, do_nothing, credit_async, do_nothing)
            (await stack.enter_async_context(verdict.AsyncParticipants(client, {TABLE: table}))).attach()
        transfer = AsyncTeller.with_table if table else AsyncTeller.with_verdict
        end = time.monotonic() + seconds
        runs = await asyncio.gather(*(repeat_async(partial(transfer, teller, client), end) for teller in tellers))
        while table and await table.recover(1):
            await asyncio.sleep(0.05)
        return runs, end


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("nodes", "postgres", "mariadb", "clients", "warm-up", "duration"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--without-names", action="store_true")
    ways = ["", "asyncio", "sessions", "async-sessions", "table", "session-table", "async-table"]
    parser.add_argument("--way", choices=ways, default="")
    options = parser.parse_args()
    warm_up, duration = (int(each.removesuffix("s")) for each in (options.warm_up, options.duration))
    if options.way.startswith("async"):
        results, end = asyncio.run(run_tasks(options, warm_up + duration))
    else:
        results, end = run_threads(options, warm_up + duration)
    runs = [run for result in results for run in result]
    millis = sorted(1000 * (ended - began) for began, ended in runs if end - duration < ended <= end)
    latency = {"p99": millis[len(millis) * 99 // 100]}
    # A failed transfer ends the process.
    print(json.dumps({"rate": len(millis) / duration, "failed": 0, "total": len(runs), "latency_ms": latency}))


if __name__ == "__main__":
    main()
