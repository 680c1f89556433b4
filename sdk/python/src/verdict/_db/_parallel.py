"""Lets the branches of a transaction wait for their databases at the same time, without threads."""

from __future__ import annotations

import asyncio
import contextlib

from .._rpc._calls import Steps, run_async

SENT = object()
"""A blocking driver yields this between a statement and its reply."""


def together[T](work: list[Steps[T]], *, is_async: bool) -> Steps[list[T]]:
    """Blocking steps take turns at each `SENT`."""
    if len(work) == 1:
        return [(yield from work[0])]
    results: list[T] = yield _gather(work) if is_async else _interleave(work)
    return results


async def _gather[T](work: list[Steps[T]]) -> list[T]:
    results = []
    # It waits for all of them, also when it is cancelled.
    for result in await asyncio.gather(*map(run_async, work), return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


def _interleave[T](work: list[Steps[T]]) -> list[T]:
    results: dict[Steps[T], T] = {}
    try:
        while unfinished := [steps for steps in work if steps not in results]:
            for steps in unfinished:
                value = None
                try:
                    while value is not SENT:
                        value = steps.send(value)
                except StopIteration as end:
                    results[steps] = end.value
    except BaseException:
        # A driver closes a connection whose reply is not read.
        for steps in work:
            with contextlib.suppress(Exception):
                steps.close()
        raise
    return [results[steps] for steps in work]
