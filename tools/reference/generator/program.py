"""Runs the binary, and a cluster of one node."""

import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .source import ROOT, SourceError

# `_nodes` is imported without its package, which would need gRPC.
sys.path += [str(ROOT / "tests/support"), str(ROOT / "sdk/python/src/verdict")]

TIMEOUT_SECONDS = 60


@dataclass
class Program:
    binary: Path
    folder: Path

    def attempt(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        # Without the caller's variables and contexts: the help would show them, and commands would use them.
        return subprocess.run(
            [self.binary, *arguments],
            cwd=self.folder,
            env={"HOME": str(self.folder)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            timeout=TIMEOUT_SECONDS,
        )

    def run(self, *arguments: str) -> str:
        result = self.attempt(*arguments)
        if result.returncode:
            raise SourceError(f"verdict {' '.join(arguments)} failed: {result.stderr}")
        return result.stdout


@dataclass
class Node:
    program: Program
    flags: list[str]
    """With these, a command calls this node."""
    http_port: int

    def scrape(self) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{self.http_port}/metrics", timeout=TIMEOUT_SECONDS) as reply:
            return str(reply.read().decode())


@contextmanager
def running_node(binary: Path) -> Iterator[Node]:
    """A leader with the default settings."""
    # Not at the top: the rig takes the binary's path out of sys.argv.
    from _nodes import spawn_node  # type: ignore[import-not-found]
    from rig.ports import free_ports  # type: ignore[import-not-found, import-untyped, unused-ignore]

    with tempfile.TemporaryDirectory() as name:
        folder, port = Path(name), free_ports(2)[0]
        (folder / "node.toml").write_text(
            f'cluster = "docs"\nnode = 1\ndata = "data"\nhttp = "127.0.0.1:{port + 1}"\nnodes.1 = "127.0.0.1:{port}"\n'
        )
        node = Node(Program(binary, folder), [f"--node=127.0.0.1:{port}", "--timeout=30s"], port + 1)
        with spawn_node(binary, folder / "node.toml", folder / "log", {}) as process:
            try:
                if node.program.attempt("settings", "show", *node.flags).returncode:
                    raise SourceError(f"the node does not answer. Its log:\n{(folder / 'log').read_text()}")
                yield node
            finally:
                process.kill()
