"""Three ordinary web services, each with its own SQLite file. They know idempotency keys, and nothing of Verdict.

Usage: services.py rooms|payments|mail PORT FOLDER
"""

import json
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

Json = dict[str, Any]
Reply = tuple[int, Json]

# With AUTOINCREMENT, the id of a deleted row is never used again.
SCHEMAS = {
    "rooms": "CREATE TABLE IF NOT EXISTS bookings (id INTEGER PRIMARY KEY AUTOINCREMENT, guest TEXT, room TEXT UNIQUE)",
    "payments": "CREATE TABLE IF NOT EXISTS entries (id INTEGER PRIMARY KEY AUTOINCREMENT, guest TEXT, cents INTEGER)",
    "mail": "CREATE TABLE IF NOT EXISTS letters (guest TEXT, booking INTEGER)",
}
TABLES = {"rooms": "bookings", "payments": "entries", "mail": "letters"}
CARD_LIMIT = 50_000


def book(db: sqlite3.Connection, body: Json) -> Reply:
    added = db.execute("INSERT OR IGNORE INTO bookings (guest, room) VALUES (:guest, :room)", body)
    return (201, {"id": added.lastrowid}) if added.rowcount else (422, {"error": "the room is taken"})


def cancel(db: sqlite3.Connection, body: Json) -> Reply:
    db.execute("DELETE FROM bookings WHERE id = :id", body)
    return 200, {}


def charge(db: sqlite3.Connection, body: Json) -> Reply:
    if body["cents"] > CARD_LIMIT:
        return 402, {"error": "the card was declined"}
    return 201, {"id": db.execute("INSERT INTO entries (guest, cents) VALUES (:guest, :cents)", body).lastrowid}


def refund(db: sqlite3.Connection, body: Json) -> Reply:
    db.execute("INSERT INTO entries (guest, cents) SELECT guest, -cents FROM entries WHERE id = :id", body)
    return 200, {}


def send(db: sqlite3.Connection, body: Json) -> Reply:
    db.execute("INSERT INTO letters VALUES (:guest, :booking)", body)
    return 202, {}


ROUTES: dict[str, dict[str, Callable[[sqlite3.Connection, Json], Reply]]] = {
    "rooms": {"/bookings": book, "/cancellations": cancel},
    "payments": {"/charges": charge, "/refunds": refund},
    "mail": {"/letters": send},
}


class Handler(BaseHTTPRequestHandler):
    service: str
    file: Path

    def do_GET(self) -> None:
        with closing(sqlite3.connect(self.file, timeout=30)) as db:
            db.row_factory = sqlite3.Row
            rows = [dict(row) for row in db.execute(f"SELECT * FROM {TABLES[self.service]}")]
        self.reply(200, json.dumps(rows))

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        key, route = self.headers["Idempotency-Key"], ROUTES[self.service].get(self.path)
        if route is None or key is None:
            return self.reply(404 if key else 400, json.dumps({"error": "needs a known path and an Idempotency-Key"}))
        # The effect and the reply for its key are stored in one transaction.
        with closing(sqlite3.connect(self.file, timeout=30)) as db, db:
            db.execute("BEGIN IMMEDIATE")
            stored = db.execute("SELECT status, body FROM replies WHERE key = ?", [key]).fetchone()
            if stored is None:
                try:
                    status, reply = route(db, json.loads(body))
                except (ValueError, LookupError, TypeError, sqlite3.ProgrammingError) as error:
                    status, reply = 400, {"error": f"invalid body: {error}"}
                stored = status, json.dumps(reply)
                db.execute("INSERT INTO replies VALUES (?, ?, ?)", [key, *stored])
        self.reply(*stored)

    def reply(self, status: int, body: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


def main() -> None:
    if len(sys.argv) != 4 or sys.argv[1] not in ROUTES:
        sys.exit(__doc__)
    service, port, folder = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])
    folder.mkdir(parents=True, exist_ok=True)
    Handler.service, Handler.file = service, folder / f"{service}.db"
    with closing(sqlite3.connect(Handler.file)) as db:
        db.execute(SCHEMAS[service])
        db.execute("CREATE TABLE IF NOT EXISTS replies (key TEXT PRIMARY KEY, status INTEGER, body TEXT)")
    ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()


if __name__ == "__main__":
    main()
