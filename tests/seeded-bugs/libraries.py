"""Puts typical mistakes into a copy of the outbox or the branch tables, and checks that a test finds each.

Usage: source .ci/env && python3 tests/seeded-bugs/libraries.py [M120 ...]

Without numbers, it tries all of them.
A bug is found if its test passes without it, and fails with it at the expected assertion.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections import namedtuple
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COPY = ROOT / "target/client-bugs"
# Faults are random, and only some of them reveal a given bug.
ATTEMPTS = 10

# `symptom` matches the message or the source line of the failed assertion. `edits` are pairs of old and new code.
Bug = namedtuple("Bug", "mistake test symptom file edits crate", defaults=["outbox"])
DISORDER = (
    r"is published twice|is repeated at another position|all events are published"
    r"|assert_eq!\(before \+ 1, version|assert_eq!\(published, "
)
BUGS = {
    "M87": Bug(
        "a lock timeout is recorded as the refusal of a step",
        "steps::postgres::steps_in_postgres",
        r"Refused",
        "call.rs",
        [("Self::WhenFinal => !reason.retryable,", "Self::WhenFinal => true,")],
        "participant",
    ),
    "M96": Bug(
        "a hold is taken over by the clock alone",
        "holds_in_sqlite",
        r"the first saga may still commit",
        "hold.rs",
        [("Ok(holder) if holder == own =>", "Ok(holder) if holder == own || self.is_over =>")],
        "participant",
    ),
    "M97": Bug(
        "a hold is taken over when its holder has committed",
        "holds_in_sqlite",
        r"its confirm follows",
        "hold.rs",
        [("== Some(Outcome::Aborted)", "!= None")],
        "participant",
    ),
    "M98": Bug(
        "an undo frees a row that another saga holds",
        "holds_in_sqlite",
        r"would free the second one's seat",
        "sqlite/hold.rs",
        [("AND hold_by = ?2", "AND ?2 = ?2")],
        "participant",
    ),
    "M33": Bug(
        "an event is published before its commit",
        "events_from_mariadb",
        DISORDER,
        "mysql/store.rs",
        [("ISOLATION LEVEL READ COMMITTED", "ISOLATION LEVEL READ UNCOMMITTED")],
    ),
    "M34": Bug(
        "an event is deleted before its publish is confirmed",
        "events_from_postgresql",
        DISORDER,
        "relay/lease.rs",
        [
            (
                "let published = std::mem::replace(&mut self.batch, next).numbers;",
                "let published = next.numbers.clone(); self.batch = next;",
            )
        ],
    ),
    "M120": Bug(
        "the relay reads only above the largest number that it has read",
        "events_from_postgresql",
        DISORDER,
        "postgres/store.rs",
        [
            ("tx = ANY ($2::text[]::xid8[]) AND seq + 0 <= $4", "tx = ANY ($2::text[]::xid8[]) AND seq + $4 < 0"),
            ("tx >= $3::text::xid8 AND seq + 0 <= $4", "tx >= $3::text::xid8 AND seq + $4 < 0"),
        ],
    ),
    "M121": Bug(
        "late events of transactions that began after the last read are overlooked",
        "a_late_event_of_the_youngest",
        r"the late event is read",
        "postgres/store.rs",
        [("tx >= $3::text::xid8 AND seq + 0 <= $4", "tx >= $3::text::xid8 AND seq + $4 < 0")],
    ),
    "M122": Bug(
        "a batch is published before it is recorded",
        "events_from_postgresql",
        DISORDER,
        "relay/lane.rs",
        [
            ("self.record(numbers, Moves { park: &park, ..Moves::default() }).await?;\n", ""),
            (
                ".collect();\n        self.publish(messages, false).await\n    }\n\n    /// Reads which keys",
                ".collect();\n"
                "        self.publish(messages, false).await?;\n"
                "        self.record(numbers, Moves { park: &park, ..Moves::default() }).await\n"
                "    }\n"
                "\n"
                "    /// Reads which keys",
            ),
        ],
    ),
    "M123": Bug(
        "a relay that was taken over goes on",
        "events_from_postgresql",
        DISORDER,
        "postgres/store.rs",
        [("WHERE lane = $1 AND n = $2 RETURNING 1", "WHERE lane = $1 AND $2 >= 0 RETURNING 1")],
    ),
    "M124": Bug(
        "numbers below the largest one are not looked for in MariaDB",
        "a_branch_in_doubt_in_mariadb",
        r"not within \w+: 202 events",
        "mysql/store.rs",
        [("if !self.open.is_empty() {", "if false {")],
    ),
    "M125": Bug(
        "events are deleted with a list, which waits for branches in doubt",
        "a_branch_in_doubt_in_mariadb",
        r"not within \w+: \d+1 events",
        "mysql/store.rs",
        [
            (
                '"DELETE o FROM ({gone}) l STRAIGHT_JOIN verdict_outbox o FORCE INDEX (PRIMARY) \\\n'
                '                 ON o.lane = {lane} AND {IS_LISTED} WHERE @held = 1; "',
                '"DELETE FROM verdict_outbox WHERE lane = {lane} AND seq IN ({}) AND @held = 1; ",\n'
                '                events.iter().map(|(seq, _)| seq.to_string()).collect::<Vec<_>>().join(", ")',
            )
        ],
    ),
    "M126": Bug(
        "the relay's database session has no timeout",
        "paused_within_a_transaction",
        r"another relay gets the lane",
        "postgres/store.rs",
        [("SET LOCAL idle_in_transaction_session_timeout = '3s'; ", "")],
    ),
    "M127": Bug(
        "parked events return with new numbers",
        "events_from_postgresql",
        DISORDER,
        "postgres/store.rs",
        [
            ("INSERT INTO verdict_outbox (lane, seq, id,", "INSERT INTO verdict_outbox (lane, id,"),
            (
                "    OVERRIDING SYSTEM VALUE\n"
                "    SELECT lane, seq, id, topic, key, version, payload, headers, xid, at FROM returned",
                "    SELECT lane, id, topic, key, version, payload, headers, xid, at FROM returned",
            ),
        ],
    ),
    "M128": Bug(
        "a relay takes the lane of another one with its name",
        "an_outage_of_the_broker",
        r"one name, not one lane|takeovers <=",
        "relay/lease.rs",
        [("state.holder.is_empty() ||", 'state.holder.is_empty() || state.holder == "one name" ||')],
    ),
    "M129": Bug(
        "NATS is not told which number a message must get",
        "a_paused_relay_repeats_no_event_of_its_successor",
        r"each event is stored once",
        "nats.rs",
        [(".expected_last_sequence(sequence)", "")],
    ),
    "M130": Bug(
        "a batch is written to Redis without MULTI",
        "refusals_of_redis",
        r"parked\.len\(\), expected\.len|the broker has just the accepted events",
        "redis.rs",
        [("transaction.atomic();", "")],
    ),
    "M131": Bug(
        "a message that RabbitMQ returns counts as published",
        "events_wait_for_a_queue_and_for_room_in_it",
        r"relay\.stats\(\)\.published, outbox\.parked",
        "rabbitmq.rs",
        [("Confirmation::Ack(None) => Ok(()),", "Confirmation::Ack(_) => Ok(()),")],
    ),
    # The library never acknowledges a message, so this one is in the test's copy of the documented loop.
    "M132": Bug(
        "a consumer acknowledges a message before its commit",
        "a_consumer_that_dies_at_any_step",
        r"each message has one effect",
        "../tests/suite/consumer.rs",
        [
            (
                "transaction.commit().unwrap();\n    survive(4)?;\n    message.double_ack().await.unwrap();",
                "message.double_ack().await.unwrap();\n    survive(4)?;\n    transaction.commit().unwrap();",
            )
        ],
    ),
    "M133": Bug(
        "the inbox row and the effect are in two transactions",
        "whose_transaction_rolls_back",
        r"the effect is not lost",
        "sqlite/inbox.rs",
        [
            (
                "ready(self.0.once(Blocking(transaction), message))",
                "let is_new = ready(self.0.once(Blocking(transaction), message));\n"
                'transaction.execute_batch("COMMIT; BEGIN").and(is_new)',
            )
        ],
    ),
    "M134": Bug(
        "an inbox forgets by the wall clock",
        "sqlite_applies",
        r"left: 2\s+right: 0",
        "inbox/mod.rs",
        [
            (
                "newest.first().map_or(0, |row| row[0].integer())",
                "micros(std::time::SystemTime::now()).max(newest.len() as i64)",
            )
        ],
    ),
    "M190": Bug(
        "published events are deleted by their numbers alone",
        "reused_numbers_in_sqlite",
        r"the new events are published|each new event once",
        "relay/read_ids.rs",
        [("Some(id) => Some((*seq, Some(id.clone()?))),", "Some(_) => Some((*seq, None)),")],
    ),
    "M135": Bug(
        "a change is applied before the one that it follows",
        "sqlite_applies",
        r"left: Now\s+right: Parked",
        "inbox/apply.rs",
        [("if version > last + 1 {", "if version > last + 100 {")],
    ),
    "M136": Bug(
        "a consumer of a queue remembers the highest position instead of ids",
        "a_message_that_comes_again_behind_later_ones",
        r"messages arrived",
        "inbox/mod.rs",
        [("self.remember(&mut database, message, true)", 'self.newer(database, "", message.position)')],
    ),
}


def with_bug(number):
    bug = BUGS[number]
    code = (ROOT / "client" / bug.crate / "src" / bug.file).read_text()
    for old, new in bug.edits:
        if code.count(old) != 1:
            sys.exit(f"{number}: {bug.file} does not contain this exactly once: {old}")
        code = code.replace(old, new)
    return code


def cargo(*arguments):
    output = subprocess.check_output(["cargo", *arguments, "--quiet", "--locked"], cwd=ROOT)
    return [json.loads(line) for line in output.splitlines()]


def rustc_command(crate):
    """Compiles against the libraries of the main build.

    Cargo would build them again for a copy, or overwrite the main build's crate with the one that has the bug.
    """
    (metadata,) = cargo("metadata", "--format-version=1", "--filter-platform=host-tuple")
    (package,) = (package for package in metadata["packages"] if package["name"] == f"verdict-{crate}")
    (node,) = (node for node in metadata["resolve"]["nodes"] if node["id"] == package["id"])
    messages = cargo("test", "--workspace", "--no-run", "--message-format=json-render-diagnostics")
    # Not incremental: rustc 1.95 crashes at some of these edits.
    command = ["rustc", f"--edition={package['edition']}", "--cap-lints=allow"]
    command += [f"-Ldependency={metadata['target_directory']}/debug/deps"]
    command += sorted({f"-L{path}" for message in messages for path in message.get("linked_paths", [])})
    command += [f'--cfg=feature="{feature}"' for feature in node["features"]]
    own = [file for it in messages if it.get("package_id") == package["id"] for file in it.get("filenames", [])]
    (linked,) = (Path(file).read_bytes() for file in own if file.endswith(".rmeta"))
    for dependency in node["deps"]:
        # A library that build scripts use too is built twice. The crate's metadata has the hash of the right one.
        _, _, library = max(
            (Path(file).stem.rpartition("-")[2].encode() in linked, len(message["features"]), file)
            for message in messages
            if message.get("package_id") == dependency["pkg"]
            for file in message.get("filenames", [])
            if file.endswith((".rlib", ".so"))
        )
        command.append(f"--extern={dependency['name']}={library}")
    return command


def compiles(crate, rustc):
    name = f"verdict_{crate}"
    library = [f"--crate-name={name}", "--crate-type=lib", "src/lib.rs"]
    suite = ["--crate-name=suite", "--test", f"--extern={name}=lib{name}.rlib", "tests/suite/main.rs"]
    return all(subprocess.run(rustc + target, cwd=COPY).returncode == 0 for target in (library, suite))


def run_test(name):
    """Whether exactly one test ran and passed, and its output."""
    limit = [sys.executable, ROOT / "tests/support/limit.py", "180"]
    command = [*limit, COPY / "suite", "--include-ignored", name]
    environment = dict(os.environ, RUST_BACKTRACE="0")
    result = subprocess.run(command, cwd=COPY, env=environment, capture_output=True, text=True)
    return result.returncode == 0 and "ok. 1 passed" in result.stdout, result.stdout + result.stderr


def shows(symptom, output):
    panics = re.findall(r"panicked at (tests/\S+):(\d+):\d+:\n(.*(?:\n .*)*)", output)
    return any(
        re.search(symptom, (COPY / file).read_text().splitlines()[int(line) - 1] + message)
        for file, line, message in panics
    )


def search(bug, rustc):
    if not compiles(bug.crate, rustc):
        return "DOES NOT COMPILE"
    for attempt in range(1, ATTEMPTS + 1):
        passed, output = run_test(bug.test)
        if not passed and shows(bug.symptom, output):
            return f"found by {bug.test}, run {attempt}"
        if not passed:
            print(output)
            return "THE TEST FAILS FOR ANOTHER REASON"
    return "NOT FOUND"


def count_found(crate, numbers):
    """Searches for bugs of one crate."""
    source = ROOT / "client" / crate
    shutil.rmtree(COPY, ignore_errors=True)
    shutil.copytree(source, COPY)
    rustc = rustc_command(crate)
    if not compiles(crate, rustc):
        sys.exit("the copy does not compile without a bug")
    controls = {test: run_test(test) for test in sorted({BUGS[number].test for number in numbers})}
    found = 0
    for number in numbers:
        bug = BUGS[number]
        passed, output = controls[bug.test]
        if passed:
            (COPY / "src" / bug.file).write_text(with_bug(number))
            result = search(bug, rustc)
            shutil.copy(source / "src" / bug.file, COPY / "src" / bug.file)
        else:
            print(output)
            result = "THE TEST DOES NOT PASS WITHOUT THE BUG"
        found += result.startswith("found")
        print(f"{number:<5} {result}: {bug.mistake}", flush=True)
    shutil.rmtree(COPY)
    return found


def main(numbers):
    if unknown := set(numbers) - set(BUGS):
        sys.exit(f"no such bug: {' '.join(sorted(unknown))}. There are: {' '.join(BUGS)}")
    # All of them, so that a change that outdates one fails at once.
    for number in BUGS:
        with_bug(number)
    crates = sorted({BUGS[number].crate for number in numbers})
    found = sum(count_found(crate, [number for number in numbers if BUGS[number].crate == crate]) for crate in crates)
    print(f"{found} of {len(numbers)} found, {len(BUGS) - len(numbers)} not run")
    return 0 if found == len(numbers) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or list(BUGS)))
