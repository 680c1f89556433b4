"""A participant without gRPC or any package: JSON over HTTP, with an SQLite file.

Usage: http_participant.py HOST:PORT FILE [NODE]      in the cluster: verdict resource add rooms http+json://HOST:PORT

NODE is the HTTP address of a node, such as http://127.0.0.1:7480. A branch that stays prepared holds its room, so the
participant asks there what became of its transaction.

The payload of a branch is the name of a room, of which there are many. No room is called "full".
"""

import json
import sqlite3
import sys
import threading
import time
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# The service's own data are the bookings. A branch has a row with what the service has promised or done. It is deleted when
# the cluster cannot ask about the branch any more: when its horizon has passed the begin of the transaction.
SCHEMA = """
CREATE TABLE IF NOT EXISTS booking (xid TEXT, number INTEGER, room TEXT, is_sold INTEGER, PRIMARY KEY (xid, number));
CREATE TABLE IF NOT EXISTS branch (xid TEXT, number INTEGER, state TEXT, begun_ms INTEGER, PRIMARY KEY (xid, number));
CREATE TABLE IF NOT EXISTS cluster (id TEXT, incarnation INTEGER, horizon_ms INTEGER);
"""
PREPARED, COMMITTED, ROLLED_BACK, REFUSED = "prepared", "committed", "rolled back", "refused"
HOUR = 3_600_000
# How long a branch is prepared before the participant asks about it, in seconds.
PATIENCE = 30


class NotAnswered(Exception):
    """The request comes from another cluster, or from a former leader."""


class Rooms:
    def __init__(self, file):
        self.db = sqlite3.connect(file, check_same_thread=False)
        self.db.executescript(SCHEMA)
        self.lock = threading.Lock()
        self.term = 0

    def handle(self, action, request, is_inquiry=False):
        """Runs a request in one local transaction, which is on disk before the reply is sent.

        The instruction that an inquiry returns has no stamp. All other requests need one.
        """
        with self.lock, self.db:
            if action == "recover":
                rows = self.db.execute("SELECT xid, number FROM branch WHERE state = ? ORDER BY xid, number", (PREPARED,))
                return {"prepared": [{"xid": xid, "branch": number} for xid, number in rows]}
            horizon = 0 if is_inquiry else self.check_stamp(request["stamp"], action == "prepare")
            key = (request["xid"], request["branch"])
            # The first 48 bits of an xid are the time in milliseconds.
            begun = int(request["xid"].replace("-", "")[:12], 16)
            row = self.db.execute("SELECT state FROM branch WHERE xid = ? AND number = ?", key).fetchone()
            # An unknown branch from before the horizon can never commit.
            state = row[0] if row else ROLLED_BACK if begun < horizon else None

            def record(new):
                if state is None and new in (PREPARED, COMMITTED):
                    booking = (*key, request["payload"], new == COMMITTED)
                    self.db.execute("INSERT INTO booking VALUES (?, ?, ?, ?)", booking)
                elif new == COMMITTED:
                    self.db.execute("UPDATE booking SET is_sold = 1 WHERE xid = ? AND number = ?", key)
                else:
                    self.db.execute("DELETE FROM booking WHERE xid = ? AND number = ?", key)
                kept_until = begun if begun >= horizon else horizon + HOUR
                self.db.execute("REPLACE INTO branch VALUES (?, ?, ?, ?)", (*key, new, kept_until))
                return new

            if action == "prepare":
                if state is None:
                    state = record(REFUSED if request["payload"] == "full" else PREPARED)
                return vote(state)
            if action == "commit-one-phase":
                if state is None and not request["fence"]:
                    state = record(REFUSED if request["payload"] == "full" else COMMITTED)
                elif state in (None, PREPARED):
                    state = record(ROLLED_BACK if request["fence"] else COMMITTED)
                reason = None if state == COMMITTED else {"text": f"the branch is {state}"}
                return {"conclusion": "COMMITTED" if state == COMMITTED else "FENCED", "reason": reason}
            if action == "commit":
                if state == PREPARED:
                    state = record(COMMITTED)
                wrong = {None: "HEURISTIC_HAZARD", ROLLED_BACK: "HEURISTIC_ROLLBACK", REFUSED: "HEURISTIC_ROLLBACK"}
                # It cannot be told what happened to a branch whose row is deleted.
                settlement = "HEURISTIC_HAZARD" if row is None else wrong.get(state, "DONE")
                return settled(settlement, f"told to commit a branch that is {state or 'unknown'}")
            if state in (None, PREPARED):
                record(ROLLED_BACK)
            return settled("HEURISTIC_COMMIT" if state == COMMITTED else "DONE", "told to roll back a committed branch")

    def check_stamp(self, stamp, is_prepare):
        """Returns the horizon. Raises an error if the sender is not the present cluster."""
        known = self.db.execute("SELECT id, incarnation, horizon_ms FROM cluster").fetchone()
        own, incarnation, horizon = known or (stamp["cluster"], 0, 0)
        if stamp["cluster"] != own or stamp["incarnation"] < incarnation:
            raise NotAnswered
        if stamp["incarnation"] > incarnation:
            self.term = 0
        if is_prepare and stamp["term"] < self.term:
            raise NotAnswered
        self.term = max(self.term, stamp["term"])
        horizon = max(horizon, stamp["horizon_ms"])
        if (own, stamp["incarnation"], horizon) != known:
            self.db.execute("DELETE FROM cluster")
            self.db.execute("INSERT INTO cluster VALUES (?, ?, ?)", (own, stamp["incarnation"], horizon))
            self.db.execute("DELETE FROM branch WHERE state != ? AND begun_ms < ?", (PREPARED, horizon))
        return horizon


def inquire(rooms, node):
    """Asks what became of branches that have been prepared for long, and does it."""
    seen, due = {}, {}
    while True:
        time.sleep(PATIENCE / 10)
        now = time.monotonic()
        prepared = [(each["xid"], each["branch"]) for each in rooms.handle("recover", {})["prepared"]]
        seen = {branch: seen.get(branch, now) for branch in prepared}
        due = {branch: due.get(branch, now + PATIENCE) for branch in prepared}
        for (xid, number), since in seen.items():
            if now < due[xid, number]:
                continue
            question = json.dumps({"branch": number, "held": f"{int(now - since)}s"}).encode()
            try:
                with urllib.request.urlopen(f"{node}/v1/transactions/{xid}/inquire", question, timeout=5) as reply:
                    answer = json.load(reply)
            except OSError:
                continue  # The node did not answer. It is asked again.
            if answer["instruction"] == "WAIT":
                due[xid, number] = time.monotonic() + answer["retry_after_ms"] / 1000
            else:
                rooms.handle(answer["instruction"].lower(), {"xid": xid, "branch": number}, is_inquiry=True)


def vote(state):
    if state in (PREPARED, COMMITTED):
        return {"vote": "PREPARED"}
    return {"vote": "REFUSED", "reason": {"text": f"the branch is {state}", "code": "NO_ROOM"}}


def settled(settlement, problem):
    return {"settlement": settlement, "reason": None if settlement == "DONE" else {"text": problem}}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        try:
            status, reply = 200, self.server.rooms.handle(self.path.strip("/"), request)
        except NotAnswered:
            status, reply = 409, {}
        body = json.dumps(reply).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    address, file, *node = sys.argv[1:]
    host, port = address.rsplit(":", 1)
    server = ThreadingHTTPServer((host, int(port)), Handler)
    server.rooms = Rooms(file)
    if node:
        threading.Thread(target=inquire, args=(server.rooms, node[0]), daemon=True).start()
    server.serve_forever()
