"""Verdict, a transaction manager: a transaction over several databases and services commits in all of them, or in none.

- `Client` commits transactions and runs sagas. Its `watch` follows them.
- `Participants` serves a `BranchTable`, an `ExternalStep`, or a `ResourceManager` of your own, to the cluster.
- `AsyncClient` and `AsyncParticipants` are for asyncio.
- `verdict.context` has the interceptors and middlewares for one transaction across services.
- `Outbox` and `Inbox` are for events, like `AsyncOutbox` and `AsyncInbox`.
- `verdict.migrations` has a filter for Alembic.
- `verdict.testing` starts a node for tests.
"""

import pkgutil as _pkgutil

from .async_client import AsyncClient, AsyncSaga, AsyncSession, AsyncTransaction
from .async_participants import AsyncParticipants
from .branch_table import AsyncBranchTable, BranchTable
from .client import Client, Saga, Session, Transaction
from .context import NoTransaction, TransactionContext
from .contract import AsyncResourceManager, Branch, Done, DoNotRetry, ReadOnly, Refusal, ResourceManager, Settled, Stamp
from .events import Applied, AsyncInbox, AsyncOutbox, Effect, Event, Inbox, InboxCounts, Order, Outbox, Window
from .external_step import AsyncExternalStep, ExternalStep
from .message import AsyncMessage, Message
from .participants import Participants
from .saga_handle import AsyncSagaHandle, CallDetails, SagaHandle, StepDetails
from .types import (
    Aborted,
    CancelledAfterCommit,
    Decision,
    Existing,
    HeuristicOutcome,
    Refused,
    SagaStatus,
    Status,
    Tls,
    Unknown,
)
from .watch import AsyncWatch, Gap, Mark, Transition, Watch, WatchEvent

# Code that is generated from verdict.proto is in `verdict.v1`, in a folder of the application.
__path__ = _pkgutil.extend_path(__path__, __name__)

__all__ = [
    "Aborted",
    "Applied",
    "AsyncBranchTable",
    "AsyncClient",
    "AsyncExternalStep",
    "AsyncInbox",
    "AsyncMessage",
    "AsyncOutbox",
    "AsyncParticipants",
    "AsyncResourceManager",
    "AsyncSaga",
    "AsyncSagaHandle",
    "AsyncSession",
    "AsyncTransaction",
    "AsyncWatch",
    "Branch",
    "BranchTable",
    "CallDetails",
    "CancelledAfterCommit",
    "Client",
    "Decision",
    "DoNotRetry",
    "Done",
    "Effect",
    "Event",
    "Existing",
    "ExternalStep",
    "Gap",
    "HeuristicOutcome",
    "Inbox",
    "InboxCounts",
    "Mark",
    "Message",
    "NoTransaction",
    "Order",
    "Outbox",
    "Participants",
    "ReadOnly",
    "Refusal",
    "Refused",
    "ResourceManager",
    "Saga",
    "SagaHandle",
    "SagaStatus",
    "Session",
    "Settled",
    "Stamp",
    "Status",
    "StepDetails",
    "Tls",
    "Transaction",
    "TransactionContext",
    "Transition",
    "Unknown",
    "Watch",
    "WatchEvent",
    "Window",
]
