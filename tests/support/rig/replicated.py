"""Databases with replicas, behind an address that follows the primary. Each has a table `moved`."""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import psycopg
import pymysql

from . import queries
from .proxy import Proxy
from .servers import MYSQL_PROGRAMS, Server
from .waits import LIMIT, wait_for

TABLE = "CREATE TABLE moved (id varchar(40) PRIMARY KEY)"


class Replicated:
    def __init__(self, stack):
        self.stack = stack
        self.primary = self.start_primary()
        self.address = Proxy(self.primary.port)
        self.url = self.url_of(self.address)

    def start(self, *arguments):
        return self.stack.enter_context(Server(*arguments))

    def sql(self, server, *statements):
        """As the administrator."""
        return queries.sql(server.url, *statements)

    def connect(self, server):
        """As the application."""
        return queries.connect(self.url_of(server), autocommit=False)

    def prepared(self):
        return queries.prepared(self.primary.url)

    def rows(self):
        return {row[0] for row in self.sql(self.primary, "SELECT id FROM moved")}

    def lead_to(self, server):
        self.primary = server
        self.address.move_to(server.port)

    @contextlib.contextmanager
    def down(self, server, is_clean=True):
        with server.down(is_clean):
            yield

        def answers():
            with contextlib.suppress(psycopg.OperationalError, pymysql.OperationalError):
                return self.sql(server, "SELECT 1")

        wait_for("the server answers", answers, LIMIT)

    def restart(self, server, is_clean=True):
        with self.down(server, is_clean):
            pass


class Postgres(Replicated):
    product = "postgres"

    def start_empty(self):
        return self.start(self.product)

    def start_primary(self):
        server = self.start_empty()
        self.sql(server, TABLE, "CREATE TABLE other (id int)")
        return server

    def url_of(self, server):
        return f"postgres://postgres@127.0.0.1:{server.port}/postgres"

    def admin_url_of(self, server):
        return self.url_of(server)

    def start_replica(self):
        replica = self.start("postgres", f"--standby-of={self.primary.url}")
        self.catch_up(replica)
        return replica

    def catch_up(self, replica):
        ((position,),) = self.sql(self.primary, "SELECT pg_current_wal_flush_lsn()")
        has_replayed = f"SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{position}'"
        wait_for("the standby has caught up", lambda: self.sql(replica, has_replayed), LIMIT)

    def wait_for_replica(self, replica):
        """From now on, commits wait for it."""
        self.sql(self.primary, "ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()")
        is_waited_for = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
        wait_for("the standby is synchronous", lambda: self.sql(self.primary, is_waited_for), LIMIT)

    def cut_off(self, replica):
        self.sql(replica, "ALTER SYSTEM SET primary_conninfo = ''", "SELECT pg_reload_conf()")
        wait_for("it receives nothing", lambda: not self.sql(replica, "SELECT FROM pg_stat_wal_receiver"), LIMIT)

    def promote(self, replica):
        """With the checkpoint that Patroni forces. Other work uses lost numbers again before the nodes look."""
        self.sql(replica, "SELECT pg_promote()", "CHECKPOINT", *["INSERT INTO other VALUES (1)"] * 100)

    def run(self, *program, input=None):
        """Runs a client program of PostgreSQL on the primary, and returns its output."""
        command = [*program, f"--dbname={self.url_of(self.primary)}"]
        return subprocess.run(command, input=input, stdout=subprocess.PIPE, check=True).stdout

    def client_command(self):
        """It runs the statement that follows it, and prints only the values. Debian's wrapper of psql starts slowly."""
        ((programs,),) = self.sql(self.primary, "SELECT setting FROM pg_config WHERE name = 'BINDIR'")
        return [f"{programs}/psql", "-XAtq", self.url_of(self.primary), "-c"]

    def dump(self):
        return self.run("pg_dump", "--format=custom")

    def load(self, server, dump, replaces=False):
        command = ["pg_restore", *["--clean"] * replaces, f"--dbname={self.url_of(server)}"]
        subprocess.run(command, input=dump, check=True, timeout=LIMIT)

    def recreate_database(self):
        other = queries.url_of(self.primary, "template1")
        queries.sql(other, "DROP DATABASE postgres (FORCE)", "CREATE DATABASE postgres")

    def copy_disk(self):
        """A standby that receives nothing more has the files of a base backup."""
        self.cut_off(copy := self.start_replica())
        return copy

    def restore_disk(self, copy, writes_past=False):
        """With `writes_past`, the copy first uses the lost numbers and log positions again, at another port."""
        ((position,),) = self.sql(self.primary, "SELECT pg_current_wal_lsn() + 1000000")
        self.primary.stop()
        with self.down(copy, is_clean=False):
            (copy.data / "standby.signal").unlink()
        if writes_past:
            self.sql(copy, *["INSERT INTO other VALUES (1)"] * 300)
            while self.sql(copy, f"SELECT 1 WHERE pg_current_wal_lsn() < '{position}'"):
                self.sql(copy, "SELECT pg_switch_wal()", "INSERT INTO other VALUES (1)")
            self.restart(copy)
        self.lead_to(copy)

    def switch_over(self, replica):
        pid_file = self.primary.data / "postmaster.pid"
        # A fast shutdown sends the standby all of the log.
        os.kill(int(pid_file.read_text().split()[0]), signal.SIGINT)
        wait_for("the primary has stopped", lambda: not pid_file.exists(), LIMIT)
        self.promote(replica)
        self.lead_to(replica)
        return self.start_replica()

    def sessions_in_transactions(self, server):
        return self.sql(server, "SELECT pid FROM pg_stat_activity WHERE state = 'idle in transaction'")

    def sessions(self, server):
        return self.sql(server, "SELECT pid FROM pg_stat_activity")


