"""The contract of a participant: what it is asked, and what it answers."""

from __future__ import annotations

import uuid
from abc import ABC, abstractmethod
from dataclasses import dataclass, field

from ._core._values import decode_result, describe, parse_json


class Refusal(Exception):
    """Raise it to refuse a branch for a business reason: the transaction is aborted.

    `code` is for programs. `retryable` says whether the same work may succeed in a new transaction.
    """

    def __init__(self, text: str, code: str = "", *, retryable: bool = False):
        super().__init__(text)
        self.text, self.code, self.retryable = describe(text), describe(code), retryable


class DoNotRetry(Exception):
    """Raise it in `call` or `undo` of an `ExternalStep` if a repeat can't help. The step is parked, and may have taken effect."""


@dataclass(frozen=True)
class Done:
    """The answer of a saga's step that has taken effect, with its result for later steps and the client."""

    result: object = None
    """Anything that JSON can express, or bytes, in at most 65,535 bytes."""
    confirm: bool = False
    """Whether the step is to be committed after the saga, for example to clear a pending mark."""


class ReadOnly:
    """The answer of a branch that has changed nothing, and needs no outcome."""


@dataclass(frozen=True)
class Settled:
    """The answer to an outcome that could not be applied as decided."""

    settlement: str
    """HEURISTIC_COMMIT, HEURISTIC_ROLLBACK, HEURISTIC_MIXED or HEURISTIC_HAZARD."""
    text: str = ""


@dataclass(frozen=True)
class Stamp:
    """The sender of a request. Do not answer another cluster, an older incarnation, or a prepare of an older term."""

    cluster: bytes
    incarnation: int
    term: int
    horizon_ms: int
    """Records of ended branches may be deleted once this is later than the start of their transaction."""


@dataclass(frozen=True)
class Branch:
    """A request about a branch."""

    xid: uuid.UUID
    number: int
    resource: str
    payload: bytes
    """What the client has added the branch with. For an outcome that the participant had to ask for, it is empty."""
    stamp: Stamp
    vote_timeout: float = 0
    """The time until the vote is too late, in seconds. 0 if unknown."""
    is_step: bool = False
    """Whether it is a step of a saga. Then it takes effect at once."""
    results: dict[int, bytes] = field(default_factory=dict)
    """What the steps before it have returned, by their numbers. In `confirm` and `cancel`: the step's own result."""
    retriable: bool = False
    """The saga has committed, and the step can't refuse."""
    fence: bool = False
    """Do not commit. Answer whether the branch is committed, and make sure that it never will be otherwise."""
    by_hand: bool = False
    """People have finished the step. Record that the service never does so itself."""

    def __str__(self) -> str:
        """The same for every request about this branch: also the idempotency key for other services."""
        return f"{self.xid}/{self.number}"

    @property
    def key(self) -> str:
        """The idempotency key for other services: `str(branch)`."""
        return str(self)

    def json(self) -> object:
        """The payload, if the client has sent JSON. A number that a float would round is a `Decimal`."""
        return parse_json(self.payload)

    @property
    def raw_result(self) -> bytes:
        """In `confirm` and `cancel` of a branch table: the exact bytes that this step has returned."""
        return self.results.get(self.number, b"")

    @property
    def result(self) -> object:
        """`raw_result` as in `Status.results`. None if the step has returned nothing."""
        return decode_result(self.raw_result) if self.raw_result else None


class ResourceManager(ABC):
    """A participant that keeps its own records. With a database of its own, use `BranchTable` instead.

    Each request may come late, repeated, concurrently and out of order. To refuse, raise `Refusal`. After any other exception
    the request is not answered, and the cluster repeats it.

    - PREPARED is a promise: it is on disk before `prepare` returns, and only the outcome ends the branch.
    - A repeated request gets the same answer. A rollback of an unknown branch is recorded, so that a late prepare is refused.
    - A commit of an unknown branch is answered with `Settled("HEURISTIC_HAZARD")`.
    """

    @abstractmethod
    def prepare(self, branch: Branch) -> Done | ReadOnly | None:
        """Makes sure that the branch can be committed and rolled back. None means PREPARED."""

    @abstractmethod
    def commit(self, branch: Branch) -> Settled | None:
        """Commits a prepared branch. None means that it is done."""

    @abstractmethod
    def rollback(self, branch: Branch) -> Settled | None:
        """Rolls a branch back, whether it is prepared or not. None means that it is done."""

    @abstractmethod
    def recover(self, limit: int) -> list[tuple[uuid.UUID, int]]:
        """Lists prepared branches, those of the oldest transactions first: the xid and the number of each."""

    def commit_one_phase(self, branch: Branch) -> Done | None:
        """Commits at once, or never: raise `Refusal`. For last resources, and the pivots and retriable steps of sagas."""
        raise NotImplementedError("this participant can't commit in one phase")


class AsyncResourceManager(ABC):
    """A `ResourceManager` for asyncio: the same contract, with coroutines. It is served by `AsyncParticipants`.

    A request whose coroutine is cancelled is not answered either, and the cluster repeats it.
    """

    @abstractmethod
    async def prepare(self, branch: Branch) -> Done | ReadOnly | None:
        """See `ResourceManager`."""

    @abstractmethod
    async def commit(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""

    @abstractmethod
    async def rollback(self, branch: Branch) -> Settled | None:
        """See `ResourceManager`."""

    @abstractmethod
    async def recover(self, limit: int) -> list[tuple[uuid.UUID, int]]:
        """See `ResourceManager`."""

    async def commit_one_phase(self, branch: Branch) -> Done | None:
        """See `ResourceManager`."""
        raise NotImplementedError("this participant can't commit in one phase")
