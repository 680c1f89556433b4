"""A participant that reserves rooms, with an SQLite file: participant.py HOST:PORT FILE

The payload of a branch is the number of a room, which can be booked once, or "waiting list", which takes everybody.
docs/any-language.md has the rules that this program follows.
"""

import contextlib
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from concurrent import futures
from typing import Any

import grpc
from verdict_api import connect, pb, services

# The classes of messages are made at run time.
Message = Any

SCHEMA = """
BEGIN;
CREATE TABLE IF NOT EXISTS booking (branch TEXT PRIMARY KEY, room TEXT UNIQUE, is_confirmed INTEGER);
CREATE TABLE IF NOT EXISTS branch (id TEXT PRIMARY KEY, state TEXT, reason TEXT, keep_until_ms INTEGER);
CREATE INDEX IF NOT EXISTS expiry ON branch (keep_until_ms);
CREATE TABLE IF NOT EXISTS stamp (cluster BLOB PRIMARY KEY, incarnation INTEGER, term INTEGER, horizon_ms INTEGER);
COMMIT;
"""
HOUR_MS = 3_600_000


def reserve(database: sqlite3.Connection, branch: str, payload: bytes) -> str | None:
    """Returns the reason if it refuses. Replace this function and the next two with your own work."""
    room = None if payload == b"waiting list" else payload.decode(errors="replace")
    if room is not None and not room.isdigit():
        return f"there is no room {room}"
    added = database.execute("INSERT OR IGNORE INTO booking VALUES (?, ?, 0)", (branch, room))
    return None if added.rowcount else f"{room} is taken"


def confirm(database: sqlite3.Connection, branch: str) -> None:
    database.execute("UPDATE booking SET is_confirmed = 1 WHERE branch = ?", (branch,))


def release(database: sqlite3.Connection, branch: str) -> None:
    database.execute("DELETE FROM booking WHERE branch = ?", (branch,))


class Branch:
    """The record of a branch, within one local transaction. Its state is None if there is no record."""

    def __init__(self, database: sqlite3.Connection, branch: Message, horizon_ms: int) -> None:
        self.database, self.id = database, f"{branch.xid.hex()}{branch.number:08x}"
        began_ms = int.from_bytes(branch.xid[:6], "big")
        self.is_expired = began_ms < horizon_ms
        self.keep_until_ms = horizon_ms + HOUR_MS if self.is_expired else began_ms
        row = database.execute("SELECT state, reason FROM branch WHERE id = ?", (self.id,)).fetchone()
        self.state: str | None = row[0] if row else None
        self.reason: str = row[1] if row else "the branch is unknown, or its transaction is too old"

    def store(self, state: str, reason: str | None = None) -> None:
        self.state, self.reason = state, reason or f"the branch was {state}"
        keep_until_ms = None if state == "prepared" else self.keep_until_ms
        self.database.execute("REPLACE INTO branch VALUES (?, ?, ?, ?)", (self.id, state, self.reason, keep_until_ms))

    def prepare(self, payload: bytes) -> None:
        if self.state is None and not self.is_expired:
            refusal = reserve(self.database, self.id, payload)
            self.store("rolled back" if refusal else "prepared", refusal)

    def commit(self) -> None:
        if self.state == "prepared":
            confirm(self.database, self.id)
            self.store("committed")

    def roll_back(self) -> None:
        if self.state == "prepared":
            release(self.database, self.id)
            self.store("rolled back")
        elif self.state is None and not self.is_expired:
            self.store("rolled back")  # A Prepare that arrives later is refused.


class WrongSenderError(Exception):
    pass


