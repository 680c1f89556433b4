"""`verdict point` with real servers and their own programs: dumps agree, and so do recoveries from logs.

Usage: python test_points.py PATH_OF_THE_VERDICT_BINARY [TEST...]
"""

import contextlib
import random
import re
import shutil
import signal
import statistics
import subprocess
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import points
from points import PASSWORD, PRODUCTS, contents, moved, wait_for
from rig import BINARY
from rig.processes import start
from rig.queries import prepared, sql, url_of
from rig.servers import Server, start_pgbouncer
from rig.tiers import IS_FULL, only_in_full
from rig.waits import LIMIT

WITH_BINARY_LOGS = ("shop", "depot", "stock")


class Points(points.Points):
    # In the first tier, test_replays.py takes a dump of MySQL.
    products = points.Points.products if IS_FULL else ("postgres", "mariadb")

    def restart_leader(self):
        self.nodes.kill(leader := self.ask("cluster", "status", codes=(0, 1))["leader"] or 1)
        self.nodes.start(leader)

    def start_base_backup(self):
        """A server that receives the log, and does not replay it yet."""
        server = self.enterContext(Server("postgres", f"--standby-of={self.servers['postgres'].url}"))
        sql(server.url, "SELECT pg_wal_replay_pause()")
        return server

    def recover(self, server, manifest):
        sql(server.url, f"ALTER SYSTEM SET recovery_target_name = '{manifest['name']}'")
        server.crash()
        wait_for("it is at the point", lambda: sql(server.url, "SELECT 1 WHERE pg_is_wal_replay_paused()"))
        return {name: url_of(server, name) for name in self.urls if PRODUCTS[name] == "postgres"}

    def take_amid_commits(self):
        """A point at which PostgreSQL has a prepared branch."""
        for _ in range(50):
            folder, manifest = self.take("create")
            point = manifest["databases"]["bank"]["restore_point"]
            if any(branch["time_us"] < point["time_us"] for branch in point["prepared"]):
                return folder, manifest
        self.fail("no point had a prepared branch")

    def switch_to(self, copies):
        for name, url in copies.items():
            (self.files / name).write_text(url)
        self.urls |= copies

    def confirm_as_advised(self, *names):
        for name in names:
            advice = f"`verdict (resource confirm {name} .*?)`"
            asked = wait_for("doctor asks", lambda it=advice: re.search(it, self.command("doctor").stdout.decode()))
            self.ask(*asked[1].split())

    def wait_for_list(self, expected):
        """For each xid, the resources that have lost it and those that have kept it."""

        def listed():
            transactions = self.ask("resource", "losses")["transactions"]
            # The writers enlist in any order.
            return {
                it["xid"]: [sorted(each["resource"] for each in it[key]) for key in ("lost", "kept")]
                for it in transactions
            }

        with contextlib.suppress(AssertionError):
            wait_for("the undone commits are listed", lambda: listed() == expected)
        self.assertEqual(listed(), expected)

    def test_dumps_agree_under_load_while_leaders_die(self):
        self.begin("bank", "shop", *["stock"] * IS_FULL)
        taken = []
        with self.load():
            for number in range(100 if IS_FULL else 3):
                killer = threading.Timer(random.uniform(0, 0.6), self.restart_leader if number % 5 == 1 else list)
                killer.start()
                taken.append((moved(self.urls["bank"]), *self.take("dump")))
                killer.join()
                self.proceed()
        for earlier, folder, _ in taken:
            self.restore_point(folder, copies := self.create_databases(self.spares, self.urls))
            self.assertLessEqual(earlier, self.assert_agree(copies))
        pauses, attempts = ([manifest[key] for *_, manifest in taken] for key in ("paused_ms", "attempts"))
        print(f"{len(taken)} sets in {sum(attempts)} attempts, amid {len(moved(self.urls['bank']))} transactions;")
        print(f"pauses: median {statistics.median(pauses)} ms, longest {max(pauses)} ms")
        undone = moved(self.urls["bank"]) - moved(copies["bank"])
        self.switch_to(copies)
        self.wait_for_list({xid: [sorted(copies), []] for xid in undone})

    @only_in_full
    def test_a_leader_that_dies_during_the_pause_costs_an_attempt_and_no_commit(self):
        self.begin("bank", "shop", "stock")
        paused, killed = self.files / "paused", self.files / "killed"
        waits = self.wrap("shop", "mariadb-dump", f"touch {paused}; until [ -e {killed} ]; do sleep 0.05; done")
        with self.load():
            leader = self.ask("cluster", "status")["leader"]
            with ThreadPoolExecutor() as pool:
                taken = pool.submit(self.take, "dump", waits, "--max-pause=5s")
                wait_for("commits are paused", paused.exists)
                self.nodes.kill(leader)
                self.proceed()
                killed.touch()
            self.nodes.start(leader)
        folder, manifest = taken.result()
        self.assertGreater(manifest["attempts"], 1)
        self.restore_point(folder, copies := self.create_databases(self.spares, self.urls))
        self.assert_agree(copies)

    @only_in_full
    def test_recoveries_to_a_point_agree_and_the_cluster_goes_on_with_them(self):
        self.begin(*PRODUCTS)
        cluster = self.take("create")[1]["cluster"]
        for _ in range(10):
            backup = self.start_base_backup()
            with self.load(cluster):
                base, _ = self.take("dump")
                self.proceed()
                earlier = moved(self.urls["bank"])
                folder, manifest = self.take_amid_commits()
            self.assert_not_restored("is not at the point", folder, {"bank": url_of(backup, "bank")})
            copies = self.recover(backup, manifest) | self.create_databases(self.spares, WITH_BINARY_LOGS)
            result = self.restore_point(folder, copies, f"--base={base}", *self.copy_binary_logs(*WITH_BINARY_LOGS))
            self.assertLessEqual(earlier, kept := self.assert_agree(copies), result)
        self.assert_not_restored("is not at the point", folder, {"bank": self.urls["bank"]})

        undone = moved(self.urls["bank"]) - kept
        self.switch_to(copies)

        def lost_everywhere():
            listed = self.ask("resource", "losses")["transactions"]
            return {each["xid"] for each in listed if len(each["lost"]) == len(PRODUCTS)}

        wait_for("the later commits are listed", lambda: lost_everywhere() == undone)
        self.confirm_as_advised(*PRODUCTS)
        self.assertEqual(kept | {self.write()}, self.assert_agree(copies))

    @only_in_full
    def test_replays_of_the_binary_log_to_its_end_lose_nothing(self):
        self.begin("bank", *WITH_BINARY_LOGS)
        with self.load(self.take("create")[1]["cluster"]):
            folders = [self.take("dump")[0] for _ in range(10)]
            self.proceed()
        for name in WITH_BINARY_LOGS:
            sql(self.urls[name], "INSERT INTO note VALUES ('é\r\nXA ROLLBACK X''61'',X'''',1\n# at 4\n')")
        # It prepares and commits an empty branch.
        subprocess.check_output([BINARY, "resource", "check", "--all", "--config=1.toml"], cwd=self.folder)
        flags = self.copy_binary_logs(*WITH_BINARY_LOGS)
        for folder in folders:
            copies = self.create_databases(self.spares, WITH_BINARY_LOGS)
            self.restore_point(folder, copies, "--to-end", *flags)
            for name, url in copies.items():
                self.assertTrue(contents(url) == contents(self.urls[name]), name)

    @only_in_full
    def test_production_goes_on_with_dumps_and_lists_what_a_database_outside_the_point_has_kept(self):
        self.begin("bank", "books", "shop")
        folder, arguments = self.arguments("dump", "bank", "shop")
        self.ask(*arguments)
        whole, half, _ = self.write("bank", "shop"), self.write("shop", "books"), self.write("books")
        wait_for("all have ended", lambda: not self.ask("tx", "list")["transactions"])
        self.restore_point(folder, copies := self.create_databases(self.spares, ["bank", "shop"]))
        self.switch_to(copies)
        self.wait_for_list({whole: [["bank", "shop"], []], half: [["shop"], ["books"]]})
        self.confirm_as_advised(*copies)
        self.write("bank", "shop")
        self.assertEqual(len(self.assert_agree(copies)), 2)

    @only_in_full
    def test_a_copy_beside_its_original_leaves_that_alone(self):
        self.begin("shop", "stock")
        trigger = "CREATE TRIGGER counts AFTER INSERT ON note FOR EACH ROW\nINSERT INTO {}`moved` VALUES (NEW.id)"
        collation = "SELECT @@collation_database"
        for name, url in self.urls.items():
            server = self.servers[PRODUCTS[name]]
            original, copy = url_of(server, name), {name: url_of(server, "beside")}
            sql(original, "CREATE DATABASE beside", f"ALTER DATABASE {name} COLLATE utf8mb4_bin")
            sql(url, f"INSERT INTO note VALUES ('{name}.note'), ('{name}.other')")
            sql(original, trigger.format(f"`{name}`."))
            self.assert_not_restored("the copy would use the original", self.take("dump")[0], copy)
            sql(original, "DROP TRIGGER counts", trigger.format(""), "ALTER DATABASE COLLATE utf8mb4_unicode_ci")
            folder, _ = self.take("dump")
            sql(original, "ALTER DATABASE COLLATE utf8mb4_general_ci")
            self.restore_point(folder, copy)
            self.assertEqual(sql(original, collation), [("utf8mb4_general_ci",)])
            self.assertEqual(contents(copy[name]), contents(original))
            sql(original, "DROP DATABASE beside")

    @only_in_full
    def test_a_point_that_misses_the_archive_fails(self):
        archive = Path(self.enterContext(tempfile.TemporaryDirectory()))
        archive.chmod(0o777)
        settings = "archive_mode=on", f"archive_command=test ! -e {archive}/full && sleep 1 && cp %p {archive}/%f"
        self.servers = self.servers | {"postgres": self.enterContext(Server("postgres", *settings))}
        self.begin("bank")
        lsn = self.take("create")[1]["databases"]["bank"]["lsn"]
        ((segment,),) = sql(self.urls["bank"], f"SELECT pg_walfile_name('{lsn}')")
        self.assertTrue((archive / segment).exists())
        (archive / "full").touch()
        folder, arguments = self.arguments("create")
        self.assert_refused("the archive fails", *arguments)
        self.assertFalse(folder.exists())
        self.assertEqual(sum("log positions" in record["action"] for record in self.ask("audit")), 1)

    def test_no_dump_is_taken_or_loaded_through_a_pooler(self):
        self.begin("bank")
        (self.files / "pooled").write_text(start_pgbouncer(self.stack, self.urls["bank"]))
        self.assert_refused("through a pooler", *self.arguments("dump")[1], f"--dsn-file=bank={self.files}/pooled")
        copy = self.create_databases(self.spares, ["bank"])["bank"]
        self.assert_not_restored("through a pooler", self.take("dump")[0], {"bank": start_pgbouncer(self.stack, copy)})

    @only_in_full
    def test_commits_do_not_wait_while_mariadb_reads_its_binary_log(self):
        """The program reports its snapshot only after that, and here only after a commit."""
        self.servers = self.servers | {"mariadb": self.enterContext(Server("mariadb", "log-bin=log", "sync-binlog=1"))}
        sql(self.servers["mariadb"].url, f"GRANT ALL ON *.* TO app IDENTIFIED BY '{PASSWORD}'")
        self.begin("bank", "shop")
        filler = ["CREATE TABLE filler (text longtext)", "SET binlog_format = ROW"]
        sql(self.urls["shop"], *filler, *["INSERT INTO filler VALUES (REPEAT('x', 1e7))"] * 30, "DROP TABLE filler")
        started, committed, messages = (self.files / it for it in ("started", "committed", "messages"))
        dump = f'touch {started}; {shutil.which("mariadb-dump")} "$@" 2> {messages}'
        late = f"{dump}; until [ -e {committed} ]; do sleep 0.05; done; cat {messages} >&2; exit"
        with ThreadPoolExecutor() as pool:
            taken = pool.submit(self.take, "dump", self.wrap("shop", "mariadb-dump", late), "--max-pause=5s")
            wait_for("commits are paused", started.exists)
            self.write()
            committed.touch()
        folder, manifest = taken.result()
        self.assertEqual(manifest["attempts"], 1)
        self.restore_point(folder, copies := self.create_databases(self.spares, self.urls))
        self.assertEqual(len(self.assert_agree(copies)), 1)

    def test_servers_that_others_have_recovered(self):
        self.begin("bank", "shop")
        backups = [self.start_base_backup() for _ in range(2)]
        base, first = self.take("dump")
        with self.load():
            folder, manifest = self.take_amid_commits()
        spoiled, copies = (self.recover(backup, manifest) for backup in backups)
        sql(spoiled["bank"], "SELECT pg_promote()")
        sql(spoiled["bank"], *(f"COMMIT PREPARED '{name}'" for (name,) in prepared(spoiled["bank"])))
        self.assert_not_restored("is half done", folder, spoiled)

        sql(copies["bank"], "SELECT pg_promote()", "CHECKPOINT")
        backups[1].crash()
        self.restore_point(base, shop := self.create_databases(self.spares, ["shop"]))
        self.copy_binary_logs("shop")
        begin, end = (each["databases"]["shop"]["binary_log"] for each in (first, manifest))
        files = sorted(it for it in (self.files / "logs-shop").iterdir() if begin["file"] <= it.name <= end["file"])
        positions = [f"--start-position={begin['position']}", f"--stop-position={end['position']}"]
        client = ["mariadb", "--no-defaults", "--user=root", "--host=127.0.0.1", f"-P{self.spares['mariadb'].port}"]
        # The server would refuse the old GTIDs.
        sql(self.spares["mariadb"].url, "SET GLOBAL gtid_strict_mode = 0")
        self.addCleanup(sql, self.spares["mariadb"].url, "SET GLOBAL gtid_strict_mode = 1")
        subprocess.run(client, input=subprocess.check_output(["mariadb-binlog", *positions, *files]), check=True)
        self.restore_point(folder, copies | shop, "--replayed=shop")
        self.assert_agree(copies | shop)

    def test_a_report_reads_snapshots_that_agree(self):
        self.begin("bank", "books")
        query = "BEGIN ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT '${}'; SELECT count(*) FROM moved"
        reads = [f'psql -XAtq {url} -c "{query.format("SNAPSHOT_" + it.upper())}"' for it, url in self.urls.items()]
        run = [BINARY, "point", "run", *self.urls, "--config=1.toml", f"--node={self.addresses[1]}", "--", "sh", "-c"]
        with self.load():
            done = subprocess.run([*run, "; sleep 1; ".join(reads) + "; exit 7"], cwd=self.folder, capture_output=True)
        self.assertEqual(done.returncode, 7, done)
        bank, books = map(int, done.stdout.split())
        self.assertTrue(0 < bank == books < len(moved(self.urls["books"])), done)

    @only_in_full
    def test_options_sagas_the_audit_and_the_metrics(self):
        self.begin("bank", "books", "shop")
        sql(self.urls["shop"], "CREATE PROCEDURE answer() SQL SECURITY INVOKER SELECT 42")
        saga = self.client.saga("order 7", time_limit=3600)
        saga.step("approval", b"")
        xid = saga.start().xid
        (self.files / "own").write_text(f"\ufeff{self.urls['bank'].replace('postgres@', 'postgres:hidden@')}\r\n")
        record = f'echo "$@" >> {self.files}/lines; sleep 1.5'
        flags = [self.wrap("bank", "pg_dump", record), self.wrap("shop", "mariadb-dump", record)]
        flags += ["--option=bank=--jobs=2", "--option=books=--format=plain", "--option=shop=--ignore-table=shop.note"]
        folder, arguments = self.arguments("dump")
        done = self.command(*arguments, *flags, f"--dsn-file=bank={self.files}/own", "--reason=nightly")
        self.assertTrue(b"written so far: bank" in done.stderr and b"lists 1 saga" in done.stdout, done)
        self.assertNotRegex((self.files / "lines").read_text(), f"hidden|{PASSWORD[:7]}")
        self.assertEqual(folder.stat().st_mode & 0o777, 0o700)
        self.restore_point(folder, copies := self.create_databases(self.spares, self.urls), "--option=bank=--jobs=2")
        self.assertEqual([len(moved(url)) for url in copies.values()], [1] * 3)
        self.assertEqual(sql(copies["shop"], "CALL answer()"), [(42,)])
        self.assertNotIn(("note",), sql(copies["shop"], "SHOW TABLES"))

        def age(kind):
            text = self.nodes.read_metrics(1)
            return time.time() - float(re.search(rf'last_{kind}_timestamp_seconds{{resource="shop"}} (\S+)', text)[1])

        wait_for("the metric has the dump", lambda: age("dump") < 600 < age("point"))
        self.assertRegex(str(self.ask("audit")), "nightly.*dumped bank, books, shop at|shop at the point.*nightly")
        self.assertEqual(self.take("create")[1]["open_sagas"], [{"xid": str(xid), "key": "order 7"}])
        wait_for("the metric has the point", lambda: age("point") < 600)

    @only_in_full
    def test_mistakes_are_reported_before_any_pause(self):
        self.begin("bank", "shop", "stock")
        sql(self.urls["bank"], "CREATE USER weak")
        for name in ("shop", "stock"):
            sql(self.servers[PRODUCTS[name]].url, "CREATE USER weak", f"GRANT SELECT ON {name}.note TO weak")
        sql(self.servers["mysql"].url, "GRANT REPLICATION CLIENT ON *.* TO weak")
        sql(self.urls["bank"], "ALTER TABLE note ENABLE ROW LEVEL SECURITY", "GRANT pg_read_all_data TO weak")
        for name, url in self.urls.items():
            (self.files / f"weak-{name}").write_text(re.sub("//.*@", "//weak@", url))
        (self.files / "other").write_text(self.spares["postgres"].url)
        token = self.ask("token", "create", "anna", "--role=operator")["token"]
        for verb, flag, why in [
            ("dump", "bnak", 'there is no database "bnak"'),
            ("dump", "approval", 'there is no database "approval"'),
            ("dump", "bank", "bank is named twice"),
            ("dump", f"--token={token}", "may not"),
            ("dump", "--max-pause=6s", "from 1 to 5000 ms"),
            ("dump", f"--programs=bank={self.files}", "or newer is not in"),
            ("dump", f"--programs=stock={Path(shutil.which('mariadb-dump')).parent}", "MySQL's mysqldump is not in"),
            ("dump", "--option=bank=--no-such-option", "no-such-option"),
            ("dump", "--option=shop=--no-such-option", "no-such-option"),
            ("dump", "--option=stock=--source-data=2", "leave out the option --source-data"),
            ("dump", "--option=books=--no-owner", "not among the resources"),
            ("dump", f"--dsn-file=bank={self.files}/other", "leads to another database"),
            ("dump", f"--dsn-file=bank={self.files}/weak-bank", "give the role BYPASSRLS"),
            ("create", f"--dsn-file=bank={self.files}/weak-bank", "GRANT EXECUTE"),
            ("dump", f"--dsn-file=shop={self.files}/weak-shop", "BINLOG MONITOR"),
            ("dump", f"--dsn-file=stock={self.files}/weak-stock", "may not see all tables, triggers, routines"),
        ]:
            with self.subTest(flag):
                self.assert_refused(why, *self.arguments(verb)[1], flag)
        self.assertEqual((self.count_pauses(), list((self.files / "points").iterdir())), (0, []))
        self.take("create")
        wait_for("a pause would be in the log", self.count_pauses)

    def count_pauses(self):
        return sum(self.nodes.log(node).count("paused the commits") for node in self.nodes.processes)

    @only_in_full
    def test_a_run_that_fails_or_dies_leaves_no_backup_and_no_pause(self):
        self.begin("bank", "shop")
        self.assert_refused(
            "disk full", *self.arguments("dump")[1], self.wrap("bank", "pg_dump", "echo disk full >&2; exit 1")
        )
        for stop, left in ((signal.SIGTERM, "*"), (signal.SIGKILL, "[!.]*")):
            hangs = self.wrap("shop", "mariadb-dump", f"touch {self.files}/{stop}; exec sleep 10")
            command = [BINARY, *self.arguments("dump")[1], hangs, f"--node={self.addresses[1]}"]
            process = start(self.stack, command, cwd=self.folder)
            wait_for("commits are paused", (self.files / str(stop)).exists)
            process.send_signal(stop)
            self.assertNotEqual(process.wait(LIMIT), 0)
            self.write()
            self.assertEqual(list(self.files.glob(f"points/{left}")), [])
        self.assertEqual(list(self.files.rglob("manifest.json")), [])

    @only_in_full
    def test_a_transaction_that_prevents_the_point_is_named(self):
        """Its commit waits for a synchronous standby that is not there."""
        self.begin("bank", "shop")
        bank, reload = self.urls["bank"], "SELECT pg_reload_conf()"
        transaction = self.client.transaction()
        name = f"verdict:{self.take('create')[1]['cluster']}:{transaction.xid}:1"
        try:
            sql(bank, "ALTER SYSTEM SET synchronous_standby_names = 'missing'", reload)
            wait_for("the setting applies", lambda: sql(bank, "SHOW synchronous_standby_names") == [("missing",)])
            work = ["SET synchronous_commit = local", "BEGIN", "INSERT INTO note VALUES ('')"]
            sql(bank, *work, f"PREPARE TRANSACTION '{name}'")
            transaction.add("bank", b"")
            self.assertTrue(transaction.commit())
            why = f"after attempt 2: transaction {transaction.xid} is committed, and still prepared in bank"
            self.assert_refused(why, *self.arguments("dump")[1], "--attempts=2", "--max-pause=2s")
            self.ask(*self.arguments("dump", "shop")[1])
        finally:
            sql(bank, "ALTER SYSTEM RESET synchronous_standby_names", reload)
        self.take("dump")


if __name__ == "__main__":
    unittest.main()
