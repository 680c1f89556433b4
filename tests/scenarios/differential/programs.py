"""Writes programs from a list of what applications do. README.md describes their steps."""

import itertools
import random
from dataclasses import dataclass, field

LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]
# Rows from this number on are written after the transaction.
AFTERWARDS = 900
ENDINGS = {"commit": 110, "rollback": 30, "refusal": 35, "late refusal": 23, "kill": 1, "late kill": 1}
# Their drivers of this check have the guard before the first step.
GUARDED = ("psycopg2", "sqlalchemy-core", "sqlalchemy-orm", "sqlx-postgres", "tokio-postgres")
COUNT = "SELECT count(*) FROM item WHERE run = {run}"
SHARED = "SELECT amount FROM shared WHERE run = {run}"
DIGITS = "(" + " UNION ALL ".join(f"SELECT {digit} AS n" for digit in range(10)) + ")"
# A thousand rows, which are more than a driver takes from its socket at once.
MANY_ROWS = f"SELECT a.n, repeat('x', 300) AS filler FROM {DIGITS} a, {DIGITS} b, {DIGITS} c ORDER BY a.n"


@dataclass
class Program:
    stack: str
    database: str
    features: list = field(default_factory=list)
    setup: dict = field(default_factory=dict)
    steps: list = field(default_factory=list)
    afterwards: list = field(default_factory=list)
    ending: str = "commit"
    is_second_first: bool = False
    wrong_resource: str = ""


def sql(text, **more):
    return {"do": "sql", "text": text, **more}


def outside(text):
    return {"do": "outside", "text": text}


FEATURES = {}


def feature(*, needs="", on="", is_hazard=False, writes=True):
    """`needs` is an optional step or a flag of the stack. A program has at most one hazard."""

    def register(write):
        FEATURES[write.__name__] = {"needs": needs, "on": on, "is_hazard": is_hazard, "writes": writes}
        return write

    return register


