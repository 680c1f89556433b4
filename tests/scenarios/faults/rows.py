"""The failures. Each function causes one, asserts the outcomes, and yields what it has measured."""

import contextlib
import random
import re
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

import verdict
from rig.processes import frozen
from rig.waits import wait_for
from test_scenarios import expect

from .network import HUB, cut
from .work import COMMITTED, PATIENCE, Application, Traffic, Transfer, seconds_until

# JTA has no idempotency keys.
WITHOUT_KEYS = {"java"}
WITHOUT_WATCHES = {"java", "go"}
# The statement, the sides at which the proxy stops it, and what it loses. The last step follows the decision.
STEPS = [
    (step, [side], lost)
    for step in ("prepare", "commit")
    for side in ("debit", "credit")
    for lost in ("request", "reply")
] + [("commit", ["debit", "credit"], "request")]
WAITS = "waits for sagas"
FULL_RATE = "full rate"


class Measure(NamedTuple):
    what: str
    goal: float | None
    seconds: float
    detail: str = ""
    median_goal: float | None = None


def side_by_side(goal, measures):
    with ThreadPoolExecutor(len(measures)) as pool:
        running = {what: pool.submit(measure) for what, measure in measures.items()}
    return [Measure(what, goal, each.result()) for what, each in running.items()]


def pause_at_random():
    """Otherwise each run would meet the nodes' timers in the same phase."""
    time.sleep(random.random() / 2)


def kill_at(site, sdk, has_key, where, attempts=3):
    step, names, lost = where
    with contextlib.ExitStack() as stack:
        options = {"key": str(uuid.uuid4())} if has_key else {}
        transfer = Transfer(stack, application := Application(stack, site, sdk), **options)
        if has_key:
            with verdict.Client(site.addresses) as client, contextlib.suppress(verdict.Existing):
                client.begin_once(options["key"]).rollback("the key should be in use")
                raise AssertionError("the driver has ignored the key: build it again")
        sides = [getattr(transfer, name) for name in names]
        faults = [stack.enter_context(side.book.proxy.losing(transfer.statement(side, step), lost)) for side in sides]
        pause_at_random()
        application.send(do="commit")

        def is_reached():
            return any(fault.connections for fault in faults)

        wait_for("the step is reached", lambda: is_reached() or transfer.is_free(), PATIENCE, 0.01)
        if not is_reached():
            # If the application stalls after the decision, the cluster ends its session and commits the branch.
            expect(application.receive(), COMMITTED)
            transfer.check_books(True)
            assert step == "commit" and attempts > 1, f"the application does not reach {where}"
            return kill_at(site, sdk, has_key, where, attempts - 1)
        if lost == "reply":
            state = "prepared" if step == "prepare" else 100 + sides[0].amount
            wait_for("the step is done", lambda: transfer.read(sides[0]) == state, PATIENCE, 0.01)
        application.process.kill()
        seconds = seconds_until(transfer.is_free, time.monotonic())
        transfer.check_books(step == "commit")
    what = f"locks free, killed {'after' if step == 'commit' else 'before'} the decision"
    return Measure(what, 3, seconds, f"the {lost} of {step} at the {' and '.join(names)}", median_goal=2)


def killed_application(_, site, sdk, has_key):
    if not (has_key and sdk in WITHOUT_KEYS):
        with ThreadPoolExecutor(3) as pool:
            yield from pool.map(partial(kill_at, site, sdk, has_key), STEPS)


def silent_application(stack, site, sdk, is_cut):
    both, one = transfers = [Transfer(stack, Application(stack, site, sdk)) for _ in range(2)]
    others, releases, since = [*[node.host for node in site.nodes], HUB], {}, {}
    pause_at_random()
    with contextlib.ExitStack() as faults:
        for each in (one, both):
            releases[each], since[each] = each.commit_until_second_prepare(), time.monotonic()
            faults.enter_context(cut(each.application.host, others) if is_cut else frozen(each.application.process))
        releases[both]()
        both.wait_until_prepared(both.credit)
        measures = {
            "both prepared: locks free": partial(seconds_until, both.is_free, since[both]),
            "one prepared: its locks free": partial(seconds_until, one.debit.is_free, since[one]),
        }
        yield from side_by_side(3, measures)
        # The cluster ends a branch that is not prepared only if it has a name.
        yield Measure("one prepared: the other's locks free", None, seconds_until(one.credit.is_free, since[one], 4))
    releases[one]()
    for each in transfers:
        expect(each.application.receive(), {"outcome": "ABORTED", "code": "PRESUMED", "retryable": True})
        each.check_books(False)


