"""Steps of sagas whose effect is outside the database, such as a charge at a provider with idempotency keys.

    intention ─▶ call ─▶ answer ─▶ undo ─▶ undone       Each record is a local transaction. None is open in between.

The intention is a record of the branch table under the step's number with bit 31 set. A call writes it, and an undo or
a fence writes a tombstone in its place, so the first of them decides whether the provider is ever called.

An undo comes without the results of earlier steps, but may have to repeat the call. So the column `result` of the
intention has them, as a PrepareRequest. What does not fit follows in further records, counted in bits 24 to 30.

The intention's `vote_timeout_ms` is the time at which it was written. A long one has no time, because all its
writers must cut the same bytes. Then, as for one of an earlier release, part 126 has the time. Part 127 has the undo's.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from typing import Any, NamedTuple, NoReturn, TypeVar

from ._participant import _listing, _rules
from ._participant._parking import Bounds, now_ms
from ._participant._rules import MAX_RESULT, Plan, Row, State
from ._rpc import _api
from ._rpc._calls import Steps, run, run_async
from .branch_table import _open_store, _Table
from .contract import AsyncResourceManager, Branch, Done, Refusal, ResourceManager, Settled

_log = logging.getLogger("verdict")

_INTENTION = 0x8000_0000
_NEXT_PART = 0x0100_0000
_CALL_TIME, _UNDO_TIME = 126, 127
# The listed state of a step that has only an intention, or a tombstone.
_UNANSWERED: dict[int, int] = {State.DONE: State.IN_PROGRESS, State.ROLLED_BACK: State.ROLLED_BACK}
_KEY_LIFETIME = 23 * 3600
# Makes the cluster show that the step is not undone.
_NO_UNDO = Settled("DONE", "VERDICT_NO_UNDO")
# With it, the cluster repeats the undo if it knows that the step is done.
_NO_RECORD = Settled("DONE", "VERDICT_NO_RECORD")
# Each running transaction has a connection.
_TRANSACTIONS = 16

_T = TypeVar("_T")
_Rule = Callable[[Row | None, bool, Branch], Plan]


class _Intention(NamedTuple):
    step: Branch
    written_ms: int
    """0 if it has no time."""


class ExternalStep(ResourceManager):
    """A step, pivot or retriable step that calls another system. `database` is as for `BranchTable`.

    - `call(step)` sends `step.key` as the idempotency key, and returns the result. It raises `Refusal` only if nothing
      has happened under that key, and nothing will. After any other exception it is repeated, also before an undo.
    - `undo(step, undo_key, result)` compensates a call that has taken effect. It is repeated until it returns.

    Give both a timeout: the next request about the step waits for them.

    These avoid a call at an abort. They do not apply to a pivot or retriable step:

    - `connect(step)` runs before the first call, and must have no effect. While it raises, the step has not begun.
    - With `undo=None`, a call without an answer is not repeated. A warning says that it may have happened.
    - With `safe_undo`, such a call is undone with the result None. The provider must then ignore a late call.

    The step is parked if `call` or `undo` raises `DoNotRetry`, has failed `attempts` times in this process, or was
    first tried over `key_lifetime` seconds ago. With `undo_earlier_when_parked`, an abort undoes the earlier steps
    meanwhile.
    """

    def __init__(
        self,
        database: str | os.PathLike[str],
        call: Callable[[Branch], object],
        undo: Callable[[Branch, str, Any], object] | None,
        *,
        connect: Callable[[Branch], object] | None = None,
        safe_undo: bool = False,
        key_lifetime: float = _KEY_LIFETIME,
        attempts: int | None = None,
        undo_earlier_when_parked: bool = False,
    ):
        if any(inspect.iscoroutinefunction(function) for function in (call, undo, connect)):
            raise TypeError("an ExternalStep can't run coroutines: use verdict.AsyncExternalStep")
        bounds = Bounds(key_lifetime, attempts, undo_earlier=undo_earlier_when_parked)
        self._step = _Step(database, Future.result, call, undo, connect=connect, safe_undo=safe_undo, bounds=bounds)

    def close(self) -> None:
        """Closes the connections to the database."""
        self._step.close()

    def prepare(self, branch: Branch) -> Done | None:
        """See `ResourceManager`."""
        return run(self._step.prepare(branch))

    def commit(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""
        return run(self._step.commit(branch))

    def rollback(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""
        return run(self._step.rollback(branch))

    def commit_one_phase(self, branch: Branch) -> Done | None:
        """See `ResourceManager`."""
        return run(self._step.commit_one_phase(branch))

    def recover(self, limit: int) -> list[tuple[uuid.UUID, int]]:
        """Such a step never waits for an outcome."""
        return []


class AsyncExternalStep(AsyncResourceManager):
    """An `ExternalStep` whose functions are coroutines, with the same databases. The constructor blocks to connect."""

    def __init__(
        self,
        database: str | os.PathLike[str],
        call: Callable[[Branch], Awaitable[object]],
        undo: Callable[[Branch, str, Any], Awaitable[object]] | None,
        *,
        connect: Callable[[Branch], Awaitable[object]] | None = None,
        safe_undo: bool = False,
        key_lifetime: float = _KEY_LIFETIME,
        attempts: int | None = None,
        undo_earlier_when_parked: bool = False,
    ):
        bounds = Bounds(key_lifetime, attempts, undo_earlier=undo_earlier_when_parked)
        self._step = _Step(
            database, asyncio.wrap_future, call, undo, connect=connect, safe_undo=safe_undo, bounds=bounds
        )

    async def close(self) -> None:
        """Closes the connections to the database."""
        await asyncio.to_thread(self._step.close)

    async def prepare(self, branch: Branch) -> Done | None:
        """See `ResourceManager`."""
        return await run_async(self._step.prepare(branch))

    async def commit(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""
        return await run_async(self._step.commit(branch))

    async def rollback(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""
        return await run_async(self._step.rollback(branch))

    async def commit_one_phase(self, branch: Branch) -> Done | None:
        """See `ResourceManager`."""
        return await run_async(self._step.commit_one_phase(branch))

    async def recover(self, limit: int) -> list[tuple[uuid.UUID, int]]:
        """Such a step never waits for an outcome."""
        return []


class _Step:
    """What both kinds do. It yields what it waits for: see _calls.py."""

    def __init__(
        self,
        database: str | os.PathLike[str],
        wait: Callable[[Future[Any]], Any],
        call: Callable[[Branch], object],
        undo: Callable[[Branch, str, Any], object] | None,
        *,
        connect: Callable[[Branch], object] | None,
        safe_undo: bool,
        bounds: Bounds,
    ):
        self._wait, self._call, self._undo, self._connect, self._bounds = wait, call, undo, connect, bounds
        self._undo_needs_answer = undo is not None and not safe_undo
        self._store = _open_store(database)
        self._table = _Table(self._store, time.sleep, _refuse, lambda *_: None, lambda *_: None)
        self._threads = ThreadPoolExecutor(_TRANSACTIONS, "verdict-external-step")

    def close(self) -> None:
        self._threads.shutdown()
        self._store.close()

    def prepare(self, branch: Branch) -> Steps[Done | None]:
        return self._answer(_rules.on_prepare, branch, may_start=branch.is_step)

    def commit(self, branch: Branch) -> Steps[Settled | None]:
        return self._answer(_rules.on_commit, branch, may_start=False)

    def rollback(self, branch: Branch) -> Steps[Settled | None]:
        return self._answer(_rules.on_rollback, branch, may_start=False)

    def commit_one_phase(self, branch: Branch) -> Steps[Done | None]:
        if _listing.is_listing(branch):
            return self._in_table(self._table.list_records(branch, self._read_steps))
        return self._answer(_rules.on_one_phase, branch, may_start=branch.is_step and not branch.fence)

    def _read_steps(self, after: _listing.Key, limit: int) -> Steps[list[_listing.Record]]:
        """One record for each step: its own, or else what its intention shows."""
        states: dict[_listing.Key, int] = {}
        cursor = after
        while True:
            rows = yield from self._table.read_records(cursor, _listing.MAX_LIMIT)
            for xid, number, state in rows:
                cursor = xid, number
                if number < _INTENTION:
                    states[cursor] = state
                elif number < _INTENTION + _NEXT_PART and state in _UNANSWERED:
                    states.setdefault((xid, number - _INTENTION), _UNANSWERED[state])
                elif states.get(undone := (xid, number - _INTENTION - _UNDO_TIME * _NEXT_PART)) == State.DONE:
                    states[undone] = State.IN_PROGRESS
            has_ended = len(rows) < _listing.MAX_LIMIT
            # The last xid may have further intentions.
            keys = sorted(key for key in states if key > after and (has_ended or key[0] != cursor[0]))
            if has_ended or len(keys) >= limit:
                return [(*key, states[key]) for key in keys[:limit]]

    def _answer(self, rule: _Rule, branch: Branch, *, may_start: bool) -> Steps[Any]:
        """Brings the step's record up to date with the provider. Then the rules of a branch table give the answer."""
        row = yield from self._in_table(self._table.record_once(branch, None))
        if row is None and branch.number < _NEXT_PART and rule is not _rules.on_commit:
            if may_start and rule is _rules.on_prepare:
                yield from self._connect_first(branch)
            intention = yield from self._in_table(self._intend(branch) if may_start else self._prevent(branch))
            if intention is not None and not branch.by_hand:
                if rule is _rules.on_rollback and not self._undo_needs_answer:
                    row = yield from self._assume_done(intention.step)
                else:
                    row = yield from self._call_provider(intention, is_final=rule is _rules.on_one_phase)
        if row is not None and row.state == State.PREPARED:
            raise RuntimeError(f"branch {branch} was prepared by a branch table, which has to finish it")
        if row is not None and rule(row, False, branch).run == "cancel":
            yield from self._undo_call(branch, row)
        answer = yield from self._in_table(self._table.answer(rule, branch))
        if rule is not _rules.on_rollback or answer is not None:
            return answer
        if row is None or row.state not in (State.DONE, State.UNDONE):
            return _NO_RECORD
        return _NO_UNDO if self._undo is None else None

    def _in_table(self, work: Steps[_T]) -> Steps[_T]:
        result: _T = yield self._wait(self._threads.submit(run, work))
        return result

    def _connect_first(self, branch: Branch) -> Steps[None]:
        if self._connect and not (yield from self._in_table(self._table.record_once(_part(branch, 0), None))):
            with _never_refusing("connect"):
                _rules.raise_if_error((yield self._connect(branch)))

    def _assume_done(self, step: Branch) -> Steps[Row | None]:
        """The record bars further calls, and gives each attempt of the undo the same arguments."""
        if self._undo is None:
            _log.warning("step %s may have happened: its saga is aborted, and it has no answer and no undo", step)
        return self._in_table(self._table.record_once(step, Row(State.DONE, step.payload)))

    def _first_time(self, step: Branch, index: int) -> Steps[int]:
        now = Row(State.DONE, result=b"%d" % now_ms())
        row = yield from self._in_table(self._table.record_once(_part(step, index), now))
        return int((row or now).result)

    def _intend(self, branch: Branch) -> Steps[_Intention | None]:
        """Returns the step to call, unless it has a tombstone."""
        results = [{"number": number, "value": value} for number, value in sorted(branch.results.items())]
        data = _api.message("PrepareRequest")(step={"results": results}).SerializeToString(deterministic=True)
        timed = _api.message("PrepareRequest")(vote_timeout_ms=now_ms()).SerializeToString() + data
        data = timed if len(timed) < MAX_RESULT else data
        # The last part is shorter than the others. The first one is the intention, and is written last.
        for index in reversed(range(len(data) // MAX_RESULT + 1)):
            part = Row(State.DONE, b"" if index else branch.payload, result=data[index * MAX_RESULT :][:MAX_RESULT])
            row = yield from self._table.record_once(_part(branch, index), part, unless_expired=True)
        return (yield from self._read_intention(branch, row))

    def _prevent(self, branch: Branch) -> Steps[_Intention | None]:
        """Leaves a tombstone, or returns the step if it may have been called."""
        row = yield from self._table.record_once(_part(branch, 0), Row(State.ROLLED_BACK), unless_expired=True)
        return (yield from self._read_intention(branch, row))

    def _read_intention(self, branch: Branch, intention: Row | None) -> Steps[_Intention | None]:
        if intention is None or intention.state != State.DONE:
            return None
        parts = [intention.result]
        while len(parts[-1]) == MAX_RESULT:
            row = yield from self._table.record_once(_part(branch, len(parts)), None)
            if row is None:
                raise RuntimeError(f"a part of the intention of step {branch} is missing: restore the branch table")
            parts.append(row.result)
        request = _api.message("PrepareRequest").FromString(b"".join(parts))
        results = {result.number: result.value for result in request.step.results}
        step = replace(branch, payload=intention.payload, results=results, is_step=True, fence=False)
        return _Intention(step, request.vote_timeout_ms)

    def _call_provider(self, intention: _Intention, *, is_final: bool) -> Steps[Row | None]:
        """Returns the step's record. Another process may have written it meanwhile."""
        step = intention.step
        since_ms = intention.written_ms or (yield from self._first_time(step, _CALL_TIME))
        # Another process may have answered an abort while this one waited.
        if not self._undo_needs_answer and (row := (yield from self._in_table(self._table.record_once(step, None)))):
            return row
        refusals = _never_refusing("a retriable step") if step.retriable else contextlib.nullcontext()
        try:
            with self._bounds.attempt(step.key, since_ms, ends_at_abort=not self._undo_needs_answer), refusals:
                value = yield self._call(step)
                _rules.raise_if_error(value)
        except Refusal as refusal:
            answer = Row(State.REFUSED, refusal=refusal)
        else:
            done = value if isinstance(value, Done) else Done(value)
            answer = yield from self._keep_result(step, done, is_final=is_final)
        row = yield from self._in_table(self._table.record_once(step, answer))
        if row is not None and row.state == State.ROLLED_BACK and answer.state != State.REFUSED:
            raise RuntimeError(f"step {step} took effect while it was finished by hand: check it at the provider")
        return row

    def _keep_result(self, step: Branch, done: Done, *, is_final: bool) -> Steps[Row]:
        """The call has taken effect. So if its result can't be kept, it can refuse only after its undo."""
        try:
            result = _rules.result_to_keep(done)
        except Refusal as error:
            refusal = error
        else:
            return Row(State.COMMITTED, result=result) if is_final else Row(State.DONE, step.payload, result=result)
        if is_final or self._undo is None:
            _log.error("dropped the result of step %s, which can't be undone: %s", step, refusal)
            return Row(State.COMMITTED) if is_final else Row(State.DONE, step.payload)
        result = b"" if refusal.code == _rules.NOT_JSON else _rules.encode_result(done)
        yield from self._undo_call(step, Row(State.DONE, step.payload, result=result), done.result)
        return Row(State.REFUSED, refusal=refusal)

    def _undo_call(self, branch: Branch, row: Row, value: object = None) -> Steps[None]:
        """`value` stands for a result that has no bytes."""
        if self._undo is None:
            return
        step = replace(branch, payload=row.payload, results={branch.number: row.result}, is_step=True)
        key, since_ms = f"{step.key}/undo", (yield from self._first_time(step, _UNDO_TIME))
        with self._bounds.attempt(key, since_ms), _never_refusing("an undo"):
            _rules.raise_if_error((yield self._undo(step, key, step.result if row.result else value)))


@contextlib.contextmanager
def _never_refusing(what: str) -> Iterator[None]:
    try:
        yield
    except Refusal as refusal:
        raise RuntimeError(f"{what} can't refuse, and is repeated: {refusal}") from refusal


def _part(branch: Branch, index: int) -> Branch:
    return replace(branch, number=_INTENTION | index * _NEXT_PART | branch.number)


def _refuse(_: object, branch: Branch) -> NoReturn:
    """For a branch without a record that must not be called."""
    if branch.is_step and branch.number < _NEXT_PART:
        raise Refusal("the step was already undone or fenced")
    raise Refusal(f"{branch.resource} takes part only as a step of a saga, with a number below {_NEXT_PART}")
