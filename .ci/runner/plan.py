"""The jobs of a run. Earlier ones start first. `.ci/jobs` has their commands."""

from dataclasses import dataclass, replace
from fnmatch import fnmatch
from pathlib import Path

from job import Job, Load

ROOT = Path(__file__).resolve().parents[2]
HOUR = 3600
# Cargo has one lock for its folder. A job that waited for it at the lowest priority would hold up the tests.
CARGO = "cargo"

SERVERS = ("build", "setup-packages", "setup-servers")
PYTHON = (*SERVERS, "build-python")
TYPESCRIPT = (*PYTHON, "build-typescript")
ALL_SDKS = (*TYPESCRIPT, "build-java", "build-go")


@dataclass(frozen=True)
class Files:
    """Test files, each of which is a job."""

    pattern: str
    step: str
    needs: tuple[str, ...]
    needs_in_full: tuple[str, ...] = ()


FILES = [
    Files("sdk/typescript/test/*.test.ts", "sdks", TYPESCRIPT),
    Files("sdk/python/tests/test_*.py", "sdks", PYTHON),
    Files("tests/scenarios/test_differential.py", "differential", (*ALL_SDKS, "build-sqlx")),
    Files("tests/services/test_*.py", "services", ALL_SDKS),
    Files("examples/shop/tests/test_shop.py", "services", ALL_SDKS),
    Files("tests/scenarios/test_*.py", "smoke", ALL_SDKS),
    Files("tests/grpc/test_stock.py", "smoke", ALL_SDKS),
    Files("client/sqlx/tests/test_sqlx.py", "sqlx", (*PYTHON, "build-sqlx")),
    Files("deploy/tests/test_*.py", "deploy", (*TYPESCRIPT, "setup-containers"), ("setup-kubernetes",)),
    Files("tests/releases/test_*.py", "releases", (*TYPESCRIPT, "setup-golang")),
    Files("tests/tutorials/test_*.py", "docs", (*TYPESCRIPT, "setup-tools")),
    Files("tools/site/test_site.py", "docs", (*PYTHON, "setup-tools")),
    Files("tools/reference/tests/test_reference.py", "docs", PYTHON),
    Files("tests/console/*.test.js", "sdks", TYPESCRIPT),
    Files("tests/debezium/test_debezium.py", "sdks", PYTHON),
    Files("tests/grpc/test_*.py", "sdks", PYTHON),
    Files("examples/python/tests/test_*.py", "sdks", PYTHON),
    Files("examples/web-saga/tests/test_example.py", "sdks", TYPESCRIPT),
    Files("examples/web-recipes/tests/*.test.js", "sdks", TYPESCRIPT),
]

# In these a starved leader would hand over, or they keep all cores busy.
ALONE = [
    "tests/releases/test_clusters.py",
    "tests/scenarios/test_bad_day.py",
    "tests/scenarios/test_sequences.py",
    "tests/scenarios/test_shared_rows.py",
    "tests/services/test_pools.py",
]
# These keep more than one core busy.
HEAVY = [
    "tests/scenarios/test_differential.py",
    "tests/services/test_*.py",
    "tests/console/sagas.test.js",
    "sdk/typescript/test/deadlocks.test.ts",
    "tests/scenarios/test_balancer.py",
    "tests/scenarios/test_loaded_dumps.py",
    "tests/scenarios/test_lost_steps.py",
    "tests/scenarios/test_scenarios.py",
    "tests/scenarios/test_short_programs.py",
]


def setup(part: str) -> Job:
    return Job(f"setup-{part}", "setup", ("bash", ".ci/setup", part), Load.DOWNLOAD)


def job(name: str, step: str, load: Load, *needs: str) -> Job:
    # A job at the lowest priority may wait for the whole run.
    limit = 3 * HOUR if load is Load.SPARE else HOUR
    return Job(name, step, ("bash", ".ci/jobs", name), load, needs, limit=limit)


def with_cargo(plain: Job) -> Job:
    return replace(plain, lock=CARGO)


def matches(name: str, patterns: list[str]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)


