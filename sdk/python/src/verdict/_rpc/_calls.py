"""Calls to the cluster, with retries. Both clients, and all that they do, use this code.

A function that waits is a generator that yields what it waits for. `run` is for blocking functions, whose results are
there when they are yielded. `run_async` awaits coroutines. So one function works with grpc and grpc.aio, and with both
kinds of database connections:

    cursor = yield connection.execute("SELECT 1")
"""

from __future__ import annotations

import os
import random
import time
import uuid
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping
from enum import Enum
from datetime import timedelta
from typing import Any, TypeVar

import grpc

from . import _api
from ._channels import EXPOSED_TOKEN, Channels
from ._dating import OwnXid, XidClock, is_unsent, metadata_of
from ._holds import Holds
from .._core._logs import log as _log
from .._core._proxies import unwrap
from ._pacing import Pacer, Turn, Work
from ._probes import SILENT, UNANSWERED, Attempt, Probes
from ._redials import Redials
from ._reports import Reports
from ..types import Refused, Unknown

T = TypeVar("T")
Steps = Generator[Any, Any, T]

_MEMBERS_MAX_AGE = 5.0
_DATE_TIMEOUT = 3.0
# An attempt with less time may run into its deadline, which does not show whether it was sent.
_SHORTEST_ATTEMPT = 0.1
_START_ONE = "Start one with `verdict dev`, or set VERDICT_NODES"
_MISSING_SERVICE = (
    "the node is older than 0.1.5, or a proxy does not pass the service: "
    "upgrade the node, or pass all paths that begin with /verdict.v1."
)

_CODES: dict[int, str] = {
    value.number: value.name for value in _api.message("ErrorDetail").DESCRIPTOR.enum_types_by_name["Code"].values
}


class Retry(Enum):
    """How to repeat a call after an error."""

    AT_LEADER = "RETRY_AT_LEADER"
    """At once, if the error names the leader."""
    LATER = "RETRY_LATER"
    """The cluster has no room. The call had no effect."""
    ANYWHERE = "RETRY_ANYWHERE"
    """The call may have taken effect."""


def classify(status: grpc.StatusCode, code: int) -> Retry | str:
    """The next step after an error, or the name of a refusal, which is final. `code` is that of the ErrorDetail, or 0."""
    match _CODES.get(code, "CODE_UNSPECIFIED"):
        case "NOT_LEADER":
            return Retry.AT_LEADER
        case "OVERLOADED":
            return Retry.LATER
        case "INTERRUPTED" | "STORAGE":
            return Retry.ANYWHERE
        case "CODE_UNSPECIFIED":
            # The error comes from the transport or a proxy. OUT_OF_RANGE: the message is larger than a node accepts.
            if status in (grpc.StatusCode.OUT_OF_RANGE, grpc.StatusCode.UNIMPLEMENTED):
                return "INVALID"
            return Retry.LATER if status == grpc.StatusCode.RESOURCE_EXHAUSTED else Retry.ANYWHERE
        case refusal:
            return refusal


def read_error(error: grpc.RpcError) -> tuple[Retry | str, Any]:
    """The next step, as `classify` returns it, and the ErrorDetail, if there is one."""
    detail = _api.error_detail(error.trailing_metadata())
    return classify(error.code(), detail.code if detail else 0), detail


def refusal(code: str, error: grpc.RpcError) -> Refused:
    """For an error that `classify` has found final."""
    if error.code() == grpc.StatusCode.UNIMPLEMENTED:
        return Refused(code, _MISSING_SERVICE)
    return Refused(code, error.details() or "")


def run(steps: Steps[T]) -> T:
    """Runs steps that block while they wait."""
    interruption: BaseException | None = None
    while True:
        try:
            value = steps.throw(interruption) if interruption else steps.send(None)
            while True:
                if value is not None and isinstance(value, Coroutine):
                    value.close()
                    name = getattr(value, "__qualname__", value)
                    raise TypeError(f"{name} is a coroutine, and would never run: use AsyncBranchTable or AsyncInbox")
                value = steps.send(value)
        except StopIteration as end:
            return end.value
        except BaseException as error:
            if getattr(steps, "gi_frame", None) is None or error is interruption:
                raise
            # It was raised between two steps, perhaps by a signal. They still have to clean up.
            interruption = error


async def run_async(steps: Steps[T]) -> T:
    """Runs steps that yield awaitables."""
    value: Any = None
    error: BaseException | None = None
    while True:
        try:
            waiting = steps.throw(error) if error else steps.send(value)
        except StopIteration as end:
            return end.value
        value = error = None
        try:
            value = await waiting
        except BaseException as raised:
            error = raised


