"""The installed package: its pytest fixtures, and the oldest dependencies that it allows.

Usage: python test_package.py PATH_OF_THE_VERDICT_BINARY
"""

import gc
import os
import re
import socket
import subprocess
import sys
import tempfile
import unittest
import weakref
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import entry_points
from pathlib import Path
from unittest import mock

from rig import BINARY, ROOT
from rig.ports import is_listening
from rig.tiers import only_in_full
from rig.waits import wait_for
from verdict._rpc import _api
from verdict.testing import Cluster, Node

OLDEST = """
def test_oldest(verdict_node):
    import google.protobuf, grpc
    assert (grpc.__version__, google.protobuf.__version__) == ("{grpcio}.0", "{protobuf}.0")
    with verdict.Client() as client, pytest.raises(verdict.Refused, match="resource"), client.atomic() as order:
        order.add("missing", "")
"""


class Package(unittest.TestCase):
    def run_pytest(self, more="", **variables):
        """Runs the README's test."""
        readme = (ROOT / "sdk/python/README.md").read_text()
        source = re.search(r"## Test your application\n.*?```python\n(.*?)```", readme, re.S)[1]
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "test_it.py").write_text(source + more)
            variables = {**os.environ, "VERDICT_BINARY": str(BINARY), **variables}
            command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={folder}/tmp"]
            # Datadog's plugins would start its telemetry.
            command += [f"-pno:{each.name}" for each in entry_points(group="pytest11") if each.name != "verdict"]
            ran = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
        self.assertEqual(ran.returncode, 0, ran.stdout + ran.stderr)

    @only_in_full
    def test_the_classes_of_messages_are_never_collected(self):
        kind = weakref.ref(_api.message("ListFrozenRequest"))
        gc.collect()
        self.assertIsNotNone(kind())

    def test_the_fixtures_ignore_the_developers_own_cluster(self):
        self.run_pytest(VERDICT_CA="missing.pem", VERDICT_SERVER_NAME="nodes.shop", VERDICT_NODE="7")

    @only_in_full
    def test_the_oldest_protobuf_and_grpcio(self):
        oldest = dict(re.findall(r'"(grpcio|protobuf)>=([\d.]+)"', (ROOT / "sdk/python/pyproject.toml").read_text()))
        with tempfile.TemporaryDirectory() as folder:
            install = [sys.executable, "-m", "pip", "install", "-qq", "--no-deps", "--no-compile", "--target", folder]
            subprocess.run([*install, *map("==".join, oldest.items())], check=True)
            self.run_pytest(OLDEST.format(**oldest), PYTHONPATH=folder)

    @only_in_full
    def test_a_node_leaves_nothing_behind(self):
        with Node(binary=BINARY) as node, node.client() as client:
            self.assertTrue(client.transaction().commit())
        self.assertIsNotNone(node._nodes.processes[1].poll())
        self.assertFalse(node._nodes.folder.exists())

    @only_in_full
    def test_a_node_outlives_the_thread_that_has_started_it(self):
        with ThreadPoolExecutor(1) as thread:
            node = thread.submit(Node, binary=BINARY).result()
        with node, node.client() as client:
            self.assertRaises(subprocess.TimeoutExpired, node._nodes.processes[1].wait, 0.5)
            self.assertTrue(client.transaction().commit())

    @only_in_full
    def test_a_frozen_node_ends_with_its_killed_program(self):
        program = f"""if True:
            import os, signal, verdict.testing
            node = verdict.testing.Node(binary={str(BINARY)!r})
            print(node.address, flush=True)
            node._nodes.processes[1].send_signal(signal.SIGSTOP)
            os.kill(os.getpid(), signal.SIGKILL)"""
        with tempfile.TemporaryDirectory() as folder:
            options = {"env": os.environ | {"TMPDIR": folder}, "stdout": subprocess.PIPE, "text": True}
            (address,) = subprocess.run([sys.executable, "-c", program], **options).stdout.split()
            wait_for("the node has ended", lambda: not is_listening(address))

    @only_in_full
    def test_a_cluster_goes_on_without_its_leader_and_takes_it_back(self):
        with Cluster(binary=BINARY) as cluster, cluster.client(deadline=60) as client:
            cluster.kill(first := cluster.leader())
            self.assertNotEqual(second := cluster.leader(), first)
            cluster.restart(first)
            cluster.kill(second)
            self.assertTrue(client.transaction().commit())
            self.assertRaisesRegex(ValueError, "no node 0", cluster.kill, 0)

    @only_in_full
    def test_a_node_whose_port_is_taken_chooses_another(self):
        with socket.create_server(("127.0.0.1", 0)) as taken:
            probes = [taken.dup(), socket.create_server(("127.0.0.1", 0))]
            with mock.patch("socket.create_server", side_effect=probes), Node(binary=BINARY) as node:
                self.assertNotEqual(node.address, f"127.0.0.1:{taken.getsockname()[1]}")

    @only_in_full
    def test_a_node_that_cannot_start_reports_why(self):
        with self.assertRaisesRegex(RuntimeError, "nonsense"):
            Node(binary=BINARY, config="[nonsense]")
        with self.assertRaisesRegex(FileNotFoundError, "VERDICT_BINARY"):
            Node(binary="no-such-verdict")


if __name__ == "__main__":
    unittest.main()
