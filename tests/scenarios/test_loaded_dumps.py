"""PostgreSQL goes back in ways that its log does not show, and `verdict resource repair` makes the books agree.

Usage: python test_loaded_dumps.py PATH_OF_THE_VERDICT_BINARY [TEST...]
"""

import contextlib
import json
import re
import subprocess
import time
import unittest

from failovers import Failovers, wait_for
from rig import BINARY, replicated
from rig.proxy import Proxy
from rig.tiers import only_in_full

MARKER = "SELECT at_ms FROM verdict_cluster.marker"


@only_in_full
class Marked(Failovers):
    def sql(self, *statements):
        return self.bank.sql(self.bank.primary, *statements)

    def transfer_and_wait(self):
        """Returns when the leader has written a marker after it."""
        key = self.transfer()
        wait_for("it has ended", lambda: not self.ask("tx", "list")["transactions"])
        time.sleep(2)
        return key

    def transfer_some(self):
        """The first one is too close to a copy from just before. The others are proven to be missing there."""
        return self.transfer_and_wait(), {self.transfer() for _ in range(2)} | {self.transfer_and_wait()}

    def dump(self, *flags):
        return self.bank.run("pg_dump", "--format=custom", *flags)

    def load(self, dump):
        self.bank.run("pg_restore", "--clean", "--exit-on-error", input=dump)

    def wait_for_losses(self, lost, unclear=frozenset(), either=None):
        """A new leader writes a marker at once, which can prove the loss of `either`."""

        def listed():
            transactions = self.ask("resource", "losses")["transactions"]
            found = [{it["key"] for it in transactions if it[state]} for state in ("lost", "unclear")]
            return found[0] - {either}, found[1] - {either}, either is None or either in set.union(*found)

        with contextlib.suppress(AssertionError):
            wait_for("the losses are listed", lambda: listed() == (lost, unclear, True))
        self.assertEqual(listed(), (lost, unclear, True))

    def go_back_to_a_copy_that_has_worked_elsewhere(self, copy):
        """It writes more log and uses more numbers than it has lost, and starts once more on the same timeline."""
        self.bank.primary.stop()
        (copy.data / "standby.signal").unlink()
        copy.crash()
        self.bank.sql(copy, *["INSERT INTO other SELECT generate_series(1, 1000)"] * 100)
        copy.crash()
        self.bank.lead_to(copy)