def with_block(manager: Any, work: Callable[[Any], Steps[T]]) -> Steps[T]:
    """Runs steps in a `with` block, or in an `async with` block if the context manager has only that."""
    prefix = "" if hasattr(unwrap(manager), "__enter__") else "a"
    leave = getattr(manager, f"__{prefix}exit__")
    value = yield getattr(manager, f"__{prefix}enter__")()
    try:
        result = yield from work(value)
    except BaseException as error:
        yield leave(type(error), error, error.__traceback__)
        raise
    yield leave(None, None, None)
    return result


class Router:
    """Knows which node to call next."""

    def __init__(self, nodes: Iterable[str] | None):
        if nodes and isinstance(nodes, str):
            nodes = nodes.split(",")
        self.nodes = list(nodes or os.environ.get("VERDICT_NODES", "127.0.0.1:7401").split(","))
        self.preferred = random.choice(self.nodes)
        self.members: list[str] = []
        self.may_call: Callable[[str], bool] = lambda _: True
        """A member that may not be called is left out: the other nodes forward calls."""
        self.xid_clock = XidClock()
        self.refresh_at = time.monotonic() + _MEMBERS_MAX_AGE
        self._left_at: dict[str, float] = {}
        self.suspects: set[str] = set()
        """Nodes that have left a call unanswered. They are tried last, even as leaders, until they answer a probe."""
        self.spared: set[str] = set()
        """Nodes whose probe has failed since any node has answered. More probes would keep a slow cluster slow."""
        self._answered_at: dict[str, float] = {}

    def record_answer(self, node: str) -> None:
        self._answered_at[node] = time.monotonic()
        self.suspects.discard(node)
        self.spared.clear()
        if self.preferred in self.suspects:
            self.preferred = node

    def has_reached_any(self) -> bool:
        return bool(self._answered_at or self.members)

    def has_answered(self, node: str, since: float) -> bool:
        return self._answered_at.get(node, 0.0) > since

    def suspect(self, node: str, since: float) -> bool:
        """Returns False if the node has answered after `since`: then it is the call that takes long."""
        if self.has_answered(node, since):
            return False
        self.suspects.add(node)
        self.leave(node)
        return True

    def learn(self, metadata: Mapping[str, Any]) -> None:
        """Records a reply's date for xids, and its voters. The configured nodes always stay, so an outdated list does no harm."""
        self.xid_clock.learn(metadata)
        if members := metadata.get("verdict-members"):
            self.members = [address for address in members.split(",") if address]
            self.refresh_at = time.monotonic() + _MEMBERS_MAX_AGE

    def learn_from_error(self, error: grpc.RpcError) -> None:
        """A refusal lists the members too. The end of a stream names at most the leader: its headers are old."""
        self.learn(dict(error.trailing_metadata() or ()))
        _, detail = read_error(error)
        if detail and detail.leader_address and detail.leader_address not in self.nodes + self.members:
            self.members = [*self.members, detail.leader_address]

    def known(self) -> list[str]:
        """The configured nodes, then the other members."""
        return self.nodes + [member for member in self.members if member not in self.nodes and self.may_call(member)]

    def prefer(self, address: str | None) -> bool:
        """Returns whether another node is preferred now."""
        if not address or address == self.preferred or address in self.suspects or not self.may_call(address):
            return False
        self.preferred = address
        return True

    def record_failure(self, node: str, error: grpc.RpcError, since: float) -> tuple[Retry, float]:
        """Selects the next node after an error. Returns how to repeat the call, and the shortest pause in seconds.

        Raises `Refused` if the error is final. `since` is when the wait for the node began.
        """
        self.learn_from_error(error)
        retry, detail = read_error(error)
        if detail:
            self.record_answer(node)
        elif error.code() in UNANSWERED:
            self.suspect(node, since)
        if isinstance(retry, str):
            raise refusal(retry, error) from None
        at_least = detail.retry_after_ms / 1000 if detail else 0
        if retry is Retry.LATER or (detail and self.prefer(detail.leader_address)):
            return retry, at_least
        self.leave(node)
        return Retry.ANYWHERE, at_least

    def leave(self, node: str) -> None:
        """Selects another node, if this one is still preferred."""
        if self.preferred == node:
            # A configured node follows a learnt one: this client may be unable to reach the members' network.
            known = self.known() if node in self.nodes else self.nodes
            trusted = [other for other in self.known() if other not in self.suspects]
            known = [other for other in known if other in trusted] or trusted or known
            self._left_at = {other: self._left_at.get(other, 0.0) for other in self.known()} | {node: time.monotonic()}
            self.preferred = min(known, key=lambda other: (other == node, self._left_at.get(other, 0.0), random.random()))


