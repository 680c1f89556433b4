"""The states of a branch at a participant: for each recorded state and each request, what to do. Pure.

                 prepare                    commit                  rollback
    (none)       work; PREPARED             HAZARD                  record; DONE
    expired      REFUSED                    HAZARD                  DONE
    PREPARED     PREPARED                   confirm; DONE           cancel; DONE
    DONE         PREPARED                   DONE                    cancel; DONE
    READ_ONLY    READ_ONLY                  DONE                    record; DONE
    REFUSED      REFUSED                    HEURISTIC_ROLLBACK      DONE
    COMMITTED    PREPARED                   DONE                    HEURISTIC_COMMIT
    ROLLED_BACK  REFUSED                    HEURISTIC_ROLLBACK      DONE
    UNDONE       as ROLLED_BACK: a step of a saga that had taken effect

The Rust crate has the same table, in rules.rs.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from .._core._values import decode_result, describe, encode
from ..contract import Branch, Done, ReadOnly, Refusal, Settled


class State(IntEnum):
    """The column `state`."""

    PREPARED = 0
    READ_ONLY = 1
    REFUSED = 2
    COMMITTED = 3
    ROLLED_BACK = 4
    IN_PROGRESS = 5
    """The first transaction of the branch is running."""
    DONE = 6
    UNDONE = 7


@dataclass(frozen=True)
class Row:
    """What is recorded about a branch."""

    state: State
    payload: bytes = b""
    refusal: Refusal | None = None
    result: bytes = b""
    owner: str | None = None
    """The resource that has prepared the branch. Rows of release 0.1.5 and earlier have none."""


Answer = Done | ReadOnly | Refusal | Settled | Row | None


@dataclass(frozen=True)
class Plan:
    """What to do in one local transaction: run the service's function, write the row, answer."""

    answer: Answer = None
    row: Row | None = None
    """None if nothing changes."""
    run: str = ""
    """"reserve", "confirm" or "cancel". After "reserve", `after_reserve` makes the row and the answer."""


# The most that a BLOB of MariaDB and MySQL holds.
MAX_RESULT = 65_535
NOT_JSON = "RESULT_NOT_JSON"
_TOO_OLD = "the transaction is older than this participant's records"


def require_owner(row: Row | None, branch: Branch) -> None:
    """Resources that share a table list each other's branches, and would end them with the wrong functions."""
    if row is not None and row.owner not in (None, branch.resource):
        raise RuntimeError(
            f"the branch belongs to {row.owner}, which shares this table: only a process that serves {row.owner} can end it"
        )


def on_prepare(row: Row | None, expired: bool, _: Branch) -> Plan:
    if row is None:
        return Plan(Refusal(_TOO_OLD)) if expired else Plan(run="reserve")
    match row.state:
        case State.READ_ONLY:
            return Plan(ReadOnly())
        case State.REFUSED:
            return Plan(row.refusal)
        case State.ROLLED_BACK | State.UNDONE:
            return Plan(Refusal("the branch was already rolled back"))
        case _:
            return Plan(_output(row))


def on_commit(row: Row | None, _expired: bool, _: Branch) -> Plan:
    if row is None:
        text = "told to commit an unknown branch: it was never prepared, or its record was lost"
        return Plan(Settled("HEURISTIC_HAZARD", text))
    match row.state:
        case State.PREPARED:
            return Plan(row=Row(State.COMMITTED, result=row.result), run="confirm")
        case State.REFUSED | State.ROLLED_BACK | State.UNDONE:
            return Plan(Settled("HEURISTIC_ROLLBACK", "told to commit a branch that was rolled back"))
        case _:
            return Plan()


def on_rollback(row: Row | None, expired: bool, _: Branch) -> Plan:
    if row is None:
        # A late prepare of an expired transaction is refused without a record.
        return Plan() if expired else Plan(row=Row(State.ROLLED_BACK))
    match row.state:
        case State.READ_ONLY:
            return Plan(row=Row(State.ROLLED_BACK))
        case State.PREPARED:
            return Plan(row=Row(State.ROLLED_BACK), run="cancel")
        case State.DONE:
            return Plan(row=Row(State.UNDONE), run="cancel")
        case State.COMMITTED:
            return Plan(Settled("HEURISTIC_COMMIT", "told to roll back a branch that was committed"))
        case _:
            return Plan()