class LoadedDumps(Marked):
    def test_a_dump_that_is_loaded_in_place_is_noticed_and_a_later_one_revises_the_list(self):
        self.begin()
        self.transfer_and_wait()
        older = self.dump()
        first, middle = self.transfer_some()
        newer = self.dump()
        second, last = self.transfer_some()
        self.load(older)
        self.wait_for_losses(middle | {second} | last, either=first)
        self.assertIn("bank has lost ", self.doctor())
        self.load(newer)
        self.wait_for_losses(last, either=second)
        self.transfer_and_wait()
        self.wait_for_losses(last, either=second)

    def test_nothing_counts_as_kept_while_the_tables_are_gone_or_a_dump_has_left_the_marker(self):
        self.begin()
        kept = self.transfer_and_wait()
        whole, public = self.dump(), self.dump("--table=public.*")
        first, later = self.transfer_some()
        self.load(public)
        self.wait_for_losses(set(), {kept, first} | later)
        self.sql("DROP SCHEMA verdict_cluster CASCADE", "DROP TABLE moved, other")
        time.sleep(2)
        self.assertEqual(self.sql("SELECT to_regnamespace('verdict_cluster')"), [(None,)])
        self.bank.run("pg_restore", "--exit-on-error", input=whole)
        self.wait_for_losses(later, either=first)

    def test_a_copy_that_has_written_past_its_original_is_noticed(self):
        self.begin()
        self.transfer_and_wait()
        copy = self.take_backup()
        keys = {self.transfer() for _ in range(30)}
        wait_for("they have ended", lambda: not self.ask("tx", "list")["transactions"])
        self.go_back_to_a_copy_that_has_worked_elsewhere(copy)
        wait_for("they are listed", lambda: set.union(*self.listed()))
        self.assertEqual(set.union(*self.listed()), keys)

    def test_migrations_and_idle_times_raise_no_alarm_and_write_nothing(self):
        self.begin()
        self.transfer_and_wait()
        marker = self.sql(MARKER)
        swap = ["CREATE TABLE new (LIKE moved INCLUDING ALL)", "DROP TABLE moved", "ALTER TABLE new RENAME TO moved"]
        self.sql(*swap, "VACUUM FULL", "TRUNCATE other")
        time.sleep(3)
        self.assertEqual(self.sql(MARKER), marker)
        self.sql("DROP SCHEMA verdict_cluster CASCADE")
        for _ in range(2):
            self.transfer_and_wait()
        self.assertGreater(self.sql(MARKER), marker)
        self.assertEqual(self.listed(), (set(), set()))
        self.assertIn("no problems found", self.doctor())

    def test_the_list_is_not_empty_the_moment_that_a_dump_is_loaded(self):
        self.begin()
        self.transfer_and_wait()
        dump = self.dump()
        self.transfer_and_wait()
        self.load(dump)
        self.assertNotIn(b"no lost commits", self.command("resource", "losses").stdout)

    def test_the_marker_is_not_published_and_a_crash_then_raises_no_alarm(self):
        self.begin()
        self.transfer_and_wait()
        self.sql("CREATE PUBLICATION everything FOR ALL TABLES")
        self.transfer_and_wait()
        self.assertEqual(self.sql("SELECT DISTINCT schemaname FROM pg_publication_tables"), [("public",)])
        self.bank.primary.crash()
        self.wait_for_sweep()
        for _ in range(2):
            self.transfer_and_wait()
        self.assertEqual(self.listed(), (set(), set()))
        dump = self.dump()
        first, later = self.transfer_some()
        self.load(dump)
        self.wait_for_losses(later, either=first)


class WithARestrictedRole(replicated.Postgres):
    """The nodes and the application may not create a schema."""

    def start_primary(self):
        server = super().start_primary()
        self.sql(server, "CREATE ROLE app LOGIN", "GRANT ALL ON moved TO app")
        return server

    def url_of(self, server):
        url = super().url_of(server)
        return url.replace("postgres@", "app@") if isinstance(server, Proxy) else url


class WithoutAMarker(Marked):
    kind = WithARestrictedRole

    def follow_advice(self):
        advice = wait_for("doctor advises", lambda: re.search("unclear: run `(.*?)`", self.doctor()))
        self.sql(advice[1])
        for _ in range(2):
            self.transfer_and_wait()

    def test_a_restart_lists_nothing_and_after_a_restore_all_is_unclear(self):
        self.begin()
        keys = {self.transfer_and_wait()}
        self.bank.primary.crash()
        self.wait_for_sweep()
        keys.add(self.transfer_and_wait())
        self.assertEqual(self.listed(), (set(), set()))

        copy = self.take_backup()
        keys.add(self.transfer_and_wait())
        self.go_back_to_a_copy_that_has_worked_elsewhere(copy)
        self.wait_for_losses(set(), keys)

    def test_a_loaded_dump_is_noticed_and_the_advice_of_doctor_raises_no_alarm(self):
        self.begin()
        dump, key = self.dump("--table=public.*"), self.transfer_and_wait()
        self.load(dump)
        self.wait_for_losses(set(), {key})
        (repaired,) = self.ask("resource", "losses")["transactions"]
        self.confirm()
        self.follow_advice()

        self.bank.run("pg_restore", "--clean", "--no-owner", "--no-acl", input=self.dump())
        self.sql("GRANT ALL ON moved TO app")
        wait_for("the commits are unclear", lambda: self.metric("lost_commits") == 2)
        # Nothing shows the age of this dump, so it may lack the repair too.
        (bank,) = self.ask("resource", "losses")["databases"]
        periods = [(it["first_ms"], it["last_ms"]) for it in bank["unclear_periods"]]
        self.assertEqual(periods, [(repaired["decided_ms"], repaired["decided_ms"])])
        self.confirm()
        self.transfer_and_wait()
        loaded = self.sql(MARKER)
        self.follow_advice()
        self.assertGreater(self.sql(MARKER), loaded)
        self.assertEqual(self.listed(), (set(), set()))