class Calls:
    """Sends requests to one node after the other until one answers. All calls can be repeated."""

    def __init__(
        self, channels: Channels, router: Router, deadline: float, parent: Calls | None = None, *, name_branches: bool = True
    ):
        if exposed := [node for node in router.nodes if not channels.may_call(node)]:
            raise ValueError(EXPOSED_TOKEN.format(", ".join(exposed)))
        router.may_call = channels.may_call
        self.names_branches = name_branches
        self.channels, self.router, self.deadline = channels, router, deadline
        self.probes: Probes = parent.probes if parent else Probes(channels, router)
        self.holds: Holds = parent.holds if parent else Holds(channels, router.known, router.xid_clock, Redials(router, channels))
        self.reports: Reports = parent.reports if parent else Reports(channels, lambda: router.preferred)
        self._cluster: bytes = b""
        self.trusted_databases: dict[tuple[str, str, str, str], float] = {}
        """Until when a resource, database, server and login need no check."""
        self.known_servers: dict[str, Any] = {}
        """By resource: the PostgreSQL on which its last branch has written."""
        self._pacer = Pacer(is_async=channels._is_async)

    def start(
        self, work: Work, resources: Iterable[str], name: str, request: Any, *, service: str = "Transactions", **options: Any
    ) -> Steps[Any]:
        """Like `call`, for Begin, Commit and RunSaga. Under overload, work that has not begun waits for its turn."""
        if work.has_begun:
            return (yield from self.call(service, name, request, **options))
        turn = yield from self._pacer.enter(resources, self.deadline / 4)
        work.has_begun, reply = True, None
        try:
            reply = yield from self.call(service, name, request, turn=turn, **options)
            return reply
        finally:
            self._pacer.leave(turn, has_succeeded=reply is not None)

    def call(
        self,
        service: str,
        name: str,
        request: Any,
        *,
        within: float = 0,
        needs_outcome: bool = False,
        turn: Turn | None = None,
        own: OwnXid | None = None,
        needed_by: OwnXid | None = None,
    ) -> Steps[Any]:
        """`within` is how long the work itself may take, in seconds. With `needs_outcome`, no other reply is an answer.

        `own` is the xid in the request, and `needed_by` that of a transaction which waits for a request without one.
        """
        by = (turn.asked_at if turn else time.monotonic()) + self.deadline + within
        attempt_timeout, pause, last = 0.5 + within, 0.01, "no attempt was made"
        retries: set[Retry] = set()
        was_redirected, needs_service = False, True
        silences, last_reply = 0, ""
        maybe_sent, subject = 0, own or needed_by
        while (left := by - time.monotonic()) > 0:
            if own and not own.begin_attempt():
                return own.abort
            maybe_sent += 1
            node = self.probes.pick()
            attempt, needs_service = Attempt(node, needs_service, silences), True
            attempt_timeout = max(attempt_timeout, 2 * attempt.patience)
            try:
                timeout = min(attempt_timeout, left)
                with self.probes.watching(attempt):
                    reply, metadata = yield self.channels.send(node, service, name, request, timeout, attempt.doublings)
                self.router.record_answer(node)
                self.router.learn(metadata)
                self.router.prefer(metadata.get("verdict-leader-address"))
                self.channels.offers_stream = "verdict-multiplexer" in metadata
                if not needs_outcome or reply.outcome:
                    return reply
                if reply.state == _api.value("State", "EXPIRED"):
                    raise Refused("EXPIRED", "the transaction is too old to commit, and whether it committed is no longer known")
                retry, at_least, last = Retry.ANYWHERE, 0.0, f"{node}: there is no outcome yet"
                silences, last_reply = 0, last
            except grpc.RpcError as error:
                # A proxy may have passed an earlier attempt. A refusal would then hide work that runs.
                if error.code() == grpc.StatusCode.UNIMPLEMENTED and own and own.was_sent_before():
                    raise Unknown(_MISSING_SERVICE) from None
                if attempt.failure and error.code() == grpc.StatusCode.CANCELLED:
                    self.router.leave(node)
                    retries.add(Retry.ANYWHERE)
                    # Not twice in a row: some calls are answered without a majority.
                    needs_service = attempt.failure == SILENT
                    pause, last = 0.01, f"{node}: {attempt.failure}"
                    silences, last_reply = (silences + 1, last_reply) if attempt.failure == SILENT else (0, last)
                    continue
                maybe_sent -= is_unsent(error)
                retry, at_least = self.router.record_failure(node, error, attempt.since)
                self.router.xid_clock.learn(metadata_of(error))
                if own:
                    own.record_failure(error)
                    if own.abort:
                        return own.abort
                timed_out = error.code() == grpc.StatusCode.DEADLINE_EXCEEDED
                # An attempt that the deadline has cut short tells less than the error before it.
                if not (timed_out and retries and left < attempt_timeout):
                    last = f"{node}: {error.details()}"
                if read_error(error)[1]:
                    silences, last_reply = 0, last
                if timed_out:
                    attempt_timeout *= 2
            except OSError as error:
                # The files for TLS are read for each new connection. An earlier attempt may have had an effect.
                if not retries:
                    raise
                self.router.leave(node)
                retry, at_least, last = Retry.ANYWHERE, 0.0, f"{node}: {error}"
            retries.add(retry)
            if turn and retry is Retry.LATER:
                self._pacer.record_overload(turn)
            # Not twice in a row: two nodes may name each other.
            was_redirected = retry is Retry.AT_LEADER and not was_redirected
            if was_redirected:
                continue
            wait = max(pause * random.uniform(0.5, 1), at_least * random.uniform(1, 1.5))
            # An attempt that the deadline cuts short would turn the refusals into an unknown outcome.
            if retries == {Retry.LATER} and wait + self.deadline / 20 >= by - time.monotonic():
                break
            if not maybe_sent and subject and subject.is_unused():
                # The time for the work is not spent on waiting for a cluster that this client has never seen.
                patience = by - time.monotonic() - (0 if self.router.has_reached_any() else within)
                if patience <= (margin := min(_SHORTEST_ATTEMPT, self.deadline / 4)):
                    break
                wait = min(wait, patience - margin)
            yield self.channels.sleep(max(0, min(wait, by - time.monotonic())))
            pause = min(pause * 2, 1)
        if retries == {Retry.LATER}:
            raise Refused("OVERLOADED", last)
        if retries and not maybe_sent:
            cannot_reach = f"cannot reach the cluster at {', '.join(self.router.nodes)}"
            if subject and subject.is_unused():
                subject.has_found_no_node = True
                raise Unknown(f"{cannot_reach}, so nothing has begun ({last}). {_START_ONE}")
            if not self.router.has_reached_any():
                raise Unknown(f"{cannot_reach} ({last}). {_START_ONE}")
        if last_reply not in ("", last):
            last += f"; before that: {last_reply}"
        raise Unknown(f"no answer within {self.deadline + within:.1f} s; last error: {last}")

    def call_once(self, service: str, name: str, request: Any) -> Steps[None]:
        """Sends a request that may get lost."""
        try:
            yield self.channels.send(self.router.preferred, service, name, request, 1)
        except grpc.RpcError as error:
            _log.debug("could not send %s: %s", name, error.details())

    def refresh_members(self, node: str) -> Steps[None]:
        """Asks the node of an open stream, unless a reply has listed the members lately. A stream does so only at its start."""
        if time.monotonic() < self.router.refresh_at:
            return
        self.router.refresh_at = time.monotonic() + _MEMBERS_MAX_AGE
        try:
            _, metadata = yield self.channels.send(node, "Operator", "ClusterStatus", _api.message("ClusterStatusRequest")(), 0.5)
            self.router.learn(metadata)
        # ValueError: the client was closed meanwhile.
        except (grpc.RpcError, OSError, ValueError) as error:
            _log.debug("could not ask %s for the members: %r", node, error)

    def learn_date(self) -> Steps[None]:
        """Asks for the date of xids before the first one is used. Work can begin without a reply."""
        router = self.router
        if not router.xid_clock.must_ask:
            return
        request, timeout = _api.message("ClusterStatusRequest")(), min(self.deadline, _DATE_TIMEOUT) / len(router.nodes)
        for node in sorted(router.nodes, key=lambda each: each != router.preferred):
            try:
                _, metadata = yield self.channels.send(node, "Operator", "ClusterStatus", request, timeout)
                router.xid_clock.learn(metadata)
                break
            except (grpc.RpcError, OSError, ValueError) as error:
                _log.debug("could not ask %s for the date: %r", node, error)
        router.xid_clock.must_ask = False

    def cluster(self, needed_by: OwnXid | None = None) -> Steps[bytes]:
        """The id of the cluster. A node that was just started does not know it yet."""
        by = time.monotonic() + self.deadline
        while not self._cluster:
            status = yield from self.call("Operator", "ClusterStatus", _api.message("ClusterStatusRequest")(), needed_by=needed_by)
            self._cluster, self.router.xid_clock.must_ask = status.cluster, False
            if not self._cluster:
                if time.monotonic() > by:
                    raise Unknown("the cluster is not formed yet: try again once it has a leader")
                yield self.channels.sleep(0.05)
        return self._cluster


def branch_id(xid: uuid.UUID, number: int) -> Any:
    return _api.message("BranchId")(xid=xid.bytes, number=number)


def millis(seconds: float) -> int:
    given: object = seconds
    if isinstance(given, (str, timedelta)):
        raise TypeError(f"a time is a number of seconds, such as timedelta(days=5).total_seconds(), not {given!r}")
    return int(seconds * 1000)