def list_files(is_full: bool) -> list[Job]:
    """The first pattern that matches a file decides. Larger files come first, as they tend to take longer."""
    jobs: dict[str, Job] = {}
    for files in FILES:
        paths = sorted(ROOT.glob(files.pattern), key=lambda path: -path.stat().st_size)
        if not paths:
            raise LookupError(f"no file matches {files.pattern}")
        for name in (str(path.relative_to(ROOT)) for path in paths):
            load = Load.ALONE if matches(name, ALONE) else Load.SERVERS
            command = ("bash", ".ci/jobs", "file", name)
            slots = 2 if matches(name, HEAVY) else 1
            limit = HOUR if is_full else 900
            needs = files.needs + (files.needs_in_full if is_full else ())
            jobs.setdefault(name, Job(name, files.step, command, load, needs, slots=slots, limit=limit))
    if unused := [pattern for pattern in ALONE + HEAVY if not any(fnmatch(name, pattern) for name in jobs)]:
        raise LookupError(f"no test file matches {', '.join(unused)}")
    return list(jobs.values())


def list_jobs(is_full: bool) -> list[Job]:
    files = list_files(is_full)
    jobs = [
        # apt may run as another user, and a kill would leave the system's packages half installed.
        replace(setup("packages"), limit=None),
        setup("servers"),
        # These choose the folder of the servers.
        replace(setup("containers"), after=("setup-servers",)),
        replace(setup("kubernetes"), after=("setup-servers",)),
        *map(setup, ["tools", "linters", "node", "golang", "actionlint"]),
        job("format", "format", Load.SPARE),
        with_cargo(job("build-tests", "core", Load.BUILD)),
        # README's commands run on the disk, as they do for users.
        replace(job("core", "core", Load.ALONE, "build-tests"), lock=CARGO, is_on_disk=True),
        # It replaces the program that `core` tests.
        replace(job("build", "build", Load.BUILD, "build-tests", "setup-tools"), lock=CARGO, after=("core",)),
        job("build-python", "build", Load.SPARE, "setup-linters"),
        job("build-java", "build", Load.SPARE),
        job("build-typescript", "build", Load.SPARE, "setup-node"),
        job("build-go", "build", Load.SPARE, "setup-golang"),
        job("build-sqlx", "build", Load.SPARE),
        job("test", "test", Load.ALONE, *SERVERS, "setup-tools"),
        job("newest-mariadb", "mariadb", Load.ALONE, *(TYPESCRIPT if is_full else SERVERS), "setup-tools"),
        *(file for file in files if file.load is Load.ALONE),
        job("java", "java", Load.SERVERS, *SERVERS, "build-java"),
        *(file for file in files if file.load is not Load.ALONE),
        replace(job("go", "go", Load.SERVERS, *SERVERS, "build-go"), slots=2),
        replace(job("demo", "demo", Load.SERVERS, *SERVERS), slots=2),
        replace(job("clippy", "lint", Load.SPARE), lock=CARGO, after=("build",)),
        job("sim", "sim", Load.SPARE, *([] if is_full else ["core"])),
        job("lint", "lint", Load.SPARE, "setup-linters", "setup-actionlint", "setup-golang", "build-typescript"),
        job("govet", "govet", Load.SPARE, "build-go"),
        replace(job("clippy-sqlx", "sqlx", Load.SPARE), after=("client/sqlx/tests/test_sqlx.py",)),
        job("site", "docs", Load.SPARE, "setup-tools"),
        job("spec", "spec", Load.SPARE, "setup-packages"),
        job("trees", "trees", Load.SPARE, "setup-tools"),
        job("links", "links", Load.SPARE, "setup-linters"),
        job("runner", "lint", Load.SERVERS),
    ]
    if is_full:
        jobs += [
            job("test-long", "test-long", Load.ALONE, *SERVERS, "setup-tools"),
            replace(job("java-peers", "java", Load.SERVERS, *SERVERS, "build-java"), after=("java",)),
            job("sim-bugs", "bugs", Load.SPARE),
            replace(job("bugs", "bugs", Load.SERVERS, *SERVERS), lock=CARGO),
            with_cargo(job("bench", "bench", Load.SPARE, "build-tests")),
            job("install", "install", Load.ALONE, "setup-packages", "setup-linters"),
        ]
    return jobs
