"""Runs jobs side by side, in their order as far as their needs and the machine allow."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from job import Job, Load, Result

LIMIT = Path(__file__).resolve().parents[2] / "tests/support/limit.py"


@dataclass(frozen=True)
class Machine:
    cores: int
    slots: int
    logs: Path
    # A folder in memory for temporary files, if the machine has room for one.
    memory: Path | None = None

    def log_of(self, job: Job) -> Path:
        return self.logs / job.name.replace("/", "-")


@dataclass(frozen=True)
class Running:
    job: Job
    process: subprocess.Popen[bytes]
    began: float


def lower_priority() -> None:
    # With autogroups, Linux shares the processors between sessions first, and a process's priority counts only within
    # its session. So the job gets a session of its own, with the lowest share.
    os.setsid()
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text("19")
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


class Scheduler:
    def __init__(self, jobs: list[Job], machine: Machine, on_result: Callable[[Result], None]) -> None:
        self._machine = machine
        self._on_result = on_result
        self._waiting = list(jobs)
        self._running: dict[int, Running] = {}
        self._start_of_run = time.monotonic()
        self.results: list[Result] = []
        # A job that they need has failed.
        self.not_run: list[Job] = []

    def run(self) -> None:
        try:
            self._start_jobs()
            while self._running:
                self._wait_for_a_job()
                self._drop_jobs_without_their_needs()
                self._start_jobs()
        finally:
            self._stop_jobs()
        if self._waiting:
            raise RuntimeError(f"these jobs wait for each other: {', '.join(job.name for job in self._waiting)}")

    def _now(self) -> float:
        return time.monotonic() - self._start_of_run

    def _running_jobs(self) -> list[Job]:
        return [running.job for running in self._running.values()]

    def _slots_of(self, job: Job) -> int:
        if job.load is Load.ALONE:
            return self._machine.slots
        if job.load is Load.SERVERS:
            return min(job.slots, self._machine.slots)
        return 0

    def _is_ready(self, job: Job) -> bool:
        running = self._running_jobs()
        unfinished = {other.name for other in self._waiting + running}
        if unfinished.intersection(job.needs + job.after):
            return False
        return job.lock is None or all(other.lock != job.lock for other in running)

    def _has_room(self, job: Job) -> bool:
        running = self._running_jobs()
        if job.load is Load.SPARE:
            return sum(other.load is Load.SPARE for other in running) < self._machine.cores
        return sum(map(self._slots_of, [*running, job])) <= self._machine.slots

    def _start_jobs(self) -> None:
        # A job that needs many slots would wait until the end if smaller ones could overtake it.
        are_slots_reserved = False
        for job in list(self._waiting):
            takes_slots = self._slots_of(job) > 0
            if not self._is_ready(job) or (takes_slots and are_slots_reserved):
                continue
            if self._has_room(job):
                self._start(job)
            elif takes_slots:
                are_slots_reserved = True

    def _start(self, job: Job) -> None:
        limit = [] if job.limit is None else [sys.executable, str(LIMIT), str(job.limit)]
        variables = dict(os.environ)
        if self._machine.memory and self._slots_of(job) and not job.is_on_disk:
            variables["TMPDIR"] = str(self._machine.memory)
        with self._machine.log_of(job).open("wb") as log:
            process = subprocess.Popen(
                [*limit, *job.command],
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=lower_priority if job.load is Load.SPARE else None,
            )
        self._waiting.remove(job)
        self._running[process.pid] = Running(job, process, self._now())

    def _wait_for_a_job(self) -> None:
        pid, status, usage = os.wait4(-1, 0)
        running = self._running.pop(pid)
        running.process.returncode = os.waitstatus_to_exitcode(status)
        result = Result(
            job=running.job,
            has_passed=running.process.returncode == 0,
            began=running.began,
            ended=self._now(),
            processor_seconds=usage.ru_utime + usage.ru_stime,
        )
        self.results.append(result)
        self._on_result(result)

    def _drop_jobs_without_their_needs(self) -> None:
        missing = {result.job.name for result in self.results if not result.has_passed}
        while dropped := [job for job in self._waiting if missing.intersection(job.needs)]:
            for job in dropped:
                self._waiting.remove(job)
                self.not_run.append(job)
                missing.add(job.name)

    def _stop_jobs(self) -> None:
        for running in self._running.values():
            if running.job.limit is not None:
                running.process.send_signal(signal.SIGTERM)
        for running in self._running.values():
            running.process.wait()
