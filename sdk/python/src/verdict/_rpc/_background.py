"""Threads for holds and probes. They are those of the operating system, also where gevent has patched `threading`.

They share no lock with the application: it could be one for greenlets, or stay locked after a fork. Shared tables are
changed by single operations, and copied for reading.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
import time
import weakref
from _queue import Empty, SimpleQueue
from collections import deque
from collections.abc import Callable
from typing import Any

_MAX_WORKERS = 64
_CALL_TIMEOUT, _MAX_CALL_TIMEOUT = 1.0, 10.0
# About how often gRPC gives up the GIL between setting a deadline and sending the request, with a margin.
_TURNS_PER_CALL = 30

Timer = Callable[[float], float]
"""A method that gets the time, and returns when to call it again at the latest. It must not wait."""


def _unpatched(module: str, name: str) -> Any:
    if monkey := sys.modules.get("gevent.monkey"):
        return monkey.get_original(module, name)
    if patcher := sys.modules.get("eventlet.patcher"):
        return getattr(patcher.original(module), name)
    return getattr(importlib.import_module(module), name)


_start_thread, _sleep = _unpatched("_thread", "start_new_thread"), _unpatched("time", "sleep")
_running: set[object] = set()
_forks: list[None] = []


def _before_fork() -> None:
    """gRPC hangs in a forked process if another thread was in a call during the fork."""
    _forks.append(None)
    by = time.monotonic() + _CALL_TIMEOUT
    while _running and time.monotonic() < by:
        _sleep(0.002)


# Before the hook that waits for the application's calls. So this one runs after it, and holds go on meanwhile.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_forks.pop, after_in_child=_forks.clear)
    os.register_at_fork(after_in_child=_running.clear)


def _forks_without_hooks() -> bool:
    """uWSGI's master would not wait for a probe, and its workers would crash."""
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi is not None and uwsgi.worker_id() == uwsgi.mule_id() == 0 and uwsgi.masterpid() in (0, os.getpid())


def _run_job(job: Callable[[], object]) -> None:
    _running.add(job)
    while _forks:
        _running.discard(job)
        _sleep(0.002)
        _running.add(job)
    try:
        job()
    finally:
        _running.discard(job)


class _Threads:
    """Those of one process: one for the timers, and workers that are started as they are needed."""

    def __init__(self) -> None:
        self.stopping: SimpleQueue[None] = SimpleQueue()
        self.lag = 0.0
        """The average time that a thread waits for its turn in the interpreter."""
        self._jobs: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._idle: deque[None] = deque()
        self._workers = 0

    def run_timers(self, timers: list[weakref.WeakMethod[Timer]]) -> None:
        while due := [timer(time.monotonic()) for each in timers if (timer := each())]:
            # The thread must not keep a client alive that the application has dropped.
            timer = None
            computed_before = time.process_time()
            with contextlib.suppress(Empty):
                self.stopping.get(timeout=max(min(due) - time.monotonic(), 0.001))
                break
            # A paused process is not busy. Nor is an idle server that keeps the GIL, like uWSGI without threads.
            late = min(time.monotonic() - min(due), time.process_time() - computed_before)
            self.lag += (late - self.lag) / 4
        for _ in range(self._workers):
            self._jobs.put(None)

    def submit(self, job: Callable[[], object]) -> None:
        if self._idle:
            self._idle.pop()
        elif not self._add_worker():
            _run_job(job)
            return
        self._jobs.put(job)

    def _add_worker(self) -> bool:
        if self._workers < _MAX_WORKERS:
            with contextlib.suppress(RuntimeError):
                _start_thread(self._work, ())
                self._workers += 1
                return True
        return False

    def _work(self) -> None:
        while job := self._jobs.get():
            _run_job(job)
            del job
            self._idle.append(None)
        # gRPC's support for gevent gives each thread a hub, which has open files.
        if gevent := sys.modules.get("gevent"):
            gevent.get_hub().destroy()


class Background:
    """The threads of a client. They end when it is closed or dropped, and never keep the process alive."""

    def __init__(self) -> None:
        self._timers: list[weakref.WeakMethod[Timer]] = []
        self._by_process: dict[int, _Threads] = {}

    def add(self, timer: Timer) -> None:
        self._timers.append(weakref.WeakMethod(timer))

    def start(self) -> bool:
        """Returns whether the timers run in this process."""
        process = os.getpid()
        if process in self._by_process:
            return True
        if _forks_without_hooks():
            return False
        if self._by_process.setdefault(process, new := _Threads()) is new:
            try:
                _start_thread(new.run_timers, (self._timers,))
            except RuntimeError:
                self.stop()
                return False
        return True

    def stop(self) -> None:
        if threads := self._by_process.pop(os.getpid(), None):
            threads.stopping.put(None)

    def submit(self, job: Callable[[], object]) -> None:
        """For timers: runs a job that may wait."""
        if threads := self._by_process.get(os.getpid()):
            threads.submit(job)

    def may_go_on(self) -> bool:
        """For a job that makes several calls: false if the client is closed, or a fork waits."""
        return os.getpid() in self._by_process and not _forks

    def lag(self) -> float:
        """How late the timers have run recently, on average."""
        threads = self._by_process.get(os.getpid())
        return threads.lag if threads else 0

    def call_timeout(self) -> float:
        """Longer in a busy interpreter, where it would pass before the request is sent."""
        return min(max(_CALL_TIMEOUT, self.lag() * _TURNS_PER_CALL), _MAX_CALL_TIMEOUT)
