"""A replay of the binary log gives exactly the original's rows, or fails before it changes anything.

Usage: python test_replays.py PATH_OF_THE_VERDICT_BINARY [TEST...]
"""

import contextlib
import itertools
import json
import random
import re
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

import points
from points import PRODUCTS, contents, wait_for
from rig.queries import connect, prepared, sql
from rig.servers import MYSQL_PROGRAMS
from rig.tiers import IS_FULL, only_in_full

# With it, the command finds no mark in the dump, and knows only that the snapshot followed the program's start.
WIDE_OVERLAP = "--option=stock=--hex-blob"
ITEMS, WRITERS = 60, 3
SHOP = [
    "CREATE TABLE orders (id int PRIMARY KEY)",
    "CREATE TABLE item (id int PRIMARY KEY, of_order int, place int UNIQUE, moves int,"
    " FOREIGN KEY (of_order) REFERENCES orders (id) ON DELETE CASCADE)",
    "INSERT INTO item VALUES " + ", ".join(f"({item}, NULL, {item}, 0)" for item in range(ITEMS)),
]


def rows(url, *tables):
    return [sorted(sql(url, f"SELECT * FROM {table}"), key=repr) for table in tables]


def prepare(db, name, statement):
    for each in (f"XA START '{name}'", statement, f"XA END '{name}'", f"XA PREPARE '{name}'"):
        db.cursor().execute(each)


def move_items(url, writer, stopped):
    """Local transactions give items to new orders and to the place that another one has left."""
    items, free, choose = range(writer, ITEMS, WRITERS), ITEMS + writer, random.Random(writer).choice
    places = {item: item for item in items}
    with contextlib.closing(connect(url, autocommit=False)) as db:
        cursor = db.cursor()
        cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
        for order in itertools.takewhile(lambda _: not stopped.wait(0.001), itertools.count(writer, WRITERS)):
            item = choose(items)
            if order % 2:
                cursor.execute(f"INSERT INTO orders VALUES ({order})")
                cursor.execute(f"UPDATE item SET of_order = {order} WHERE id = {item}")
            else:
                cursor.execute(f"UPDATE item SET place = {free}, moves = moves + 1 WHERE id = {item}")
                places[item], free = free, places[item]
            db.commit()


