"""The scheduler, with real processes, the report and the plan. Usage: .ci/test runner"""

import os
import subprocess
import tempfile
import unittest
from itertools import combinations
from pathlib import Path

import plan
import report
from job import Job, Load, Result, select
from scheduler import Machine, Scheduler


def shell(name, script="true", load=Load.SERVERS, **more):
    return Job(name, "step", ("sh", "-c", script), load, **more)


def overlap(one, other):
    return one.began < other.ended and other.began < one.ended


class Scheduling(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.machine = Machine(cores=2, slots=3, logs=self.folder, memory=Path("/in/memory"))

    def run_jobs(self, *jobs):
        self.scheduler = Scheduler(list(jobs), self.machine, lambda result: None)
        self.scheduler.run()
        return {result.job.name: result for result in self.scheduler.results}

    def test_jobs_run_side_by_side_up_to_the_slots(self):
        results = self.run_jobs(shell("a", slots=2), shell("b"), shell("c"))
        self.assertTrue(overlap(results["a"], results["b"]))
        self.assertGreaterEqual(results["c"].began, min(results["a"].ended, results["b"].ended))

    def test_a_job_that_runs_alone_is_not_overtaken_and_has_only_spare_work_beside_it(self):
        alone, spare = shell("alone", load=Load.ALONE), shell("spare", load=Load.SPARE)
        results = self.run_jobs(shell("a"), alone, shell("b"), spare)
        self.assertLessEqual(results["a"].ended, results["alone"].began)
        self.assertLessEqual(results["alone"].ended, results["b"].began)
        self.assertLess(results["spare"].began, results["a"].ended)

    def test_jobs_with_one_lock_follow_each_other(self):
        results = self.run_jobs(*(shell(name, lock="cargo") for name in "abc"))
        self.assertFalse(any(overlap(*pair) for pair in combinations(results.values(), 2)))

    def test_a_failure_stops_only_the_jobs_that_need_it(self):
        results = self.run_jobs(
            shell("last", needs=("needs",)),
            shell("needs", needs=("fails",)),
            shell("follows", after=("fails",)),
            shell("fails", "exit 3"),
        )
        self.assertEqual({name: it.has_passed for name, it in results.items()}, {"fails": False, "follows": True})
        self.assertLessEqual(results["fails"].ended, results["follows"].began)
        self.assertEqual({job.name for job in self.scheduler.not_run}, {"needs", "last"})

    def test_jobs_that_wait_for_each_other_fail_the_run(self):
        with self.assertRaisesRegex(RuntimeError, "wait for each other: a, b"):
            self.run_jobs(shell("a", needs=("b",)), shell("b", needs=("a",)))

    def test_a_job_fails_at_its_limit_and_leaves_no_process(self):
        results = self.run_jobs(shell("hangs", f"setsid sleep 600 & echo $! >{self.folder}/pid; wait", limit=3))
        self.assertFalse(results["hangs"].has_passed)
        with self.assertRaises(ProcessLookupError):
            os.kill(int((self.folder / "pid").read_text()), 0)

    def test_the_processor_time_includes_orphans(self):
        busy = "python3 -c 'import time\nwhile time.process_time() < 0.5: pass'"
        results = self.run_jobs(shell("busy", f"({busy} &) | cat"))
        self.assertGreaterEqual(results["busy"].processor_seconds, 0.5)

    def test_only_servers_get_the_folder_in_memory(self):
        script = "echo $TMPDIR"
        self.run_jobs(shell("a", script), shell("disk", script, is_on_disk=True), shell("build", script, Load.BUILD))
        in_memory = [name for name in ("a", "disk", "build") if (self.folder / name).read_text() == "/in/memory\n"]
        self.assertEqual(in_memory, ["a"])


class Reporting(unittest.TestCase):
    def test_a_step_counts_overlapping_jobs_once_and_adds_their_processor_time(self):
        results = [
            Result(shell("a"), has_passed=True, began=0, ended=10, processor_seconds=4),
            Result(shell("b"), has_passed=False, began=5, ended=12, processor_seconds=3),
            Result(shell("c"), has_passed=True, began=20, ended=21, processor_seconds=1),
        ]
        rows = [line.split() for line in report.list_steps(results, [])]
        self.assertEqual(rows[1:], [[step, "FAILED", "13", "s", "8", "s"] for step in ("step", "all")])

    def test_an_excerpt_shows_the_failure_and_otherwise_the_end(self):
        noise = [f"line {number}" for number in range(100)]
        self.assertTrue(report.excerpt("\n".join([*noise, "FAIL: test_a", *noise])).startswith("FAIL: test_a\nline 0"))
        self.assertTrue(report.excerpt("\n".join(noise)).endswith("line 99"))


class Planning(unittest.TestCase):
    def test_each_job_that_is_named_exists(self):
        for is_full in (False, True):
            jobs = plan.list_jobs(is_full)
            named = {name for job in jobs for name in job.needs + job.after}
            self.assertEqual(named - {job.name for job in jobs}, set())

    def test_a_step_brings_only_what_it_needs(self):
        self.assertEqual([job.name for job in select(plan.list_jobs(False), ["spec"])], ["setup-packages", "spec"])

    def test_each_test_file_has_a_job(self):
        command = ["git", "ls-files", "*/test_*.py", "*.test.js", "*.test.ts", ":!.ci/runner"]
        listed = subprocess.check_output(command, cwd=plan.ROOT, text=True).split()
        self.assertEqual(set(listed) - {job.name for job in plan.list_jobs(False)}, set())