class MariaDb(Replicated):
    product, numbers = "mariadb", itertools.count(1)
    follow = "CHANGE MASTER TO master_host = '127.0.0.1', master_port = {}, master_user = 'root', {}"
    position, status, replica = ("master_log_file = '{}', master_log_pos = {}", "SHOW MASTER STATUS", "SLAVE")
    wait = "SELECT MASTER_POS_WAIT('{}', {}, 60)"
    replica_errors = "SHOW SLAVE STATUS"
    settings = ("log-bin=log", "log-slave-updates", "sync-binlog=1")
    client_program, dump_program = "mariadb", "mariadb-dump"

    def start_server(self):
        return self.start(self.product, *self.settings, f"server-id={next(self.numbers)}")

    def start_empty(self):
        server = self.start_server()
        # Unlike root, this user cannot write to a server that is read-only.
        user = ["CREATE USER app", "GRANT ALL ON bank.* TO app", "GRANT PROCESS ON *.* TO app", *self.grants()]
        self.sql(server, "CREATE DATABASE bank", *user)
        return server

    def start_primary(self):
        self.sql(server := self.start_empty(), "USE bank", TABLE)
        return server

    def grants(self):
        return ["GRANT BINLOG MONITOR ON *.* TO app"]

    def url_of(self, server):
        return f"mysql://app@127.0.0.1:{server.port}/bank"

    def admin_url_of(self, server):
        return f"{server.url}bank"

    def rows(self):
        return {row[0] for row in self.sql(self.primary, "SELECT id FROM bank.moved")}

    def start_replica(self):
        """It replays the whole log, which each server has."""
        replica = self.start_server()
        self.replicate(replica, self.sql(self.primary, "SHOW BINARY LOGS")[0][0], 4)
        self.catch_up(replica)
        return replica

    def seed_replica(self, server):
        """Starts from a dump, because a log cannot always be replayed across a crash. Nothing may write meanwhile."""
        position = self.sql(self.primary, self.status)[0]
        self.load(server, self.dump())
        self.replicate(server, *position)

    def command_of(self, program, server):
        return [program, "--no-defaults", "--host=127.0.0.1", f"--port={server.port}", "--user=root", "bank"]

    def client_command(self):
        return [*self.command_of(self.client_program, self.primary), "--skip-column-names", "--execute"]

    def dump(self):
        command = [*self.command_of(self.dump_program, self.primary), "--single-transaction"]
        return subprocess.check_output(command, timeout=LIMIT)

    def load(self, server, dump, replaces=False):
        """These dumps always replace the tables."""
        subprocess.run(self.command_of(self.client_program, server), input=dump, check=True, timeout=LIMIT)

    def recreate_database(self):
        self.sql(self.primary, "DROP DATABASE bank", "CREATE DATABASE bank")

    def copy_disk(self):
        """As a snapshot of the volume, it has the files of one moment."""
        copy = Path(self.stack.enter_context(tempfile.TemporaryDirectory()), "data")
        with self.primary.frozen():
            subprocess.run(["cp", "--archive", self.primary.data, copy], check=True)
        return copy

    def restore_disk(self, copy):
        with self.down(self.primary, is_clean=False):
            shutil.rmtree(self.primary.data)
            copy.rename(self.primary.data)

    def replicate(self, replica, *position):
        follow = self.follow.format(self.primary.port, self.position.format(*position))
        self.sql(replica, "SET GLOBAL read_only = 1", follow, f"START {self.replica}")

    def catch_up(self, replica):
        ((waited,),) = self.sql(replica, self.wait.format(*self.sql(self.primary, self.status)[0]))
        assert waited is not None and waited >= 0, self.sql(replica, self.replica_errors)

    def cut_off(self, replica):
        self.sql(replica, f"STOP {self.replica}")

    def promote(self, replica):
        self.sql(replica, f"STOP {self.replica}", f"RESET {self.replica} ALL", "SET GLOBAL read_only = 0")

    def switch_over(self, replica):
        """The former primary becomes the replica, so every second call is a failback."""
        former = self.primary
        self.sql(former, "SET GLOBAL read_only = 1")
        for (session,) in self.sql(former, "SELECT id FROM information_schema.PROCESSLIST WHERE user = 'app'"):
            with contextlib.suppress(pymysql.OperationalError):
                self.sql(former, f"KILL {session}")
        self.catch_up(replica)
        position = self.sql(replica, self.status)[0]
        self.promote(replica)
        self.lead_to(replica)
        self.replicate(former, *position)
        return former

    def sessions_in_transactions(self, server):
        # The server refreshes this table only after 100 ms without a read.
        time.sleep(0.2)
        return self.sql(server, "SELECT trx_mysql_thread_id FROM information_schema.INNODB_TRX")

    def sessions(self, server):
        return self.sql(server, "SELECT id FROM information_schema.PROCESSLIST")


class Mysql(MariaDb):
    product = "mysql"
    follow = "CHANGE REPLICATION SOURCE TO source_host = '127.0.0.1', source_port = {}, source_user = 'root', {}"
    position, status, replica = ("source_log_file = '{}', source_log_pos = {}", "SHOW BINARY LOG STATUS", "REPLICA")
    wait = "SELECT SOURCE_POS_WAIT('{}', {}, 60)"
    replica_errors = "SELECT last_error_message FROM performance_schema.replication_applier_status_by_worker"
    settings = ("log-bin=log", "gtid-mode=OFF")
    client_program, dump_program = f"{MYSQL_PROGRAMS}/mysql", f"{MYSQL_PROGRAMS}/mysqldump"

    def grants(self):
        return [
            "GRANT XA_RECOVER_ADMIN, REPLICATION CLIENT ON *.* TO app",
            "GRANT SELECT ON performance_schema.* TO app",
        ]
