"""Branches that the application works on in its own database session. Those of MariaDB and MySQL are in _xa.py.

    open ── prepare: PREPARE TRANSACTION ──▶ prepared ── settle: COMMIT PREPARED, ROLLBACK PREPARED
      └── abandon: ROLLBACK                     └── the session is lost: the cluster settles the branch

The drivers' own functions for two-phase commit are not used. `tpc_prepare` reports no error when PostgreSQL rolls back
instead of preparing, and SQLAlchemy rolls a prepared branch back when its session is closed.
"""

from __future__ import annotations

import contextlib
import logging
import uuid
from abc import ABC, abstractmethod

from . import _api
from ._calls import Steps
from ._drivers import error_code
from ._sessions import DatabaseSession
from ._values import describe
from .contract import Refusal

_log = logging.getLogger("verdict")

ENDED_BY_APPLICATION = "the application ended the transaction itself: its work may be committed"

# This setting is gone if the application ends the transaction itself.
_MARK = "SET LOCAL verdict.branch = '{}'"
# Only the role that prepares a transaction can end it, so this is the role that logged in. Deferred constraints are checked
# before that, as the role that did the work.
_OWN_ROLE = "SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL SESSION AUTHORIZATION DEFAULT; SET LOCAL ROLE NONE"
# With the evidence the cluster can find out later whether the branch was committed.
_EVIDENCE = """SELECT current_setting('verdict.branch', true) = ?, pg_current_xact_id_if_assigned()::text::int8 AS xact,
    (SELECT system_identifier FROM pg_control_system()),
    ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8"""
# Deadlocks, lack of resources and shutdowns: the same work may succeed in another transaction.
_RETRYABLE = ("08", "40", "53", "57")


def name_of(cluster: bytes, xid: uuid.UUID, number: int) -> str:
    """The name of a prepared transaction. The cluster finds the branch by it."""
    return f"verdict:{cluster.hex()}:{xid}:{number}"


def evidence(transaction: bytes, system: bytes, timeline: bytes) -> bytes:
    """The payload of a prepared branch, from the decimal numbers that PostgreSQL returns."""
    return b"%s@%s/%s" % (transaction, system, timeline)


