"""The driver for `verdict.AsyncClient`, with asyncpg, asyncmy and, in the branch table, psycopg."""

import asyncio
import contextlib
import json
import sys
import time
import uuid
from urllib.parse import urlsplit

import asyncpg
import verdict
from common import ERRORS, SETTINGS, Attempts, describe, make_saga, run_step, send, undo_step

client = verdict.AsyncClient(SETTINGS["nodes"])


async def reserve(_, branch):
    await asyncio.sleep(branch.json().get("sleep_ms", 0) / 1000)
    return run_step(branch)


async def confirm(*_):
    pass


async def cancel(db, branch):
    undo_step(db, branch)


class Application:
    def table_database(self, url):
        return url

    async def connect(self, url, stack):
        if url.startswith("postgres"):
            stack.push_async_callback((db := await asyncpg.connect(url)).close)
            return db
        import asyncmy

        parts = urlsplit(url)
        login = {"host": parts.hostname, "port": parts.port, "user": parts.username, "database": parts.path[1:]}
        return await stack.enter_async_context(asyncmy.connect(**login))

    async def execute(self, db, sql):
        await (db if isinstance(db, asyncpg.Connection) else db.cursor()).execute(sql)

    async def serve(self, request):
        table = verdict.AsyncBranchTable(self.table_database(request["database"]), reserve, confirm, cancel)
        self.participants = verdict.AsyncParticipants(client, {request["json"]: table, request["bytes"]: table})
        self.participants.attach()
        return {}

    async def saga(self, request):
        self.status = await make_saga(client, request).run()
        assert bool(self.status) == (self.status.decision.outcome == "COMMITTED")
        return self.status

    async def wait(self, request):
        return await (await make_saga(client, request).start()).wait()

    async def watch(self, request):
        events = client.watch(xid=uuid.UUID(request["xid"]), outcome="COMMITTED")
        await anext(events)
        send({})
        return await anext({"outcome": "COMMITTED"} async for event in events if isinstance(event, verdict.Transition))

    async def get(self, _):
        return await client.get(self.status.xid)

    async def atomic(self, request):
        async with client.atomic(request.get("key")) as transaction:
            for step in request["steps"]:
                transaction.add(step["resource"], json.dumps(step))
            if request.get("rollback"):
                await transaction.rollback("not wanted")
        return {"outcome": "COMMITTED"}

    async def transfer(self, request):
        self.transaction = await client.begin_once(request["key"]) if "key" in request else client.transaction()
        for work in request["work"]:
            db = await self.connect(work["url"], contextlib.AsyncExitStack())
            await self.transaction.enlist_database(work["resource"], db)
            await self.execute(db, work["sql"])
        return {"xid": self.transaction.xid}

    async def block(self, request):
        time.sleep(request["seconds"])
        return {}

    async def commit(self, _):
        return await self.transaction.commit()

    async def retry(self, request):
        async def attempt(transaction):
            await stack.aclose()
            for resource, url, isolation, sql in attempts.begin():
                db = await self.connect(url, stack)
                await transaction.enlist_database(resource, db, isolation=isolation)
                await self.execute(db, sql)
            attempts.end()

        attempts = Attempts(request)
        try:
            async with contextlib.AsyncExitStack() as stack:
                await client.retrying(attempt, **attempts.options)
        except Exception as error:
            return attempts.describe(error)
        return attempts.describe()


async def main(application):
    while line := await asyncio.to_thread(sys.stdin.readline):
        request = json.loads(line)
        try:
            send(describe(await getattr(application, request["do"])(request)))
        except ERRORS as error:
            send(describe(error))


if __name__ == "__main__":
    asyncio.run(main(Application()))
