"""What many tests of this folder need.

A scenario is a generator that yields what it waits for, so it runs with blocking libraries and with asyncio.
"""

import asyncio
import uuid

import verdict
from verdict._rpc._calls import run, run_async


def new_event(key="k", version=None, payload=b"", written_at=1, **more):
    return verdict.Event(uuid.uuid4(), "topic", key, payload, written_at, str(uuid.uuid4()), 1, version, **more)


def play(scenario, is_async):
    return asyncio.run(run_async(scenario)) if is_async else run(scenario)