class Replays(points.Points):
    products = ("mariadb", "mysql") if IS_FULL else ("mysql",)

    def replay(self, folder, name, *flags):
        """Returns the copy."""
        copy = self.create_databases(self.spares, [name])
        self.restore_point(folder, copy, "--to-end", *self.copy_binary_logs(name), *flags)
        return copy[name]

    def assert_replay_refused(self, why, folder, name):
        copy = self.create_databases(self.spares, [name])
        self.assert_not_restored(why, folder, copy, "--to-end", *self.copy_binary_logs(name))
        self.assertEqual(sql(copy[name], "SHOW TABLES"), [])

    def before_the_snapshot(self, statements):
        """Returns the flag of a dump in MySQL that runs them after its start."""
        client = f"{MYSQL_PROGRAMS}/mysql --no-defaults -uroot -h127.0.0.1 -P{self.servers['mysql'].port} stock"
        return self.wrap("stock", "mysqldump", f'MYSQL_PWD= {client} -e "{statements}"', MYSQL_PROGRAMS)

    @only_in_full
    def test_cascades_and_moving_unique_values_amid_local_transactions(self):
        self.begin("stock")
        url, stopped = self.urls["stock"], threading.Event()
        sql(url, *SHOP)
        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(move_items, url, writer, stopped) for writer in range(WRITERS)]
            try:
                flags = [[], [WIDE_OVERLAP]] * 10
                folders = [self.take("dump", *each)[0] for each in flags]
            finally:
                stopped.set()
        for writer in writers:
            writer.result()
        for folder in folders:
            self.assertEqual(rows(self.replay(folder, "stock"), "orders", "item"), rows(url, "orders", "item"))

    def test_the_transactions_on_both_sides_of_the_snapshot_take_effect_once(self):
        self.begin("stock")
        url = self.urls["stock"]
        sql(url, *SHOP)
        swap = "UPDATE item SET place = {2} WHERE id = {0}; UPDATE item SET place = {0} WHERE id = {1}"
        earlier = f"INSERT INTO orders VALUES (1); UPDATE item SET of_order = 1 WHERE id < 5; {swap.format(6, 7, 99)}"
        # A repeat of this insert meets the place in another row, and must not replace that row.
        earlier += f"; INSERT INTO item VALUES (100, NULL, 100, 0); {swap.format(100, 9, 101)}"
        folder, manifest = self.take("dump", WIDE_OVERLAP, self.before_the_snapshot(earlier))
        with connect(url, autocommit=False) as db:
            prepare(db, "within", "UPDATE item SET moves = moves + 1 WHERE id = 6")
            db.cursor().execute("XA COMMIT 'within'")
            sql(url, "UPDATE item SET place = 7 WHERE id = 6", "UPDATE item SET place = 99 WHERE id = 8")
            prepare(db, "across", "INSERT INTO orders VALUES (2)")
            # As if the program had reported its snapshot only now.
            ((file, position, *_),) = sql(url, "SHOW BINARY LOG STATUS")
            manifest["databases"]["stock"]["binary_log"]["snapshot_between"][1] = {"file": file, "position": position}
            db.cursor().execute("XA COMMIT 'across'")
        (folder / "manifest.json").write_text(json.dumps(manifest))
        self.assertEqual(rows(self.replay(folder, "stock"), "orders", "item"), rows(url, "orders", "item"))

    def test_a_change_that_cannot_be_repeated_is_refused_only_if_it_is_near_the_snapshot(self):
        self.begin("stock")
        url = self.urls["stock"]
        sql(url, "CREATE TABLE keyless (id int)", "CREATE TABLE list (id int PRIMARY KEY, items json)")
        sql(url, f"INSERT INTO list VALUES (1, '{list(range(50))}')")
        partly = "SET binlog_row_value_options = PARTIAL_JSON; UPDATE list SET items = JSON_REMOVE(items, '\\$[0]')"
        for statements, why in [
            ("INSERT INTO keyless VALUES (1)", "a change of `stock`.`keyless`, which has no primary key"),
            (partly, "a partial update of JSON"),
            ("SET binlog_format = STATEMENT; UPDATE counter SET notes = notes + 1", "the log has a statement"),
        ]:
            with self.subTest(why):
                wrapped = self.before_the_snapshot(f"{statements}; DO SLEEP(0.3)")
                self.assert_replay_refused(why, self.take("dump", wrapped, WIDE_OVERLAP)[0], "stock")
                copy = self.replay(self.take("dump", wrapped)[0], "stock")
                self.assertEqual(rows(copy, "keyless", "list", "counter"), rows(url, "keyless", "list", "counter"))

    @only_in_full
    def test_a_commit_that_mariadb_shows_late_takes_effect_once(self):
        self.begin("shop")
        folder, manifest = self.take("dump")
        # As if MariaDB had logged this commit before the snapshot, and shown it only afterwards.
        self.write()
        log = manifest["databases"]["shop"]["binary_log"]
        ((file, position, *_),) = sql(self.urls["shop"], "SHOW MASTER STATUS")
        end = {"file": file, "position": position}
        log |= end | {"snapshot_between": [{"file": log["file"], "position": 4}, end]}
        (folder / "manifest.json").write_text(json.dumps(manifest))
        self.assertEqual(contents(self.replay(folder, "shop")), contents(self.urls["shop"]))

    @only_in_full
    def test_branches_in_a_table_without_a_key_do_not_block_each_other(self):
        self.begin("shop", "stock")
        for url in self.urls.values():
            sql(url, "CREATE TABLE keyless (id int, n int)", "INSERT INTO keyless SELECT id, 0 FROM account")
        folder, _ = self.take("dump")
        for name, url in self.urls.items():
            with self.subTest(name), contextlib.ExitStack() as stack:
                sessions = [stack.enter_context(connect(url, autocommit=False)) for _ in range(5)]
                # The event of each has to pass the rows that the ones before have locked.
                for row, db in enumerate(sessions):
                    db.cursor().execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
                    prepare(db, row, f"UPDATE keyless SET n = n + 1 WHERE id = {row}")
                for row, end in [(1, "ROLLBACK"), (2, "COMMIT"), (4, "COMMIT")]:
                    sessions[row].cursor().execute(f"XA {end} '{row}'")
                self.assert_replay_refused("so they would block each other", folder, name)
                sessions[3].cursor().execute("XA COMMIT '3'")
                copy = self.replay(folder, name)
                self.assertEqual(rows(copy, "keyless"), rows(url, "keyless"))
                sessions[0].cursor().execute("XA COMMIT '0'")
                sql(copy, "XA COMMIT '0'")
                self.assertEqual((rows(copy, "keyless"), prepared(copy)), (rows(url, "keyless"), []))
        named = re.compile(rb"shop: tables without a primary key.*keyless")
        wait_for("doctor names the table", lambda: named.search(self.command("doctor").stdout))

    @only_in_full
    def test_a_replay_finds_an_old_branch_and_names_what_it_lacks(self):
        self.begin("shop")
        admin = self.servers[PRODUCTS["shop"]].url
        with connect(self.urls["shop"], autocommit=False) as db, connect(self.urls["shop"], autocommit=False) as other:
            for statement in ("XA START %s", "INSERT INTO note VALUES (%s)", "XA END %s", "XA PREPARE %s"):
                other.cursor().execute(statement, ["aborted"])
                sql(admin, "FLUSH BINARY LOGS")
                db.cursor().execute(statement, ["old"])
            oldest = self.files / "logs-shop" / sql(admin, "SHOW MASTER STATUS")[0][0]
            sql(admin, *["FLUSH BINARY LOGS"] * 3)
            folder, _ = self.take("dump")
            db.cursor().execute("XA COMMIT 'old'")
            other.cursor().execute("XA ROLLBACK 'aborted'")
        sql(admin, "UPDATE shop.counter SET notes = 1")
        self.assert_replay_refused("names this database, and is left out", folder, "shop")
        copy = self.create_databases(self.spares, ["shop"])
        replay = [folder, copy, "--to-end", "--allow-differences", *self.copy_binary_logs("shop")]
        oldest.unlink()
        self.assert_not_restored("add the file before it", *replay)
        self.copy_binary_logs("shop")
        messages = self.try_restore(*replay).stderr
        self.assertRegex(messages, r"the statement at \S+/log.\d+:\d+ names this database")
        self.assertRegex(messages, r"the log ends in \S+ at 20\d\d-\d\d-\d\d +\d+:.* went on in log.\d+, which is not")
        self.assertEqual(sql(copy["shop"], "SELECT id FROM note"), [("old",)])
        self.assert_not_restored("name an empty one", folder, copy)
        (folder / "shop.sql").write_text("-- cut short")
        self.assert_not_restored("has 12 bytes", folder, copy)


if __name__ == "__main__":
    unittest.main()
