"""Runs the checks and tests, and prints where the time went. CONTRIBUTING.md describes the steps."""

import argparse
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import plan
import report
from job import Job, Result, select
from scheduler import Machine, Scheduler

LOGS = plan.ROOT / "target/logs"
MEMORY = Path("/dev/shm")
MEMORY_BYTES = 8 << 30
# Even idle nodes use the processor, so more tests at a time make a run longer, and make nodes elect other leaders.
SLOTS_PER_CORE = 1.5


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=".ci/test", description=__doc__)
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help="`full` for the long tests too, and then steps, jobs or test files; by default all",
    )
    parser.add_argument("--list", action="store_true", help="print the names of the steps")
    return parser.parse_args()


def read_commit_seed() -> str:
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], text=True)
    return str(int(commit[:7], 16))


def check_machine(jobs: list[Job]) -> None:
    """Fails at once if something is missing that only a person can install. apt may ask for a password."""
    names = {job.name for job in jobs}
    parts = ["rust"]
    if names & {"setup-servers", "setup-containers"}:
        parts.append("conda")
    if "setup-packages" in names:
        parts.append("access")
    if names & {"build", "clippy"}:
        parts.append("headers")
    if subprocess.run(["bash", ".ci/setup", *parts]).returncode:
        sys.exit(1)


@contextmanager
def folder_in_memory() -> Iterator[Path | None]:
    """On a disk that compilers keep busy, a node's sync can outlast the timeout of an election."""
    if not MEMORY.is_dir() or shutil.disk_usage(MEMORY).free < MEMORY_BYTES:
        yield None
        return
    # Tests run programs from their temporary folders.
    if os.statvfs(MEMORY).f_flag & os.ST_NOEXEC:
        yield None
        return
    with tempfile.TemporaryDirectory(dir=MEMORY, prefix="ci-", ignore_cleanup_errors=True) as folder:
        # Databases run as other users.
        os.chmod(folder, 0o1777)
        yield Path(folder)


def run(jobs: list[Job]) -> bool:
    shutil.rmtree(LOGS, ignore_errors=True)
    (LOGS / "junit").mkdir(parents=True)
    cores = os.process_cpu_count() or 1
    with folder_in_memory() as memory:
        machine = Machine(cores, math.ceil(cores * SLOTS_PER_CORE), LOGS, memory)

        def show(result: Result) -> None:
            if not result.has_passed:
                print(machine.log_of(result.job).read_text(errors="replace"))
            print(f"{result.ended:5.0f} s  {report.describe(result)}", flush=True)

        print(f"{'at':>7}  {'':7}{'wall':>8}{'processor':>10}  job; the logs are in target/logs", flush=True)
        scheduler = Scheduler(jobs, machine, show)
        scheduler.run()
    failures = [result.job for result in scheduler.results if not result.has_passed]
    # A long output may be cut in the middle, so its end repeats what failed.
    for job in failures:
        print(f"=== {job.name} failed; from {machine.log_of(job).relative_to(plan.ROOT)}:")
        print(report.excerpt(machine.log_of(job).read_text(errors="replace")))
    for job in scheduler.not_run:
        print(f"not run, because a job that it needs has failed: {job.name}")
    tests = list(report.read_test_times(sorted(LOGS.glob("junit/*.xml"))))
    print("\n".join(report.summarize(scheduler.results, scheduler.not_run, tests)))
    report.write_times(LOGS / "times.tsv", scheduler.results)
    return not failures


def main() -> int:
    arguments = parse_arguments()
    is_full = arguments.names[:1] == ["full"]
    names = arguments.names[1:] if is_full else arguments.names
    jobs = plan.list_jobs(is_full)
    steps = list(dict.fromkeys(job.step for job in jobs if job.step != "setup"))
    if arguments.list:
        print("\n".join(steps))
        return 0
    if unknown := set(names) - {*steps, *(job.name for job in jobs)}:
        print(f"There is no step, job or test file {', '.join(sorted(unknown))}.", file=sys.stderr)
        print(f"Steps: {' '.join(steps)}", file=sys.stderr)
        return 2
    os.environ.pop("VERDICT_TEST_FULL", None)
    if is_full:
        os.environ["VERDICT_TEST_FULL"] = "1"
    os.environ.setdefault("VERDICT_TEST_COMMIT_SEED", read_commit_seed())
    print(f"VERDICT_TEST_COMMIT_SEED={os.environ['VERDICT_TEST_COMMIT_SEED']}", flush=True)
    # Each of these signals must stop the jobs, some of which have sessions of their own.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    chosen = select(jobs, names or steps)
    check_machine(chosen)
    return 0 if run(chosen) else 1


if __name__ == "__main__":
    sys.exit(main())