class Repairs(Marked):
    def repair(self, script):
        nodes = f"--node={','.join(self.addresses.values())}"
        command = [BINARY, "resource", "repair", "bank", nodes, "--output=json", "--", "sh", "-c", script]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=self.files)
        return done.returncode, json.loads(done.stdout or done.stderr)

    def test_a_repair_goes_on_where_it_has_failed_and_is_listed_again_if_a_restore_undoes_it(self):
        self.begin()
        self.transfer_and_wait()
        first, second = self.take_backup(), self.take_backup()
        keys = [self.transfer() for _ in range(3)]
        self.wait_for_sweep()
        self.fail_over(first)
        self.wait_for_list(keys)

        insert = "INSERT INTO moved VALUES ('$VERDICT_TRANSACTION_KEY')"
        program = f'cat >> input; echo $VERDICT_REPAIR_KEY >> keys; psql {self.bank.url} -c "{insert}"'
        code, report = self.repair(f'[ "$VERDICT_TRANSACTION_KEY" != {keys[1]} ] || exit 3; {program}')
        self.assertEqual((code, report["repaired"], len(report["failed"])), (1, 2, 1))
        self.assertEqual((self.listed(), self.metric("identity_unconfirmed")), (({keys[1]}, set()), 1))
        self.ask("cluster", "transfer-leader")
        self.assertEqual(self.repair(program), (0, {"repaired": 1, "resumed_sagas": 0, "failed": [], "remaining": []}))
        self.assertEqual(self.repair("exit 1")[0], 0)
        self.assertEqual(self.bank.rows(), self.shop.rows())
        self.assertIn("no problems found", self.doctor())
        self.assertEqual(self.count_actions("whose losses are repaired"), 1)
        given = [json.loads(line) for line in (self.files / "input").read_text().splitlines()]
        self.assertEqual([it["key"] for it in given], [keys[0], keys[2], keys[1]])
        self.assertEqual([given[0][state][0]["resource"] for state in ("lost", "kept")], ["bank", "shop"])

        self.fail_over(second)
        wait_for("the repairs are in doubt", lambda: self.metric("lost_commits") == 3)
        self.assertEqual(self.repair(program)[1]["repaired"], 3)
        self.assertEqual(self.bank.rows(), self.shop.rows())
        self.assertEqual(len(set((self.files / "keys").read_text().split())), 6)

    def test_a_lost_repair_is_not_handed_to_the_program(self):
        self.begin()
        self.transfer_and_wait()
        first, second = self.take_backup(), self.take_backup()
        key = self.transfer_and_wait()
        self.fail_over(first)
        self.wait_for_list([key])
        self.assertEqual(self.repair("echo $VERDICT_REPAIR_KEY > key")[0], 0)
        with self.client.atomic((self.files / "key").read_text().strip()) as repair:
            for name, db in self.connect_both(self.stack).items():
                repair.enlist_database(name, db)
                db.execute("INSERT INTO other VALUES (1)")
        self.wait_for_sweep()
        self.fail_over(second)
        wait_for("both are listed", lambda: self.metric("lost_commits") == 2)
        self.assertEqual(self.repair("echo $VERDICT_TRANSACTION_KEY >> given")[0], 0)
        self.assertEqual((self.files / "given").read_text().split(), [key])

    def test_no_program_runs_while_another_database_of_the_transaction_does_not_reply(self):
        self.begin()
        replica, key = self.take_backup(), self.transfer_and_wait()
        self.fail_over(replica)
        self.wait_for_list([key])
        self.shop.primary.stop()
        wait_for("shop is unclear", lambda: self.ask("resource", "losses")["transactions"][0]["unclear"])
        code, report = self.repair("touch ran")
        self.assertIn("shop does not reply", report["detail"])
        self.assertTrue(code and not (self.files / "ran").exists())


if __name__ == "__main__":
    unittest.main()
