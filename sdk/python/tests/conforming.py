"""A participant for the conformance suite: conforming.py HOST:PORT FILE, or conforming.py effects FILE"""

import sqlite3
import sys
import threading


def reserve(db, branch):
    if branch.payload == b"no":
        raise verdict.Refusal("refused by the test", "E42")
    if branch.payload == b"read":
        return verdict.ReadOnly()
    db.execute("INSERT INTO work VALUES (?, 'reserved')", (str(branch),))
    return None


def confirm(db, branch):
    db.execute("UPDATE work SET state = 'confirmed' WHERE branch = ?", (str(branch),))


def cancel(db, branch):
    db.execute("DELETE FROM work WHERE branch = ?", (str(branch),))


address, file = sys.argv[1:]
with sqlite3.connect(file) as database:
    database.execute("CREATE TABLE IF NOT EXISTS work (branch TEXT PRIMARY KEY, state TEXT)")
    if address == "effects":
        count = "SELECT count(*) FROM work WHERE state = ?"
        print(*(database.execute(count, (state,)).fetchone()[0] for state in ("reserved", "confirmed")))
        sys.exit()
database.close()
# Only now: the suite reads the effects very often, each time in a new process.
import verdict  # noqa: E402

# Nobody inquires at this address.
client = verdict.Client(["127.0.0.1:1"])
participants = verdict.Participants(client, {"test": verdict.BranchTable(file, reserve, confirm, cancel)})
participants.listen(address)
threading.Event().wait()