class Workload:
    """Applications that are busy when the leader fails, and others that call just afterwards."""

    def __init__(self, stack, site, sdk, has_streams=True):
        applications = [Application(stack, site, sdk) for _ in range(7 if has_streams else 3)]
        self.hosts, self._idle, self._traffic = [each.host for each in applications], None, {}
        if has_streams:
            applications.pop().serve()
            self._traffic["running sagas"] = Traffic(stack, applications.pop(), "saga", 2)
            self._traffic[WAITS] = Traffic(stack, applications.pop(), "wait", 2)
            self._idle = applications.pop()
            expect(self._idle.run("saga", 1), COMMITTED)
        self._traffic["running commits"] = Traffic(stack, applications.pop(), "atomic", int(has_streams))
        for each in applications:
            # From this call it learns which node leads.
            expect(each.run("atomic", 0), COMMITTED)
        self._running, self._new = [Transfer(stack, each) for each in applications]
        self._watcher = None
        if sdk not in WITHOUT_WATCHES:
            # Any node serves a watch, and this one must be at the leader.
            self._watcher = Application(stack, site, sdk, [site.leader().address])
            self._watcher.ask(do="watch", xid=str(self._running.xid))
            self.hosts.append(self._watcher.host)
        pause_at_random()
        self._release = self._running.commit_until_second_prepare()

    def measures(self, since):
        self._release()
        self._new.application.send(do="commit")
        measures = {
            "a running transfer": self._running.seconds_until_committed,
            "a new transfer": self._new.seconds_until_committed,
            **{what: each.seconds_until_commit for what, each in self._traffic.items()},
            **({"a new saga": self._run_saga} if self._idle else {}),
            **({"a watch": self._see_commit} if self._watcher else {}),
        }
        return {what: partial(measure, since) for what, measure in measures.items()}

    def _see_commit(self, since):
        expect(self._watcher.receive(), COMMITTED)
        return time.monotonic() - since

    def _run_saga(self, since):
        expect(self._idle.run("saga", 2), COMMITTED)
        return time.monotonic() - since

    def seconds_until_full_rate(self, since):
        # A wait polls, so its rate is not steady.
        return max(each.seconds_until_full_rate(since) for what, each in self._traffic.items() if what != WAITS)

    def stop(self):
        for what, each in self._traffic.items():
            each.stop()
            assert not each.failures, f"{what} have failed: {each.failures}"


def hand_over(site, leader, since):
    return {"another node leads": partial(seconds_until, partial(site.is_replaced, leader), since, pause=0.1)}


def silent_leader(stack, site, sdk, is_cut):
    work, leader = Workload(stack, site, sdk), site.leader()
    others = [*[node.host for node in site.others(leader)], *work.hosts, HUB]
    with cut(leader.host, others) if is_cut else frozen(leader.process) as since:
        yield from side_by_side(3, hand_over(site, leader, since) | work.measures(since))
    work.stop()


def half_connected_leader(stack, site, sdk, applications=False, databases=False, has_streams=True):
    stack.enter_context(site.separate_failure())
    work, leader = Workload(stack, site, sdk, has_streams), site.leader()
    with cut(leader.host, work.hosts * applications + [HUB] * databases) as since:
        # Without streams the leader may stay, because followers forward calls.
        yield from side_by_side(5, (hand_over(site, leader, since) if has_streams else {}) | work.measures(since))
        # A hand-over may itself interrupt the traffic.
        time.sleep(1)
        yield Measure(FULL_RATE, 5, work.seconds_until_full_rate(since))
    work.stop()


def one_participant(stack, site, sdk):
    stack.enter_context(site.separate_failure())
    missed, other, caller = [Application(stack, site, sdk) for _ in range(3)]
    missed.serve()
    other.serve("other")
    expect(caller.ask(do="atomic", key=str(uuid.uuid4()), steps=[{"resource": "other-json", "tag": ""}]), COMMITTED)
    sagas, leader = Traffic(stack, caller, "saga", 2), site.leader()
    with cut(leader.host, [missed.host]) as since:
        yield Measure("running sagas", 5, sagas.seconds_until_commit(since))
    sagas.stop()
    # It would not hand over for this again for minutes.
    with leader.killed():
        assert not sagas.failures, sagas.failures