def on_one_phase(row: Row | None, expired: bool, branch: Branch) -> Plan:
    fenced = Refusal("the branch was fenced before it committed", retryable=True)
    if branch.by_hand:
        return _on_by_hand(row, fenced)
    if row is None:
        if expired:
            return Plan(Refusal(_TOO_OLD))
        return Plan(fenced, Row(State.ROLLED_BACK)) if branch.fence else Plan(run="reserve")
    match row.state:
        case State.READ_ONLY:
            return Plan(fenced, Row(State.ROLLED_BACK)) if branch.fence else Plan(row=Row(State.COMMITTED))
        case State.PREPARED | State.DONE if branch.fence:
            return Plan(fenced, Row(State.ROLLED_BACK), "cancel")
        case State.PREPARED | State.DONE:
            return Plan(row=Row(State.COMMITTED), run="confirm")
        case State.REFUSED:
            return Plan(row.refusal)
        case State.COMMITTED:
            return Plan(_output(row))
        case _:
            return Plan(Refusal("the branch was already rolled back or fenced"))


def _on_by_hand(row: Row | None, fenced: Refusal) -> Plan:
    """People did or undid a step, so it must never run any more."""
    if row is None or row.state in (State.PREPARED, State.DONE, State.READ_ONLY):
        return Plan(fenced, Row(State.ROLLED_BACK))
    # COMMITTED tells that the service has finished the step as well.
    is_done = row.state in (State.COMMITTED, State.UNDONE)
    return Plan(_output(row) if is_done else Refusal("the branch was already refused or rolled back"))


def after_reserve(answer: Done | ReadOnly | None, branch: Branch, *, one_phase: bool) -> Plan:
    """The row and the answer after the service's work."""
    result = result_to_keep(answer)
    is_final = isinstance(answer, ReadOnly) or (isinstance(answer, Done) and not answer.confirm)
    if one_phase:
        return Plan(answer, Row(State.COMMITTED, result=result), "" if is_final else "confirm")
    if isinstance(answer, ReadOnly):
        return Plan(answer, Row(State.READ_ONLY))
    # Outside of a saga every branch waits for its outcome.
    state = State.DONE if is_final and branch.is_step else State.PREPARED
    row = Row(state, branch.payload, result=result, owner=branch.resource if state == State.PREPARED else None)
    return Plan(_output(row), row)


def result_to_keep(answer: Answer) -> bytes:
    """Raises `Refusal` for a result that can't be recorded. A repeat of the step would return it again."""
    try:
        result = encode_result(answer)
    except (ValueError, TypeError, RecursionError) as error:
        raise Refusal(f"its result is not JSON: {describe(error)}", NOT_JSON) from error
    if len(result) > MAX_RESULT:
        raise Refusal(f"its result has {len(result)} bytes, at most {MAX_RESULT} are kept", "RESULT_TOO_LONG")
    return result


def raise_if_error(answer: object) -> None:
    """An error that the service returns, instead of raising it, must not count as success."""
    if isinstance(answer, Exception):
        raise answer


def read_answer(answer: object, branch: Branch) -> Done | ReadOnly | None:
    """What the service means by a returned value. Most, such as a lambda's cursor, mean nothing."""
    raise_if_error(answer)
    if answer is False:
        raise Refusal("its function returned False: raise verdict.Refusal to give a reason", "RETURNED_FALSE")
    if branch.is_step and isinstance(answer, dict | list | str):
        return Done(answer, confirm=True)
    return answer if isinstance(answer, Done | ReadOnly) else None


def encode_result(answer: Answer) -> bytes:
    """The result of a step, as it is sent and stored."""
    return encode(answer.result) if isinstance(answer, Done) and answer.result is not None else b""


def _output(row: Row) -> Done | None:
    if not row.result and row.state != State.DONE:
        return None
    return Done(_stored_result(row.result) if row.result else None, confirm=row.state != State.DONE)


def _stored_result(data: bytes) -> object:
    """A value that is sent as exactly these bytes. A service in another language may have written them."""
    value = decode_result(data)
    try:
        return value if encode_result(Done(value)) == data else data
    except ValueError:
        # An earlier release may have stored NaN.
        return data
