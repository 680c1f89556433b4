"""A program with one client of an SDK, which runs requests side by side.

| request | the program | reply |
|---|---|---|
| `serve` | attaches `resource`, with a branch table in `database` that writes its outcomes into `calls` | |
| `make` | makes a `kind` of work: "new", "begun", "calling" (it has handed out a context) or "saga" | `xid` |
| `commit`, `rollback` | ends the work `xid` | decision |
| `start_threads` | starts `count` threads for later requests, if its client blocks | |
| `members` | looks at the nodes that its client knows | `knows_others` |
| `watch` | starts a watch | |
| `decided` | reads the watch until `xid` is decided | decision |

An error is `error` and `text`.
"""

import contextlib
import json
import subprocess
import sys
import threading
from concurrent.futures import Future
from pathlib import Path

from rig.processes import start
from rig.waits import LIMIT

DRIVERS = Path(__file__).with_name("drivers")
SDKS = {
    "blocking": [sys.executable, DRIVERS / "application.py", "blocking"],
    "asyncio": [sys.executable, DRIVERS / "application.py", "asyncio"],
    "typescript": ["node", DRIVERS / "application.mjs"],
}


class Application:
    def __init__(self, stack, sdk, node, **settings):
        command = [*SDKS[sdk], json.dumps({"nodes": [node], **settings})]
        self._process, self._replies = start(stack, command, stdout=subprocess.PIPE), []
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        # The pipe is closed at the end of the test.
        with contextlib.suppress(ValueError):
            for number, reply in map(json.loads, self._process.stdout):
                self._replies[number].set_result(reply)

    def send(self, do, **fields):
        self._replies.append(Future())
        print(json.dumps({"number": len(self._replies) - 1, "do": do, **fields}), file=self._process.stdin, flush=True)
        return self._replies[-1]

    def ask(self, do, **fields):
        reply = self.send(do, **fields).result(LIMIT)
        assert "error" not in reply, reply
        return reply

    def make(self, *resources, kind="new", seconds=30):
        """`seconds` is the vote timeout or the time limit."""
        return self.ask("make", kind=kind, resources=resources, seconds=seconds)["xid"]


def outcome(future):
    reply = future.result(LIMIT)
    return reply.get("outcome") or reply["error"]
