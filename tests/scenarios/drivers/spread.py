"""Writes one row to all databases in each transaction, until its input ends. Prints each failure.

Usage: python spread.py SETTINGS_AS_JSON
"""

import json
import random
import sys
import threading
import uuid
from urllib.parse import unquote, urlsplit

import psycopg
import pymysql
import verdict

stopped = threading.Event()


def connect(url, **options):
    if url.startswith("postgres"):
        return psycopg.connect(url, **options)
    parts = urlsplit(url)
    login = {"user": parts.username, "password": unquote(parts.password or ""), "database": parts.path[1:] or None}
    return pymysql.connect(host=parts.hostname, port=parts.port, **login, **options)


def write(client, databases):
    """Enlists in any order. Rows are shared, so statements wait for the commits that a point delays."""
    with client.atomic() as transaction:
        for name in random.sample(list(databases), len(databases)):
            transaction.enlist_database(name, databases[name])
        account = random.randrange(20)
        for _, db in sorted(databases.items(), reverse=True):
            db.cursor().execute(f"INSERT INTO moved VALUES ('{transaction.xid}')")
            db.cursor().execute(f"UPDATE account SET balance = balance + 1 WHERE id = {account}")
    return str(transaction.xid)


def keep_writing(client, urls, pause):
    databases = {name: connect(url) for name, url in urls.items()}
    while not stopped.wait(random.uniform(0, 2 * pause)):
        try:
            write(client, databases)
        except Exception as error:
            print(repr(error), flush=True)


def write_locally(name, url, cluster):
    """No pause stops these. Every second one is a branch that commits without the cluster, as in Java."""
    cursor = connect(url, autocommit=True).cursor()
    while not stopped.wait(0.01):
        key = f"X'{cluster}{verdict.types.new_xid().hex}', X'00000001{name.encode().hex()}'"
        evidence = f"INSERT INTO verdict_branches (gtrid, bqual, connection_id) VALUES ({key}, CONNECTION_ID())"
        xa = [f"XA {verb} {key}, 1448232020" for verb in ("START", "END", "PREPARE", "COMMIT")]
        for begin, end in ((["BEGIN"], ["COMMIT"]), ([xa[0], evidence], xa[1:])):
            work = [f"INSERT INTO note VALUES ('{uuid.uuid4()}')", "UPDATE counter SET notes = notes + 1"]
            for statement in begin + work + end:
                cursor.execute(statement)


def main(nodes, urls, clients, pause, cluster):
    with verdict.Client(nodes) as client:
        jobs = [(keep_writing, [client, urls, pause])] * clients
        jobs += [(write_locally, [name, url, cluster]) for name, url in urls.items() if cluster and "mysql" in url]
        threads = [threading.Thread(target=job, args=arguments) for job, arguments in jobs]
        for thread in threads:
            thread.start()
        sys.stdin.read()
        stopped.set()
        for thread in threads:
            thread.join()


if __name__ == "__main__":
    threading.excepthook = lambda failure: print(repr(failure.exc_value), flush=True)
    main(**json.loads(sys.argv[1]))