class DatabaseBranch(ABC):
    """A branch in a session of the application. A subclass has the statements of its database."""

    holds_connection = False
    """Whether the connection can do nothing else while the branch is prepared."""

    def __init__(self, number: int, resource: str, session: DatabaseSession):
        self.message = _api.message("Branch")(number=number, resource=resource)
        self._session, self._driver = session, session.driver
        self._name = ""
        self._is_prepared = self._is_closed = self._is_detached = False

    @abstractmethod
    def _begin(self, cluster: bytes, xid: uuid.UUID) -> Steps[None]: ...

    @abstractmethod
    def _prepare(self) -> Steps[bool]:
        """Returns False if the branch has only read, and has ended. Sets `may_be_prepared` before it prepares."""

    @abstractmethod
    def _roll_back(self) -> Steps[None]: ...

    @abstractmethod
    def _finish(self, verb: str) -> Steps[None]:
        """Ends the prepared branch with COMMIT or ROLLBACK."""

    @abstractmethod
    def _is_retryable(self, error: Exception) -> bool: ...

    def uses(self, session: DatabaseSession) -> bool:
        return self._driver.identity() is session.driver.identity()

    def _has_connection(self) -> bool:
        return not self._is_closed and not self._is_detached and self._session.has_connection()

    def enlist(self, cluster: bytes, xid: uuid.UUID) -> Steps[None]:
        """All that the session's open transaction has done and will do belongs to the branch."""
        self._session.join()
        try:
            yield from self._begin(cluster, xid)
        except BaseException:
            self._session.cancel_join()
            raise

    def prepare(self) -> Steps[None]:
        """Ends the work and sets the vote."""
        if self.message.vote:
            return
        try:
            if not self._has_connection():
                raise Refusal(ENDED_BY_APPLICATION, "25000")
            yield from self._session.flush()
            self._is_prepared = yield from self._prepare()
            self.message.may_be_prepared = False
            self._vote("PREPARED" if self._is_prepared else "READ_ONLY")
        except Refusal as refusal:
            yield from self._refuse(refusal)
        except Exception as error:
            # SQLAlchemy wraps the driver's error.
            cause = getattr(error, "orig", None) or error
            yield from self._refuse(Refusal(describe(cause), error_code(cause), retryable=self._is_retryable(cause)))

    def _refuse(self, refusal: Refusal) -> Steps[None]:
        self._vote("REFUSED")
        reason = self.message.reason
        reason.code, reason.text = "REFUSED", describe(f"{self.message.resource}: {refusal.text}")
        reason.source_code, reason.retryable = refusal.code, refusal.retryable
        if self._has_connection():
            try:
                yield from self._roll_back()
                # Only an error that the database has sent in a working session shows that nothing is prepared.
                if refusal.code:
                    self.message.may_be_prepared = False
            except Exception:
                yield from self._close()

    def _vote(self, vote: str) -> None:
        self.message.vote = _api.value("Vote", vote)

    def _close(self) -> Steps[None]:
        """The database then rolls back a branch that is not prepared."""
        self._is_closed = True
        with contextlib.suppress(Exception):
            yield from self._session.discard()

    def abandon(self) -> Steps[None]:
        """Rolls back work that was never prepared."""
        if not self.message.vote:
            yield from self._refuse(Refusal("the application rolled it back", retryable=True))

    def settle(self, committed: bool) -> Steps[bool]:
        """Ends a prepared branch. Returns False if the cluster has to do it, because the session can't."""
        if not self._is_prepared or not self._has_connection():
            return False
        verb = "COMMIT" if committed else "ROLLBACK"
        try:
            yield from self._finish(verb)
            self._is_prepared = False
        except Exception as error:
            _log.warning("could not %s branch %s, the cluster will: %s", verb, self._name, error)
        return not self._is_prepared

    def detach(self, committed: bool) -> Steps[None]:
        """Gives the session back, without a transaction. The cluster settles a branch that is still prepared."""
        if self._is_detached:
            return
        yield from self.abandon()
        if self._has_connection():
            try:
                yield from self._close() if self._is_prepared and self.holds_connection else self._driver.reset()
            except Exception:
                yield from self._close()
        self._is_detached = True
        try:
            yield from self._session.leave(committed)
        except Exception as error:
            _log.warning("could not end the session of branch %s: %s", self._name, error)

    def run_commit_hooks(self) -> None:
        if self.message.vote != _api.value("Vote", "REFUSED"):
            self._session.run_commit_hooks()


class PostgresBranch(DatabaseBranch):
    def _begin(self, cluster: bytes, xid: uuid.UUID) -> Steps[None]:
        self._name = name_of(cluster, xid, self.message.number)
        yield from self._driver.begin()
        yield from self._driver.execute(_MARK.format(self._name))

    def _prepare(self) -> Steps[bool]:
        yield from self._driver.execute(_OWN_ROLE)
        ((is_open, *numbers),) = (yield from self._driver.execute(_EVIDENCE, self._name)).rows
        if not is_open:
            raise Refusal(ENDED_BY_APPLICATION, "25000")
        if numbers[0] is None:
            yield from self._driver.execute("COMMIT")
            return False
        self.message.payload = evidence(*[str(number).encode() for number in numbers])
        self.message.may_be_prepared = True
        # PostgreSQL answers ROLLBACK, and reports no error, if it could not prepare.
        if (yield from self._driver.execute(f"PREPARE TRANSACTION '{self._name}'")).status != "PREPARE TRANSACTION":
            raise Refusal("a statement had failed, so PostgreSQL rolled back", "25P02")
        return True

    def _roll_back(self) -> Steps[None]:
        yield from self._driver.execute("ROLLBACK")

    def _finish(self, verb: str) -> Steps[None]:
        yield from self._driver.execute_alone(f"{verb} PREPARED '{self._name}'")

    def _is_retryable(self, error: Exception) -> bool:
        code = error_code(error)
        return not code or code.startswith(_RETRYABLE)
