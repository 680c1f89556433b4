"""Runs transfers and sagas with keys from 16 clients, and logs each when it begins and when it has committed.

Usage: python orders.py SETTINGS_AS_JSON
"""

import contextlib
import itertools
import json
import os
import sys
import threading
import time

import psycopg
import pymysql
import verdict


def log(*fields):
    os.write(1, f"{json.dumps(fields, default=str)}\n".encode())


def transfer(client, key, bank, shop, log=lambda *_: None):
    with contextlib.suppress(verdict.Existing), client.atomic(key) as transaction:
        log("began", key, transaction.xid)
        for name, db in (("bank", bank), ("shop", shop)):
            transaction.enlist_database(name, db)
            db.cursor().execute("INSERT INTO moves VALUES (%s)", (key,))


def saga(client, key, *waits, **options):
    saga = client.saga(key, **options)
    saga.step("debit", key.encode())
    for resource in waits:
        saga.step(resource, b"")
    saga.step("credit", key.encode())
    saga.retriable("mail", key.encode())
    return saga


def work(number, nodes, bank, shop):
    client, bank, shop = verdict.Client(nodes, deadline=90), psycopg.connect(bank), pymysql.connect(**shop)
    for order in itertools.count():
        with contextlib.suppress(verdict.Aborted):
            transfer(client, key := f"transfer {number}.{order}", bank, shop, log)
            log("committed", key, time.monotonic())
        each = saga(client, key := f"saga {number}.{order}" + ("" if order % 5 else " declined"))
        log("began", key, each.xid)
        if each.run():
            log("committed", key, time.monotonic())


if __name__ == "__main__":
    for number in range(16):
        threading.Thread(target=work, args=[number], kwargs=json.loads(sys.argv[1])).start()
