"""Usage: python slow_participant.py blocking|asyncio NODES ADDRESS POSTGRES_URL [NAME]

Serves `own`, a resource manager, and `table`, a branch table. Prints the payload of each call that starts.
A call whose payload contains "slow" waits for the end of the standard input.
With NAME, the endpoint serves only the resource manager, under that name.
"""

import asyncio
import os
import sys
import threading

import verdict

style, nodes, address, url, *apart = sys.argv[1:]
may_end = asyncio.Event() if style == "asyncio" else threading.Event()


def is_slow(branch):
    os.write(1, branch.payload + b"\n")
    return b"slow" in branch.payload


def work(_, branch):
    if is_slow(branch):
        may_end.wait()


async def work_async(_, branch):
    if is_slow(branch):
        await may_end.wait()


class Own(verdict.ResourceManager):
    prepare = commit = rollback = commit_one_phase = work

    def recover(self, limit):
        return []


class AsyncOwn(verdict.AsyncResourceManager):
    prepare = commit = rollback = commit_one_phase = work_async

    async def recover(self, limit):
        return []


async def main():
    if style == "asyncio":
        own, table = AsyncOwn(), verdict.AsyncBranchTable(url, work_async, lambda *_: asyncio.sleep(0), work_async)
        serve, client = verdict.AsyncParticipants, verdict.AsyncClient(nodes.split(","))
    else:
        own, table = Own(), verdict.BranchTable(url, work, lambda *_: None, work)
        serve, client = verdict.Participants, verdict.Client(nodes.split(","))
    served = serve(client, {"own": own, "table": table})
    called = serve(client, {apart[0]: own}) if apart else served
    called.listen(address)
    served.attach()
    os.write(1, b"ready\n")
    await asyncio.to_thread(sys.stdin.read)
    may_end.set()
    await asyncio.Event().wait()


asyncio.run(main())