class Writer:
    """Each method with `@feature` returns the steps of one thing that applications do."""

    def __init__(self, seed, stack, abilities, database):
        self.random, self.abilities = random.Random(seed), abilities
        self.program = Program(stack, database)
        self.is_postgres = database == "postgres"
        self.numbers, self.clean_up = itertools.count(1), []

    def can(self, name):
        found = FEATURES[name]
        kinds = ["", "postgres" if self.is_postgres else "mysql"]
        offered = ["", *self.abilities.get("steps", []), *self.abilities.get("flags", [])]
        return found["on"] in kinds and found["needs"] in offered

    def insert(self, number=None, **more):
        return sql(f"INSERT INTO item (run, n) VALUES ({{run}}, {number or next(self.numbers)})", **more)

    def add_row(self):
        return self.put() if self.can("put") and self.random.random() < 0.6 else self.write()

    def settings(self):
        if not self.is_postgres:
            prefix = "tx" if self.program.database == "mariadb" else "transaction"
            return sql(f"SELECT CONCAT(@@{prefix}_isolation, ' ', @@{prefix}_read_only, ' ', DATABASE())")
        names = ["transaction_isolation", "transaction_read_only", "search_path"]
        return sql("SELECT concat_ws(' ', current_user, " + ", ".join(f"current_setting('{n}')" for n in names) + ")")

    @feature()
    def write(self):
        return [self.insert()]

    @feature(needs="put")
    def put(self):
        return [{"do": "put", "n": next(self.numbers)}]

    @feature(needs="send")
    def send(self):
        return [{"do": "send", "n": next(self.numbers)}]

    @feature()
    def update(self):
        return [sql("UPDATE item SET note = 'changed' WHERE run = {run}")]

    @feature()
    def delete(self):
        return [sql("DELETE FROM item WHERE run = {run} AND n = 1")]

    @feature(writes=False)
    def read(self):
        return [sql(COUNT), outside(COUNT)]

    @feature(writes=False, on="postgres")
    def show_settings(self):
        return [self.settings()]

    @feature(writes=False)
    def reread(self):
        """Shows the isolation level by its effects, and when the snapshot is taken."""
        is_locked = outside(f"{SHARED} FOR UPDATE SKIP LOCKED")
        if not self.is_postgres and self.program.setup.get("isolation", {}).get("level") == "SERIALIZABLE":
            return [sql(SHARED), is_locked]
        change = outside("UPDATE shared SET amount = amount + 1 WHERE run = {run}")
        return [change, sql(SHARED), is_locked, change, sql(SHARED)]

    @feature()
    def savepoint(self):
        end = self.random.choice(["ROLLBACK TO", "RELEASE"])
        return [sql("SAVEPOINT own"), self.insert(), sql(f"{end} SAVEPOINT own")]

    @feature(needs="nested")
    def nested(self):
        inner = self.nested() if self.random.random() < 0.25 else []
        twice = [self.insert(800), self.insert(800)] if self.random.random() < 0.25 else []
        return [{"do": "nested", "steps": self.add_row() + inner + twice, "fail": self.random.random() < 0.4}]

    @feature(needs="before_commit")
    def before_commit(self):
        return [{"do": "before_commit", "steps": [outside(COUNT), *self.add_row()]}]

    @feature(needs="after_commit", writes=False)
    def after_commit(self):
        return [{"do": "after_commit", "steps": [outside(COUNT)]}]

    @feature(needs="after_rollback", writes=False)
    def after_rollback(self):
        return [{"do": "after_rollback", "steps": [outside(COUNT)]}]

    @feature(on="postgres")
    def deferred_trigger(self):
        """The trigger writes an item with the name of the role."""
        return [sql(f"INSERT INTO audited VALUES ({{run}}, {next(self.numbers)})")]

    @feature(is_hazard=True, on="postgres")
    def nested_triggers(self):
        """A trigger causes that of `deferred_trigger`, and changes the item only if that has run before."""
        return [sql(f"INSERT INTO relayed VALUES ({{run}}, {next(self.numbers)})")]

    @feature(is_hazard=True, on="postgres", writes=False)
    def exported_snapshot(self):
        return [sql("SELECT count(*) FROM pg_export_snapshot()")]

    @feature(is_hazard=True, on="postgres", writes=False)
    def lock_at_both_levels(self):
        self.clean_up.append(sql("SELECT count(*) FROM pg_advisory_unlock_all()"))
        return [sql("SELECT count(*) FROM pg_advisory_lock(-{run}) AS a, pg_advisory_xact_lock(-{run}) AS b")]

    @feature(on="postgres")
    def deferred_constraint(self):
        twice = "INSERT INTO receipt VALUES ({run}), ({run})"
        return [sql(twice), sql("DELETE FROM receipt WHERE run = {run}")]

    @feature(on="postgres", writes=False)
    def advisory_lock(self):
        return [sql("SELECT count(*) FROM pg_advisory_xact_lock({run})")]

    @feature(on="mysql", writes=False)
    def share_lock(self):
        return [sql("SELECT amount FROM shared WHERE run = -{run} LOCK IN SHARE MODE")]

    @feature()
    def row_lock(self):
        return [sql("SELECT amount FROM shared WHERE run = -{run} FOR UPDATE")]

    @feature(on="postgres", writes=False)
    def cursor(self):
        name = f"rows_{next(self.numbers)}"
        return [sql(f"DECLARE {name} CURSOR FOR {COUNT}"), sql(f"MOVE {name}")]

    @feature(needs="stream", writes=False)
    def stream(self):
        return [{"do": "stream", "text": "SELECT n FROM item WHERE run = {run} ORDER BY n"}]

    @feature(is_hazard=True, needs="half_stream", writes=False)
    def half_stream(self):
        return [{"do": "half_stream", "text": MANY_ROWS}]

    @feature(is_hazard=True, needs="pool", writes=False)
    def pool(self):
        """No other hazard may change the session, because the pool's next user can get either connection."""
        self.program.setup["spare_connection"] = True
        return [{"do": "pool", "text": COUNT}]

    @feature(on="postgres", writes=False)
    def local_role(self):
        return [sql("SET LOCAL ROLE clerk"), self.settings()]

    @feature(on="postgres", writes=False)
    def local_path(self):
        return [sql("SET LOCAL search_path = other, public"), self.settings()]

    @feature(is_hazard=True)
    def error(self):
        return [self.insert(801), self.insert(801)]

    @feature(is_hazard=True, writes=False)
    def ignored_error(self):
        return [sql("SELECT missing FROM item", ignore=True)]

    @feature(is_hazard=True)
    def lost_update(self):
        if not self.is_postgres and self.program.setup.get("isolation", {}).get("level") == "SERIALIZABLE":
            return self.reread()
        # Nothing may follow that changes the locked row from outside.
        self.last = [*self.reread(), sql("UPDATE shared SET amount = 90 WHERE run = {run}"), self.insert()]
        return []

    @feature(is_hazard=True, needs="before_commit")
    def failing_hook(self):
        return [{"do": "before_commit", "steps": self.add_row(), "fail": True}]

    @feature(is_hazard=True, on="postgres")
    def deferred_violation(self):
        return [sql("INSERT INTO receipt VALUES (-{run}), (-{run})")]

    @feature(is_hazard=True, on="postgres", writes=False)
    def foreign_write(self):
        return [sql("INSERT INTO far VALUES ({run})")]

    @feature(is_hazard=True, on="postgres", writes=False)
    def foreign_read(self):
        return [sql("SELECT count(*) FROM far WHERE run = {run}")]

    @feature(is_hazard=True, on="postgres", writes=False)
    def notify(self):
        return [sql("SELECT count(*) FROM pg_notify('items', '{run}')")]

    @feature(is_hazard=True)
    def temporary_table(self):
        self.clean_up.append(sql(f"DROP {'' if self.is_postgres else 'TEMPORARY '}TABLE IF EXISTS scratch"))
        return [sql("CREATE TEMPORARY TABLE scratch (n int)"), sql("INSERT INTO scratch VALUES (1)")]

    @feature(is_hazard=True, on="postgres", writes=False)
    def held_cursor(self):
        self.clean_up.append(sql("CLOSE ALL"))
        return [sql(f"DECLARE held CURSOR WITH HOLD FOR {COUNT}")]

    @feature(is_hazard=True, on="postgres", writes=False)
    def session_role(self):
        self.clean_up.append(sql("RESET ROLE"))
        return [sql("SET ROLE clerk"), self.settings()]

    @feature(is_hazard=True, on="postgres", writes=False)
    def session_path(self):
        self.clean_up.append(sql("RESET search_path"))
        return [sql("SET search_path = other, public"), self.settings()]

    @feature(is_hazard=True)
    def ddl(self):
        if self.is_postgres:
            return [sql("CREATE TABLE made_{run} (n int)"), sql("DROP TABLE made_{run}")]
        return [sql("CREATE TABLE IF NOT EXISTS shared (run int)")]

    @feature(is_hazard=True, needs="commit")
    def stray_commit(self):
        return [*self.add_row(), {"do": "commit"}, *self.add_row()]

    @feature(is_hazard=True, needs="rollback")
    def stray_rollback(self):
        return [*self.add_row(), {"do": "rollback"}, *self.add_row()]

    @feature(is_hazard=True, needs="close")
    def stray_close(self):
        return [*self.add_row(), {"do": "close"}]

    @feature(is_hazard=True, writes=False)
    def commit_statement(self):
        return [self.random.choice([self.insert(), sql(COUNT)]), sql("COMMIT"), self.insert()]

    @feature(is_hazard=True)
    def rollback_statement(self):
        return [self.insert(), sql("ROLLBACK"), self.insert()]

    @feature(is_hazard=True, needs="guard", on="postgres")
    def guarded_commit(self):
        self.program.setup["guard"] = True
        return [self.insert(), sql("COMMIT"), self.insert()]

    @feature(is_hazard=True, needs="guard", on="postgres", writes=False)
    def guard(self):
        self.program.setup["guard"] = True
        return []

    @feature(is_hazard=True, needs="unawaited")
    def unawaited(self):
        self.last = [{**self.insert(), "do": "unawaited"}]
        return []

    @feature(is_hazard=True, needs="unawaited_enlist")
    def unawaited_enlist(self):
        self.program.setup["unawaited_enlist"] = True
        return self.add_row()

    @feature(is_hazard=True, needs="cancel", writes=False)
    def cancel(self):
        return [{"do": "cancel", "text": f"SELECT {'count(*) FROM pg_sleep' if self.is_postgres else 'SLEEP'}(0.2)"}]

    @feature(is_hazard=True, writes=False)
    def other_database(self):
        self.program.wrong_resource = self.random.choice(["other server", "same server"])
        return []

    @feature(is_hazard=True, writes=False)
    def other_kind(self):
        self.program.wrong_resource = "other product"
        return []

    @feature(is_hazard=True, writes=False)
    def participant(self):
        self.program.wrong_resource = "stream"
        return []

    def set_isolation(self, way, level):
        self.program.features.append("isolation")
        if self.program.stack in GUARDED:
            self.program.features.append("guard")
        if way == "statement":
            self.program.features.append("isolation_statement")
            self.program.steps.append(sql(f"SET TRANSACTION ISOLATION LEVEL {level}"))
        else:
            self.program.setup["isolation"] = {"way": way, "level": level}

    def set_read_only(self, way):
        self.program.features.append("read_only")
        if way == "statement":
            self.program.steps.append(sql("SET TRANSACTION READ ONLY"))
        else:
            self.program.setup["read_only"] = {"way": way}

    def ways(self, setting):
        return [*self.abilities.get(setting, []), *(["statement"] if self.is_postgres else [])]

    def finish(self, names, ending):
        program, self.last = self.program, []
        for name in names:
            program.steps += getattr(self, name)()
        program.steps += self.last
        program.features += names
        if {"reread", "lost_update"} & set(names) and undoes_first_put(program.steps):
            program.features.append("first_put_undone")
        if "unawaited" in names and "read_only" in program.features:
            program.features.append("ignored_error")
        program.ending, program.is_second_first = ending, self.random.random() < 0.5
        program.afterwards = [{"begin": True, "steps": [self.settings()], "end": "rollback"}]
        uses = [(True, "commit"), (True, "rollback"), (True, "abandon"), (False, "abandon")]
        for number, (begin, end) in enumerate(self.random.sample(uses, 2), AFTERWARDS):
            program.afterwards.append({"begin": begin, "steps": [self.insert(number)], "end": end})
        program.afterwards += [{"begin": True, "steps": [step], "end": "commit"} for step in self.clean_up]
        return program


