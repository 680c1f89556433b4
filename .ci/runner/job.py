"""A job is one command of a run. A step is a name for several jobs."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto


class Load(Enum):
    """What a job asks of the machine, which decides what may run beside it."""

    # It mostly waits for the network, so it starts at once.
    DOWNLOAD = auto()
    # Tests wait for it, and it keeps all cores busy.
    BUILD = auto()
    # It only computes, and gets the processor time that all others leave.
    SPARE = auto()
    # It starts servers, which elect other leaders if they starve. So it takes some of the machine's slots.
    SERVERS = auto()
    # It checks durations, or runs tests side by side itself. It takes all slots.
    ALONE = auto()


@dataclass(frozen=True)
class Job:
    name: str
    step: str
    command: tuple[str, ...]
    load: Load
    # These jobs join the run, and must pass first.
    needs: tuple[str, ...] = ()
    # These jobs must end first, if the run has them.
    after: tuple[str, ...] = ()
    slots: int = 1
    # Only one job at a time has a lock of this name.
    lock: str | None = None
    # In seconds. A job without a limit is never killed.
    limit: int | None = 3600
    is_on_disk: bool = False


@dataclass(frozen=True)
class Result:
    job: Job
    has_passed: bool
    # Seconds since the start of the run.
    began: float
    ended: float
    # Of the job and all processes that it has started.
    processor_seconds: float

    @property
    def wall_seconds(self) -> float:
        return self.ended - self.began


def select(jobs: list[Job], names: Iterable[str]) -> list[Job]:
    """The jobs with these names or steps, and all that they need, in their order."""
    by_name = {job.name: job for job in jobs}
    wanted = set(names)
    waiting = [job for job in jobs if job.name in wanted or job.step in wanted]
    chosen = set()
    while waiting:
        job = waiting.pop()
        if job.name not in chosen:
            chosen.add(job.name)
            waiting += [by_name[name] for name in job.needs]
    return [job for job in jobs if job.name in chosen]
