"""Takes the current transaction along to the threads of a pool, where its work would otherwise commit alone."""

from __future__ import annotations

import functools
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from ._scope import current_scope, in_scope


@functools.cache
def follow_into_executors() -> None:
    """This also covers `run_in_executor`. No other variable of the context goes along."""
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submit_in_scope(
        pool: ThreadPoolExecutor, work: Callable[..., Any], /, *more: Any, **options: Any
    ) -> Future[Any]:
        scope = current_scope.get()
        if scope is None:
            return submit(pool, work, *more, **options)

        def run_in_scope() -> Any:
            with in_scope(scope):
                return work(*more, **options)

        # A new thread can inherit the context, and would keep this transaction for later work.
        with in_scope(None):
            return submit(pool, run_in_scope)

    ThreadPoolExecutor.submit = submit_in_scope  # type: ignore[method-assign, assignment]
