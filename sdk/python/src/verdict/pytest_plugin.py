"""Fixtures for pytest, which finds them once this package is installed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import pytest

from .client import Client
from .testing import Node


@pytest.fixture
def verdict_resources() -> Mapping[str, str]:
    """The resources of `verdict_node`, as `verdict.testing.Node` takes them. Override this fixture."""
    return {}


@pytest.fixture
def verdict_node(verdict_resources: Mapping[str, str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """A new node. During the test, `verdict.Client()` connects to it."""
    for name in ("CA", "CERT", "KEY", "SERVER_NAME", "TOKEN"):
        monkeypatch.delenv(f"VERDICT_{name}", raising=False)
    with Node(verdict_resources) as node:
        monkeypatch.setenv("VERDICT_NODES", node.address)
        yield node
        # pytest shows it if the test has failed.
        print(node.log())


@pytest.fixture
def verdict_client(verdict_node: Node) -> Iterator[Client]:
    """A client of `verdict_node`."""
    with verdict_node.client() as client:
        yield client