class Rooms:
    def __init__(self, file: str) -> None:
        self.database = sqlite3.connect(file, check_same_thread=False)
        self.database.executescript(SCHEMA)
        # One lock is enough for quick work. Slow work needs a lock for each branch.
        self.lock = threading.Lock()

    def check_stamp(self, stamp: Message, is_prepare: bool) -> int:
        """Returns the horizon."""
        known = self.database.execute("SELECT * FROM stamp").fetchone()
        cluster, incarnation, term, horizon_ms = known or (stamp.cluster, 0, 0, 0)
        if stamp.incarnation > incarnation:
            incarnation, term = stamp.incarnation, 0
        if stamp.cluster != cluster or stamp.incarnation < incarnation or (is_prepare and stamp.term < term):
            raise WrongSenderError("the sender is outdated, or belongs to another cluster")
        horizon_ms = max(horizon_ms, stamp.horizon_ms)
        row = (cluster, incarnation, stamp.term if is_prepare else term, horizon_ms)
        self.database.execute("REPLACE INTO stamp VALUES (?, ?, ?, ?)", row)
        self.database.execute("DELETE FROM branch WHERE keep_until_ms < ?", (horizon_ms,))
        return int(horizon_ms)

    @contextlib.contextmanager
    def open(self, request: Message, context: grpc.ServicerContext, is_prepare: bool = False) -> Iterator[Branch]:
        """Each call is one local transaction, which is on disk before the reply is sent."""
        try:
            with self.lock, self.database:
                yield Branch(self.database, request.branch, self.check_stamp(request.stamp, is_prepare))
        except WrongSenderError as error:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))

    def Prepare(self, request: Message, context: grpc.ServicerContext) -> Message:
        with self.open(request, context, is_prepare=True) as branch:
            branch.prepare(request.payload)
        if branch.state in ("prepared", "committed"):
            return pb.PrepareResponse(vote=pb.PREPARED)
        return pb.PrepareResponse(vote=pb.REFUSED, reason=pb.Reason(text=branch.reason))

    def Commit(self, request: Message, context: grpc.ServicerContext) -> Message:
        with self.open(request, context) as branch:
            branch.commit()
        if branch.state == "committed":
            return pb.SettleResponse(settlement=pb.DONE)
        settlement = pb.HEURISTIC_ROLLBACK if branch.state else pb.HEURISTIC_HAZARD
        return pb.SettleResponse(settlement=settlement, reason=pb.Reason(text=branch.reason))

    def Rollback(self, request: Message, context: grpc.ServicerContext) -> Message:
        with self.open(request, context) as branch:
            branch.roll_back()
        if branch.state == "committed":
            return pb.SettleResponse(settlement=pb.HEURISTIC_COMMIT, reason=pb.Reason(text=branch.reason))
        return pb.SettleResponse(settlement=pb.DONE)

    def CommitOnePhase(self, request: Message, context: grpc.ServicerContext) -> Message:
        """A last resource, or the pivot or a retriable step of a saga: books for good, or never."""
        with self.open(request, context) as branch:
            if request.fence:
                branch.roll_back()
            else:
                branch.prepare(request.payload)
                branch.commit()
                if request.step.retriable and branch.state != "committed":
                    # It cannot refuse. The error discards the record, and the step is called again.
                    context.abort(grpc.StatusCode.UNAVAILABLE, branch.reason)
        if branch.state == "committed":
            return pb.OnePhaseResponse(conclusion=pb.OnePhaseResponse.COMMITTED)
        return pb.OnePhaseResponse(conclusion=pb.OnePhaseResponse.FENCED, reason=pb.Reason(text=branch.reason))

    def prepared(self) -> dict[str, Message]:
        with self.lock:
            rows = self.database.execute("SELECT id FROM branch WHERE keep_until_ms IS NULL ORDER BY id").fetchall()
        return {key: pb.BranchId(xid=bytes.fromhex(key[:32]), number=int(key[32:], 16)) for (key,) in rows}

    def Recover(self, request: Message, context: grpc.ServicerContext) -> Message:
        return pb.RecoverResponse(prepared=self.prepared().values())

    def inquire(self, cluster: Any) -> None:
        """Asks for the outcome of each branch that stays prepared. Never returns."""
        since: dict[str, float] = {}
        due: dict[str, float] = {}
        while True:
            time.sleep(1)
            prepared = self.prepared()
            since = {key: since.get(key, time.monotonic()) for key in prepared}
            due = {key: due.get(key, since[key] + 2) for key in prepared}
            for key, branch in prepared.items():
                if time.monotonic() < due[key]:
                    continue
                held_ms = int((time.monotonic() - since[key]) * 1000)
                # After an error the branch is still in doubt, and the next round asks again.
                with contextlib.suppress(grpc.RpcError, WrongSenderError):
                    reply = cluster.Inquire(pb.InquireRequest(branch=branch, held_ms=held_ms), timeout=5)
                    due[key] = time.monotonic() + reply.retry_after_ms / 1000
                    if end := {reply.COMMIT: Branch.commit, reply.ROLLBACK: Branch.roll_back}.get(reply.instruction):
                        with self.lock, self.database:
                            end(Branch(self.database, branch, self.check_stamp(reply.stamp, is_prepare=False)))


if __name__ == "__main__":
    rooms = Rooms(sys.argv[2])
    server = grpc.server(futures.ThreadPoolExecutor(8))
    services.add_ParticipantServicer_to_server(rooms, server)
    server.add_insecure_port(sys.argv[1])
    server.start()
    rooms.inquire(services.BranchesStub(connect()))
