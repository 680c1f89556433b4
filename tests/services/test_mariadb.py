"""Branches that have left their session in MariaDB, by the mode that replays a binary log.

Usage: python test_mariadb.py PATH_OF_THE_VERDICT_BINARY
"""

import contextlib
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from gateway import Gateway
from rig.cluster import Cluster
from rig.replicated import MariaDb
from rig.tiers import only_in_full
from rig.waits import wait_for
from shop import LANGUAGES, Database, Program, call, new_tag, write

CHECKSUM = "CHECKSUM TABLE bank.line, bank.stock, bank.verdict_branches"


@only_in_full
class Released(unittest.TestCase):
    def test_a_replica_a_replay_and_a_crash_have_the_same_rows(self):
        stack = self.enterContext(contextlib.ExitStack())
        servers = MariaDb(stack)
        primary, replica = servers.primary, servers.start_replica()
        bank = Database("bank", f"mysql://root@127.0.0.1:{primary.port}/bank")
        cluster = stack.enter_context(Cluster({"bank": bank.url}))
        logs = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        programs = [Program(each, bank, cluster.addresses, logs / each) for each in LANGUAGES]
        for program in programs:
            stack.callback(program.kill)
        caller, tag = [program.wait() for program in programs][0], new_tag()

        def order(number):
            # The result depends on the order of the commits.
            change = {"sql": f"UPDATE stock SET items = MOD(items * 3 + {number}, 1000003) WHERE id = {number % 2}"}
            steps = [call(programs[number % len(programs)].http, write(tag), change)]
            return caller.begin(*steps, *[{"fail": "no"}] * (number % 7 == 0), attempts=10).end

        with ThreadPoolExecutor(4) as pool:
            self.assertEqual(list(pool.map(order, range(70))).count("committed"), 60)

        # A sweep finds this branch, whose row must not name the pooled connection.
        for service in programs:
            with Gateway(service, lambda forward: forward() and forward()) as gateway:
                self.assertEqual(caller.begin(call(gateway.http, write(tag)), {"sleep_ms": 1600}).end, "committed")
        wait_for("the repeated requests are rolled back", lambda: not bank.prepared())
        self.assertEqual(bank.sql("SHOW GLOBAL STATUS LIKE 'Com_kill'"), [("Com_kill", "0")])

        with Gateway(programs[-1], lambda forward: [forward(), primary.crash()][0]) as gateway:
            self.assertEqual(caller.begin(call(gateway.http, write(tag))).end, "committed")
        wait_for("the branch has survived the crash", lambda: bank.lines(tag) == 61 + len(programs))

        servers.sql(replica, "STOP SLAVE", "START SLAVE")
        servers.catch_up(replica)
        replayed = servers.start_server()
        login = ["--no-defaults", "--host=127.0.0.1", "--user=root"]
        files = [row[0] for row in servers.sql(primary, "SHOW BINARY LOGS")]
        log = subprocess.check_output(["mariadb-binlog", *login, f"--port={primary.port}", "-R", *files])
        subprocess.run(["mariadb", *login, f"--port={replayed.port}", "--binary-mode"], input=log, check=True)
        for copy in (replica, replayed):
            self.assertEqual(servers.sql(copy, CHECKSUM), servers.sql(primary, CHECKSUM))
            self.assertEqual(servers.sql(copy, "XA RECOVER"), [])


if __name__ == "__main__":
    unittest.main()