def undoes_first_put(steps):
    """Whether an ORM's save, which may read, may be rolled back to a savepoint at the start of the transaction."""
    for step in steps:
        if step["do"] == "nested":
            texts = [each["text"] for each in step["steps"] if "text" in each]
            if not step["fail"] and len(set(texts)) == len(texts):
                return False
            if "'put'" in str(step):
                return True
        elif step["do"] == "put" or step["do"] == "sql" and step["text"].startswith(("UPDATE", "DELETE")):
            return False
    return False


def generate(seed, stack, abilities):
    """The same seed gives the same program for a stack."""
    databases = abilities["databases"]
    writer = Writer(f"{stack} {seed}", stack, abilities, databases[seed % len(databases)])
    choose = writer.random
    writes = choose.random() < 0.75
    offered = [name for name in FEATURES if writer.can(name) and (writes or not FEATURES[name]["writes"])]
    names = choose.choices([name for name in offered if not FEATURES[name]["is_hazard"]], k=choose.randint(1, 4))
    if choose.random() < 0.5:
        hazard = choose.choice([name for name in offered if FEATURES[name]["is_hazard"]])
        names.insert(choose.randint(0, len(names)), hazard)
    if "autocommit" in abilities.get("flags", []) and choose.random() < 0.4:
        writer.program.setup["autocommit"] = True
    # SET TRANSACTION cannot follow the guard.
    is_guarded = {"guard", "guarded_commit"} & set(names)
    ways = {
        setting: [way for way in writer.ways(setting) if way != "statement" or not is_guarded]
        for setting in ("isolation", "read_only")
    }
    if ways["isolation"] and choose.random() < 0.4:
        writer.set_isolation(choose.choice(ways["isolation"]), choose.choice(LEVELS))
        names.append("reread")
    if ways["read_only"] and choose.random() < (0.07 if writes else 0.4):
        writer.set_read_only(choose.choice(ways["read_only"]))
    (ending,) = choose.choices(list(ENDINGS), list(ENDINGS.values()))
    return writer.finish(names, "refusal" if "kill" in ending and not abilities.get("kills", True) else ending)