def hanging_disk(stack, site, sdk, leads, is_busy=False):
    work, leader = is_busy and Workload(stack, site, sdk), site.leader()
    follower, healthy = site.others(leader)
    node = leader if leads else follower

    def can_stop():
        return site.command("node", "can-stop", str(healthy.number))

    def alerts():
        found = re.search(r"^verdict_disk_wait_seconds (\S+)", node.get("/metrics")[1], re.M)
        return found and float(found[1]) > 2.5

    signs = {
        "`/readyz` fails": lambda: node.get("/readyz")[0] == 503,
        "`doctor` names the disk": lambda: re.search(r"disk[\w\s]+hangs", site.command("doctor").stdout),
        "`can-stop` refuses another node": lambda: re.match(rf"no\b.*node {node.number}", can_stop().stdout, re.S),
        "the alert's metric is above 2.5": alerts,
    }

    def is_healthy():
        return node.get("/readyz")[0] == 200 and can_stop().returncode == 0 and not any(s() for s in signs.values())

    wait_for("the node is healthy", is_healthy, PATIENCE)
    time.sleep(random.random())
    with node.hanging_disk(), ThreadPoolExecutor(1) as pool:
        since = time.monotonic()
        measures = {what: partial(seconds_until, sign, since, pause=0.2) for what, sign in signs.items()}
        told = pool.submit(side_by_side, 5, measures)
        if leads:
            yield from side_by_side(3, hand_over(site, leader, since) | (work.measures(since) if work else {}))
        yield from told.result()
        if work:
            yield Measure(FULL_RATE, None, work.seconds_until_full_rate(since))
        assert not (silent := [what for what, sign in signs.items() if not sign()]), f"not true in the end: {silent}"
    yield Measure("healthy after the disk returns", None, seconds_until(is_healthy, time.monotonic()))
    # Only a node that writes again can lead and commit.
    transfer_leader = partial(site.command, "cluster", "transfer-leader", f"--to={node.number}")
    wait_for("the node leads", lambda: transfer_leader().returncode == 0 and site.leader() is node, PATIENCE)
    with verdict.Client(site.addresses, deadline=PATIENCE) as client:
        client.begin_once(str(uuid.uuid4())).commit()
    if work:
        work.stop()


def application_and_leader(stack, site, sdk, is_killed):
    transfer, leader = Transfer(stack, application := Application(stack, site, sdk)), site.leader()
    stack.enter_context(transfer.credit.book.proxy.losing(transfer.statement(transfer.credit, "prepare"), "reply"))
    pause_at_random()
    application.send(do="commit")
    for side in (transfer.debit, transfer.credit):
        transfer.wait_until_prepared(side)
    application.process.kill()
    with leader.killed() if is_killed else frozen(leader.process):
        yield Measure("locks free", 6, seconds_until(transfer.is_free, time.monotonic()))
    transfer.check_books(False)


class Row(NamedTuple):
    title: str
    cause: Callable

    def run(self, site, sdk):
        site.leader()
        with contextlib.ExitStack() as stack:
            yield from self.cause(stack, site, sdk)


def row(title, cause, **options):
    return Row(title, partial(cause, **options))


ROWS = {
    "app-killed": row("the application is killed", killed_application, has_key=False),
    "app-killed-key": row("the application is killed, with a key", killed_application, has_key=True),
    "app-frozen": row("the application is frozen", silent_application, is_cut=False),
    "app-cut": row("the application is cut off", silent_application, is_cut=True),
    "leader-frozen": row("the leader is frozen", silent_leader, is_cut=False),
    "leader-cut": row("the leader's packets are dropped", silent_leader, is_cut=True),
    "half-apps": row("the leader reaches no application", half_connected_leader, applications=True),
    "half-no-streams": row(
        "the leader reaches no application, and none has a stream",
        half_connected_leader,
        applications=True,
        has_streams=False,
    ),
    "half-one": row("the leader reaches all but one participant", one_participant),
    "half-databases": row("the leader reaches no database", half_connected_leader, databases=True),
    "half-neither": row("the leader reaches only its peers", half_connected_leader, applications=True, databases=True),
    "disk-busy": row("a busy leader's disk hangs", hanging_disk, leads=True, is_busy=True),
    "disk-idle": row("an idle leader's disk hangs", hanging_disk, leads=True),
    "disk-follower": row("an idle follower's disk hangs", hanging_disk, leads=False),
    "both-killed": row("the application and the leader are killed", application_and_leader, is_killed=True),
    "both-frozen": row("the application is killed, and the leader frozen", application_and_leader, is_killed=False),
}
