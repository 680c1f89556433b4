"""Two services and a client: a room and its price are booked together, or not at all.

verdict dev --resource rooms=stream --resource purse=stream
python booking.py rooms                 # in a terminal of its own, like the next one
python booking.py purse
python booking.py book 101 alice 30     # booked
python booking.py book 102 alice 300    # not booked: alice has 70
"""

import signal
import sqlite3
import sys
import time

import verdict


def reserve_room(db: sqlite3.Connection, branch: verdict.Branch) -> None:
    # The key refuses a room that is taken.
    db.execute("INSERT INTO booked (room, branch) VALUES (?, ?)", (branch.payload.decode(), str(branch)))


def free_room(db: sqlite3.Connection, branch: verdict.Branch) -> None:
    db.execute("DELETE FROM booked WHERE branch = ?", (str(branch),))


def take_money(db: sqlite3.Connection, branch: verdict.Branch) -> None:
    name, price = branch.json()
    db.execute("INSERT OR IGNORE INTO purse VALUES (?, 100)", (name,))
    (money,) = db.execute("SELECT money FROM purse WHERE name = ?", (name,)).fetchone()
    if money < price:
        raise verdict.Refusal(f"{name} has {money}", "TOO_POOR")
    db.execute("UPDATE purse SET money = money - ? WHERE name = ?", (price, name))


def give_back(db: sqlite3.Connection, branch: verdict.Branch) -> None:
    name, price = branch.json()
    db.execute("UPDATE purse SET money = money + ? WHERE name = ?", (price, name))


def serve(resource: str, table: str, reserve, cancel) -> None:
    sqlite3.connect(f"{resource}.db").execute(f"CREATE TABLE IF NOT EXISTS {table}")
    branches = verdict.BranchTable(f"{resource}.db", reserve, lambda db, branch: None, cancel)
    with verdict.Client() as client, verdict.Participants(client, {resource: branches}) as participants:
        participants.attach()
        for kind in (signal.SIGINT, signal.SIGTERM):
            signal.signal(kind, lambda *_: sys.exit())
        while True:
            time.sleep(1)


match sys.argv[1:]:
    case ["rooms"]:
        serve("rooms", "booked (room TEXT PRIMARY KEY, branch TEXT)", reserve_room, free_room)
    case ["purse"]:
        serve("purse", "purse (name TEXT PRIMARY KEY, money INTEGER)", take_money, give_back)
    case ["book", room, name, price]:
        with verdict.Client() as client, client.transaction() as booking:
            booking.add("rooms", room)
            booking.add("purse", f'["{name}", {int(price)}]')
            decision = booking.commit()
        print("booked" if decision else f"not booked: {decision.reason}")
    case _:
        sys.exit(__doc__)