# The features and the ending of programs that have shown a fault.
KNOWN = [
    (["foreign_write"], "late refusal"),
    (["notify"], "late refusal"),
    (["advisory_lock"], "commit"),
    (["write", "before_commit", "after_commit"], "commit"),
    (["write", "failing_hook"], "commit"),
    (["stray_commit"], "commit"),
    (["guarded_commit"], "commit"),
    (["write", "commit_statement"], "commit"),
    (["nested_triggers"], "commit"),
    (["unawaited_enlist"], "commit"),
    (["unawaited_enlist"], "rollback"),
    (["write", "session_role"], "commit"),
    (["write", "other_database"], "commit"),
    (["write", "other_kind"], "commit"),
    (["write", "participant"], "commit"),
    (["write", "stream", "write"], "commit"),
    (["write", "half_stream", "write"], "commit"),
    (["write", "half_stream"], "commit"),
    (["write", "half_stream"], "rollback"),
    (["write", "pool", "write"], "commit"),
    (["after_rollback", "deferred_violation"], "commit"),
]


def known_faults(stack, abilities, first):
    """Those of `KNOWN`, and one for each way to set the isolation level or read-only. The databases take turns."""
    databases, numbers = abilities["databases"], itertools.count(first)

    def start(names):
        number = next(numbers)
        rotated = [databases[(number + shift) % len(databases)] for shift in range(len(databases))]
        writers = [Writer(f"{stack} known {number}", stack, abilities, database) for database in rotated]
        return next((writer for writer in writers if all(map(writer.can, names))), None)

    for names, ending in KNOWN:
        if writer := start(names):
            program = writer.finish(names, ending)
            program.is_second_first = False
            yield program
    for setting in ("isolation", "read_only"):
        for way in abilities.get(setting, []):
            writer = start([])
            if "autocommit" in abilities.get("flags", []):
                writer.program.setup["autocommit"] = True
            if setting == "isolation":
                writer.set_isolation(way, "SERIALIZABLE")
            else:
                writer.set_read_only(way)
            yield writer.finish(["reread", "lost_update"], "commit")
    # It shows when the guard takes the snapshot. Few generated programs do.
    if (writer := start(["guard"])) and (ways := [way for way in writer.ways("isolation") if way != "statement"]):
        writer.set_isolation(ways[0], "REPEATABLE READ")
        yield writer.finish(["guard", "reread"], "commit")
    # Nobody sees the error of this write. Few generated programs have one.
    if "postgres" in databases and (writer := Writer(f"{stack} known", stack, abilities, "postgres")).can("unawaited"):
        writer.set_read_only("statement")
        yield writer.finish(["unawaited"], "commit")
    writer = start([])
    program = writer.finish(["write"], "commit")
    program.afterwards.append({"begin": True, "steps": [writer.insert(AFTERWARDS + 9)], "end": "abandon"})
    yield program
