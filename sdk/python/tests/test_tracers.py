"""Runs traced.py under the real launchers of Datadog and OpenTelemetry. No span leaves its process.

Usage: python test_tracers.py PATH_OF_THE_VERDICT_BINARY
"""

import json
import os
import subprocess
import sys
import unittest
from pathlib import Path

from rig import BINARY
from rig.databases import MariaDb, Postgres, Sqlite
from rig.ports import free_ports
from verdict.testing import Node

# PREPARE takes longer than the cluster waits for a hold.
SLOW_PREPARE = """CREATE TABLE slow (step int);
    CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        PERFORM pg_sleep(3.5);
        RETURN NULL; END $$;
    CREATE CONSTRAINT TRIGGER pause AFTER INSERT ON slow INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause()"""


class Tracers(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.servers = {}
        for kind in (Postgres, MariaDb, Sqlite):
            cls.servers[kind.kind] = server = kind()
            cls.addClassCleanup(server.stop)
            server.command("outbox", "init")
        cls.servers["postgres"].sql(SLOW_PREPARE)
        cls.listen, cls.closed = [f"127.0.0.1:{port}" for port in free_ports(2)]
        resources = {"bank": cls.servers["postgres"].url, "shop": cls.servers["mariadb"].url}
        resources |= {"postgres": "stream", "mariadb": "stream", "asyncio": "stream", "sqlite": f"http://{cls.listen}"}
        cls.node = cls.enterClassContext(Node(resources, binary=BINARY))

    def run_under(self, launcher, variables):
        setup = {kind: server.url for kind, server in self.servers.items()}
        setup |= {"listen": self.listen, "closed": self.closed}
        setup["node"] = self.node.address
        setup["other"] = self.servers["postgres"].url.removesuffix("bank") + "shop"
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("DD_", "OTEL_"))}
        # PyMySQL would read the system's certificates for each connection.
        variables = inherited | variables | {"SETUP": json.dumps(setup), "SSL_CERT_FILE": os.devnull}
        command = [
            Path(sys.executable).with_name(launcher),
            sys.executable,
            Path(__file__).with_name("traced.py"),
            BINARY,
        ]
        ran = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=180)
        self.assertEqual(ran.returncode, 0, ran.stderr)
        self.assertNotIn("Exception in thread", ran.stderr)

    def test_datadog(self):
        off = ["INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION", "CRASHTRACKING", "TRACE_STATS_COMPUTATION"]
        off += ["RUNTIME_METRICS", "SYMBOL_DATABASE_UPLOAD", "CODE_ORIGIN_FOR_SPANS", "TRACE_UNITTEST"]
        agent = {"DD_TRACE_AGENT_URL": f"http://{self.closed}", "DD_DOGSTATSD_URL": f"udp://{self.closed}"}
        self.run_under("ddtrace-run", agent | {f"DD_{name}_ENABLED": "false" for name in off})

    def test_opentelemetry(self):
        exporters = {f"OTEL_{name}_EXPORTER": "none" for name in ("TRACES", "METRICS", "LOGS")}
        self.run_under("opentelemetry-instrument", exporters)


if __name__ == "__main__":
    unittest.main()
