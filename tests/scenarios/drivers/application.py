"""Usage: python application.py blocking|asyncio SETTINGS

Runs the requests of ../application.py side by side. Each line of input is a request, and each line of output a reply.
"""

import asyncio
import json
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import verdict

is_async, settings = sys.argv[1] == "asyncio", json.loads(sys.argv[2])
client = (verdict.AsyncClient if is_async else verdict.Client)(**settings)
made = {}


def run(function, *arguments):
    return function(*arguments) if is_async else asyncio.to_thread(function, *arguments)


def recorder(call):
    return lambda db, branch: db.execute("INSERT INTO calls VALUES (%s, %s)", (call, branch.number))


class Requests:
    async def serve(self, database, resource):
        async def reserve_async(*_):
            pass

        functions = reserve_async if is_async else lambda *_: None, recorder("confirm"), recorder("cancel")
        table = (verdict.AsyncBranchTable if is_async else verdict.BranchTable)(database, *functions)
        serve = verdict.AsyncParticipants if is_async else verdict.Participants
        serve(client, {resource: table}).attach()

    async def make(self, kind, resources, seconds):
        if kind == "begun":
            work = await run(client.begin_once, os.urandom(8).hex())
        else:
            work = client.saga(time_limit=seconds) if kind == "saga" else client.transaction(vote_timeout=seconds)
        for resource in resources:
            (work.step if kind == "saga" else work.add)(resource, "1")
        if kind == "calling":
            work.call()
        made[str(work.xid)] = work
        return {"xid": str(work.xid)}

    async def commit(self, xid):
        work = made[xid]
        return vars((await run(work.run)).decision if hasattr(work, "run") else await run(work.commit))

    async def rollback(self, xid):
        return vars(await run(made[xid].rollback))

    async def start_threads(self, count):
        if not is_async:
            all_run = threading.Barrier(count)
            await asyncio.gather(*[run(all_run.wait) for _ in range(count)])

    async def members(self):
        return {"knows_others": len(client._calls.router.known()) > 1}

    async def watch(self):
        self.events = client.watch()
        await run(anext if is_async else next, self.events)

    async def decided(self, xid):
        while True:
            event = await run(anext if is_async else next, self.events)
            if isinstance(event, verdict.Transition) and str(event.xid) == xid and event.step == "DECIDED":
                return vars(event.decision)


async def answer(requests, number, do, **fields):
    try:
        reply = await getattr(requests, do)(**fields)
    except Exception as error:
        code = "UNKNOWN" if isinstance(error, verdict.Unknown) else getattr(error, "code", repr(error))
        reply = {"error": code, "text": str(error)}
    print(json.dumps([number, reply or {}]), flush=True)


async def main():
    loop, lines, requests, tasks = asyncio.get_running_loop(), asyncio.StreamReader(), Requests(), []
    loop.set_default_executor(ThreadPoolExecutor(2000))
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        tasks.append(asyncio.create_task(answer(requests, **json.loads(line))))
    os._exit(0)


asyncio.run(main())
