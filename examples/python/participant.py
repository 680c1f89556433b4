"""A participant that reserves rooms, with an SQLite file: participant.py HOST:PORT FILE

The payload of a branch is the name of a room. Each room can be booked once.
"""

import sqlite3
import sys
import threading
import time
from concurrent import futures

import grpc
from verdict_api import connect, pb, services

# A row for each branch that this participant has prepared or rolled back. The index reserves the room.
SCHEMA = """
CREATE TABLE IF NOT EXISTS branch (xid BLOB, number INTEGER, room TEXT, state TEXT, PRIMARY KEY (xid, number));
CREATE UNIQUE INDEX IF NOT EXISTS booked ON branch (room) WHERE state IN ('prepared', 'committed');
CREATE TABLE IF NOT EXISTS stamp (cluster BLOB, incarnation INTEGER, term INTEGER);
"""


class Rooms(services.ParticipantServicer):
    def __init__(self, file):
        self.database = sqlite3.connect(file, check_same_thread=False)
        self.database.executescript(SCHEMA)
        self.lock = threading.Lock()

    def state(self, branch):
        query = "SELECT state FROM branch WHERE xid = ? AND number = ?"
        row = self.database.execute(query, (branch.xid, branch.number)).fetchone()
        return row[0] if row else None

    def set_state(self, branch, state, room=None):
        self.database.execute(
            "INSERT INTO branch VALUES (?, ?, ?, ?) ON CONFLICT (xid, number) DO UPDATE SET state = excluded.state",
            (branch.xid, branch.number, room, state),
        )

    def check(self, stamp, context, is_prepare=False):
        """Does not answer another cluster, an older one that was restored since, or a Prepare of an earlier leader."""
        known = self.database.execute("SELECT cluster, incarnation, term FROM stamp").fetchone()
        latest = known[1:] if known else (0, 0)
        current = (stamp.incarnation, stamp.term)
        if known and known[0] != stamp.cluster or current[0] < latest[0] or is_prepare and current < latest:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the sender is outdated, or belongs to another cluster")
        if current > latest:
            self.database.execute("DELETE FROM stamp")
            self.database.execute("INSERT INTO stamp VALUES (?, ?, ?)", (stamp.cluster, *current))

    # Each call is one local transaction, which is on disk before the reply is sent.

    def Prepare(self, request, context):
        with self.lock, self.database:
            self.check(request.stamp, context, is_prepare=True)
            state = self.state(request.branch)
            if state == "rolled back":
                return pb.PrepareResponse(vote=pb.REFUSED)
            if state is None:
                room = request.payload.decode()
                try:
                    self.set_state(request.branch, "prepared", room)
                except sqlite3.IntegrityError:
                    return pb.PrepareResponse(vote=pb.REFUSED, reason=pb.Reason(text=f"{room} is taken"))
            return pb.PrepareResponse(vote=pb.PREPARED)

    def Commit(self, request, context):
        with self.lock, self.database:
            self.check(request.stamp, context)
            state = self.state(request.branch)
            if state == "prepared":
                self.set_state(request.branch, "committed")
            wrong = {None: pb.HEURISTIC_HAZARD, "rolled back": pb.HEURISTIC_ROLLBACK}
            return pb.SettleResponse(settlement=wrong.get(state, pb.DONE))

    def Rollback(self, request, context):
        with self.lock, self.database:
            self.check(request.stamp, context)
            if self.state(request.branch) == "committed":
                return pb.SettleResponse(settlement=pb.HEURISTIC_COMMIT)
            # Also for an unknown branch, so that a Prepare that arrives later is refused.
            self.set_state(request.branch, "rolled back")
            return pb.SettleResponse(settlement=pb.DONE)

    def CommitOnePhase(self, request, context):
        """A last resource, or the pivot or a retriable step of a saga: books for good, or never."""
        with self.lock, self.database:
            self.check(request.stamp, context)
            state, reason = self.state(request.branch), None
            if state in (None, "prepared"):
                room = request.payload.decode()
                try:
                    self.set_state(request.branch, "rolled back" if request.fence else "committed", room)
                except sqlite3.IntegrityError:
                    reason = pb.Reason(text=f"{room} is taken")
                    if request.step.retriable:  # It cannot refuse. After an error it is called again.
                        context.abort(grpc.StatusCode.UNAVAILABLE, reason.text)
                    self.set_state(request.branch, "rolled back")
            committed = self.state(request.branch) == "committed"
            conclusion = pb.OnePhaseResponse.COMMITTED if committed else pb.OnePhaseResponse.FENCED
            return pb.OnePhaseResponse(conclusion=conclusion, reason=reason)

    def prepared(self):
        with self.lock:
            rows = self.database.execute("SELECT xid, number FROM branch WHERE state = 'prepared'").fetchall()
        return [pb.BranchId(xid=xid, number=number) for xid, number in rows]

    def Recover(self, request, context):
        return pb.RecoverResponse(prepared=self.prepared())

    def inquire(self, cluster):
        """Asks for the outcome of each branch that stays prepared. Never returns."""
        since, due = {}, {}
        while True:
            time.sleep(1)
            prepared = {(branch.xid, branch.number): branch for branch in self.prepared()}
            since = {key: since.get(key, time.monotonic()) for key in prepared}
            due = {key: due.get(key, since[key] + 2) for key in prepared}
            for key, branch in prepared.items():
                held_ms = int((time.monotonic() - since[key]) * 1000)
                if time.monotonic() < due[key]:
                    continue
                try:
                    reply = cluster.Inquire(pb.InquireRequest(branch=branch, held_ms=held_ms), timeout=5)
                except grpc.RpcError:
                    continue  # Still in doubt: ask again.
                due[key] = time.monotonic() + reply.retry_after_ms / 1000
                with self.lock, self.database:
                    # The outcome may have arrived meanwhile.
                    if self.state(branch) == "prepared" and reply.instruction != reply.WAIT:
                        self.set_state(branch, "committed" if reply.instruction == reply.COMMIT else "rolled back")


if __name__ == "__main__":
    rooms = Rooms(sys.argv[2])
    server = grpc.server(futures.ThreadPoolExecutor(8))
    services.add_ParticipantServicer_to_server(rooms, server)
    server.add_insecure_port(sys.argv[1])
    server.start()
    rooms.inquire(services.BranchesStub(connect()))
