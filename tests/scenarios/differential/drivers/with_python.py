"""The driver of the differential check for the Python SDK. ../README.md describes its requests.

A function that waits is a generator that yields what it waits for, so one serves blocking libraries and asyncio.
"""

import asyncio
import json
import sys
import traceback

import psycopg
import verdict
from python_frameworks import Django, SqlAlchemyAsync, SqlAlchemyAsyncmy, SqlAlchemyCore, SqlAlchemyOrm
from python_libraries import Asyncmy, Asyncpg, Psycopg, Psycopg2, PsycopgAsync, PyMysql, connect_outside, fetch
from verdict._rpc._calls import run, run_async, with_block

STACKS = {
    "psycopg": Psycopg,
    "psycopg-async": PsycopgAsync,
    "psycopg2": Psycopg2,
    "asyncpg": Asyncpg,
    "pymysql": PyMysql,
    "asyncmy": Asyncmy,
    "sqlalchemy-core": SqlAlchemyCore,
    "sqlalchemy-orm": SqlAlchemyOrm,
    "sqlalchemy-async": SqlAlchemyAsync,
    "sqlalchemy-asyncmy": SqlAlchemyAsyncmy,
    "django": Django,
}
NODES = json.loads(sys.argv[1])["nodes"]
clients = {False: verdict.Client(NODES), True: verdict.AsyncClient(NODES)}
second_connections = {}


class ApplicationError(Exception):
    pass


class Run:
    def __init__(self, request):
        self.request, self.library = request, STACKS[request["stack"]](request)
        self.reply = {place: [] for place in ("saw", "before_commit", "after_commit", "after_rollback", "afterwards")}

    def play(self, library, steps, place):
        for step in steps:
            yield from self.play_step(library, step, place)

    def play_step(self, library, step, place):
        def record(rows):
            if step["text"].startswith("SELECT"):
                self.reply[place].append([str(row[0]) for row in rows])

        def play_inner(inner_library, inner_place):
            yield from self.play(inner_library, step["steps"], inner_place)
            if step.get("fail"):
                raise ApplicationError("the application has failed")

        try:
            match step["do"]:
                case "sql":
                    record((yield from library.sql(step["text"])))
                case "stream" | "half_stream" as kind:
                    record((yield from library.stream(step["text"], 1 if kind == "half_stream" else 10_000)))
                case "pool":
                    record((yield from library.sql_in_pool(step["text"])))
                case "outside":
                    record(fetch(connect_outside(self.request["database"]), step["text"]))
                case "put":
                    yield from library.put(self.request["run"], step["n"])
                case "nested":
                    yield from with_block(library.nested(), lambda _: play_inner(library, place))
                case "before_commit" | "after_commit" | "after_rollback" as hook:
                    library.add_hook(hook, lambda blocking: run(play_inner(blocking, hook)))
                case "commit" | "rollback" | "close" as name:
                    yield library.end(name)
                case "cancel":
                    yield asyncio.wait_for(run_async(library.sql(step["text"])), 0.02)
                    raise ApplicationError("the statement was not cancelled")
                case unknown:
                    sys.exit(f"unknown step {unknown}")
        except Exception:
            if not step.get("ignore") and step["do"] != "nested":
                raise
            self.reply[place].append("error")

    def work(self, steps, place, end, finish=()):
        yield from self.play(self.library, steps, place)
        yield from finish
        if end != "commit":
            raise ApplicationError("the application rolls back")

    def use_second(self, order):
        second, is_async = self.request["second"], self.library.is_async
        db = second_connections.get(key := (second["url"], is_async))
        if db is None or db.closed:
            kind = psycopg.AsyncConnection if is_async else psycopg.Connection
            db = second_connections[key] = yield kind.connect(second["url"], sslmode="disable", prepare_threshold=None)
        yield order.enlist_database(second["resource"], db)
        yield db.execute(second["sql"])

    def work_in_branch(self, order):
        request, setup = self.request, self.request["setup"]
        second = self.use_second(order)
        if request["second"]["is_first"]:
            yield from second
        options = {"guard_commit": True} if setup.get("guard") else {}
        enlisting = order.enlist_database(request["database"]["resource"], self.library.db, **options)
        if not setup.get("unawaited_enlist"):
            yield enlisting
        yield from self.work(request["steps"], "saw", request["end"], second)

    def transact(self):
        request, library = self.request, self.library
        if request["second"]:
            return library.around_branch(with_block(clients[library.is_async].atomic(), self.work_in_branch))
        return library.transact(self.work(request["steps"], "saw", request["end"]))

    def use_afterwards(self, entry):
        try:
            if entry["begin"]:
                yield from self.library.transact(self.work(entry["steps"], "afterwards", entry["end"]))
            else:
                yield from self.library.abandon(self.play(self.library, entry["steps"], "afterwards"))
        except ApplicationError:
            pass
        except Exception:
            self.reply["afterwards"].append("error")

    def answer(self):
        yield from self.library.open()
        try:
            yield from self.transact()
            self.reply["outcome"] = "committed"
        except Exception as error:
            text = describe(error)
            doubt = "unknown" if isinstance(error, verdict.Unknown) else "may be committed" in text and "mixed"
            self.reply |= {"outcome": doubt or "rolled back", "error": text}
        yield from self.library.hand_over()
        for entry in self.request["afterwards"]:
            yield from self.use_afterwards(entry)
        yield from self.library.close()
        return self.reply


def describe(error):
    text = "".join(traceback.format_exception_only(error))
    cause = error.__cause__ or error.__context__
    return text + describe(cause) if cause else text


def main():
    loop = asyncio.new_event_loop()
    for line in sys.stdin:
        request = json.loads(line)
        if request["do"] == "stacks":
            reply = {name: stack.abilities for name, stack in STACKS.items()}
        else:
            steps = (each := Run(request)).answer()
            reply = loop.run_until_complete(run_async(steps)) if each.library.is_async else run(steps)
        print(json.dumps(reply), flush=True)


if __name__ == "__main__":
    main()
