"""What a run prints: each job's result, the failures, and where the time went."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from job import Job, Load, Result

SLOWEST = 15
EXCERPT_LINES = 60
LINE_WIDTH = 400
# How unittest, node --test, Maven, Go, Cargo and nextest begin the report of a failure.
FAILURE = re.compile(
    r"^(FAIL|ERROR): |^FAILED |^ *not ok |^\[ERROR\]|^ *--- FAIL|^error|^---- .* stdout ----| panicked at "
)
LINES_OF_A_FAILURE = 20


@dataclass(frozen=True)
class TestTime:
    name: str
    seconds: float


def describe(result: Result) -> str:
    outcome = "ok" if result.has_passed else "FAILED"
    return f"{outcome:<7}{result.wall_seconds:6.0f} s{result.processor_seconds:8.0f} s  {result.job.name}"


def excerpt(log: str) -> str:
    """The lines of a log that report failures; otherwise its last lines."""
    lines = log.splitlines()
    starts = [number for number, line in enumerate(lines) if FAILURE.search(line)]
    numbers = sorted({number for start in starts for number in range(start, start + LINES_OF_A_FAILURE)})
    chosen = [lines[number] for number in numbers if number < len(lines)] or lines[-LINES_OF_A_FAILURE:]
    return "\n".join(line[:LINE_WIDTH] for line in chosen[:EXCERPT_LINES])


def read_test_times(reports: list[Path]) -> Iterator[TestTime]:
    """Reads reports in JUnit's format."""
    for report in reports:
        try:
            cases = ElementTree.parse(report).iter("testcase")
        except ElementTree.ParseError:
            # Its job was killed, and has failed.
            continue
        for case in cases:
            yield TestTime(f"{case.get('classname', '')} {case.get('name')}".strip(), float(case.get("time", 0)))


def busy_seconds(results: list[Result]) -> float:
    """The time in which at least one of these jobs ran."""
    total = until = 0.0
    for result in sorted(results, key=lambda result: result.began):
        total += max(0.0, result.ended - max(result.began, until))
        until = max(until, result.ended)
    return total


def list_steps(results: list[Result], not_run: list[Job]) -> Iterator[str]:
    yield f"{'step':<14}{'result':<9}{'wall':>7}{'processor':>11}"
    steps = dict.fromkeys(job.step for job in [*(result.job for result in results), *not_run])
    for step in [*steps, "all"]:
        own = [result for result in results if step in (result.job.step, "all")]
        if not all(result.has_passed for result in own):
            outcome = "FAILED"
        elif any(step in (job.step, "all") for job in not_run):
            outcome = "not run"
        else:
            outcome = "ok"
        processor_seconds = sum(result.processor_seconds for result in own)
        yield f"{step:<14}{outcome:<9}{busy_seconds(own):5.0f} s{processor_seconds:9.0f} s"


def summarize(results: list[Result], not_run: list[Job], tests: list[TestTime]) -> Iterator[str]:
    with_servers = [result for result in results if result.job.load in (Load.SERVERS, Load.ALONE)]
    yield "=== the slowest tests"
    for test in sorted(tests, key=lambda test: -test.seconds)[:SLOWEST]:
        yield f"{test.seconds:6.0f} s  {test.name}"
    yield "=== the slowest files and suites: wall and processor time"
    yield from map(describe, sorted(with_servers, key=lambda result: -result.wall_seconds)[:SLOWEST])
    yield "=== the jobs with the most processor time"
    yield from map(describe, sorted(results, key=lambda result: -result.processor_seconds)[:SLOWEST])
    yield "=== steps, which overlap"
    yield from list_steps(results, not_run)
    passed = sum(result.has_passed for result in results)
    yield f"jobs: {passed} passed, {len(results) - passed} failed, {len(not_run)} skipped"


def write_times(path: Path, results: list[Result]) -> None:
    lines = ["job\tstep\tpassed\tbegan\twall\tprocessor"]
    for result in results:
        seconds = (result.began, result.wall_seconds, result.processor_seconds)
        lines.append(
            "\t".join([result.job.name, result.job.step, str(result.has_passed), *(f"{it:.1f}" for it in seconds)])
        )
    path.write_text("\n".join(lines) + "\n")
