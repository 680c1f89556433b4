"""A service for DTM's sagas, with the barrier of DTM's own client. Prints its port first."""

import json
import sqlite3
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, urlsplit

from dtmcli.barrier import BranchBarrier

DATABASE = sqlite3.connect(":memory:")
DATABASE.executescript("""
    ATTACH ':memory:' AS dtm_barrier;
    CREATE TABLE dtm_barrier.barrier (
        trans_type, gid, branch_id, op, barrier_id, reason, UNIQUE (gid, branch_id, op, barrier_id));
    CREATE TABLE entries (gid, amount CHECK (amount >= -100));
""")


class Cursor:
    """The barrier expects a cursor of PyMySQL."""

    connection = DATABASE

    def execute(self, sql: str) -> int:
        return DATABASE.execute(sql.replace("insert ignore", "insert or ignore")).rowcount


class Bank(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        rows = DATABASE.execute("SELECT amount FROM entries WHERE gid = ? ORDER BY rowid", [self.path[1:]])
        self.reply(200, [amount for (amount,) in rows])

    def do_POST(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        amount = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["amount"]
        entry = query["gid"], {"/withdraw": -amount, "/withdraw-revert": amount}[url.path]
        try:
            BranchBarrier(**query).call(
                Cursor(), lambda _: DATABASE.execute("INSERT INTO entries VALUES (?, ?)", entry)
            )
        except sqlite3.IntegrityError:
            self.reply(409, {"dtm_result": "FAILURE"})
        else:
            self.reply(200, {"dtm_result": "SUCCESS"})

    def reply(self, status: int, body: object) -> None:
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


if __name__ == "__main__":
    server = HTTPServer(("127.0.0.1", 0), Bank)
    print(server.server_port, flush=True)
    server.serve_forever()
