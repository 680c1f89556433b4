"""The driver for `verdict.Client`, with psycopg and PyMySQL."""

import contextlib
import json
import sys
import time
import uuid

import psycopg
import verdict
from common import ERRORS, SETTINGS, Attempts, connect_mysql, describe, make_saga, run_step, send, undo_step

client = verdict.Client(SETTINGS["nodes"])


def reserve(_, branch):
    time.sleep(branch.json().get("sleep_ms", 0) / 1000)
    return run_step(branch)


class Application:
    def table_database(self, url):
        return url

    def serve(self, request):
        table = verdict.BranchTable(self.table_database(request["database"]), reserve, lambda *_: None, undo_step)
        self.participants = verdict.Participants(client, {request["json"]: table, request["bytes"]: table})
        self.participants.attach()
        return {}

    def saga(self, request):
        self.status = make_saga(client, request).run()
        assert bool(self.status) == (self.status.decision.outcome == "COMMITTED")
        return self.status

    def wait(self, request):
        return make_saga(client, request).start().wait()

    def watch(self, request):
        events = client.watch(xid=uuid.UUID(request["xid"]), outcome="COMMITTED")
        next(events)
        send({})
        return next({"outcome": "COMMITTED"} for event in events if isinstance(event, verdict.Transition))

    def get(self, _):
        return client.get(self.status.xid)

    def atomic(self, request):
        with client.atomic(request.get("key")) as transaction:
            for step in request["steps"]:
                transaction.add(step["resource"], json.dumps(step))
            if request.get("rollback"):
                transaction.rollback("not wanted")
        return {"outcome": "COMMITTED"}

    def transfer(self, request):
        self.transaction = client.begin_once(request["key"]) if "key" in request else client.transaction()
        for work in request["work"]:
            db = (psycopg.connect if work["url"].startswith("postgres") else connect_mysql)(work["url"])
            self.transaction.enlist_database(work["resource"], db)
            db.cursor().execute(work["sql"])
        return {"xid": self.transaction.xid}

    def commit(self, _):
        return self.transaction.commit()

    def retry(self, request):
        def attempt(transaction):
            stack.close()
            for resource, url, isolation, sql in attempts.begin():
                db = (psycopg.connect if url.startswith("postgres") else connect_mysql)(url)
                stack.enter_context(db)
                transaction.enlist_database(resource, db, isolation=isolation)
                db.cursor().execute(sql)
            attempts.end()

        attempts = Attempts(request)
        try:
            with contextlib.ExitStack() as stack:
                client.retrying(attempt, **attempts.options)
        except Exception as error:
            return attempts.describe(error)
        return attempts.describe()


def main(application):
    for request in map(json.loads, sys.stdin):
        try:
            send(describe(getattr(application, request["do"])(request)))
        except ERRORS as error:
            send(describe(error))


if __name__ == "__main__":
    main(Application())
