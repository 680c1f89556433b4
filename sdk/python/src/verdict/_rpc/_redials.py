"""Leaves a frozen node behind a TCP load balancer, where a new connection may lead to another node.

A silent connection is replaced only by one that has answered in the same time limit. So a slow node is still reached.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._calls import Router
    from ._channels import Channels

# After this many dials, an address gets one in each interval.
_BURST, _INTERVAL = 5, 10.0


class Redials:
    """The budget for one kind of connections."""

    def __init__(self, router: Router, channels: Channels):
        self._router, self._background = router, channels.background
        self._due_at: dict[str, float] = {}
        self._running: dict[tuple[int, str], object] = {}

    def is_due(self, node: str) -> bool:
        router = self._router
        # Before the first reply, three or more addresses count as those of the nodes.
        may_help = node in router.nodes and (node not in router.members if router.members else len(router.nodes) < 3)
        now = time.monotonic()
        return may_help and self._due_at.get(node, now) <= now and (os.getpid(), node) not in self._running

    def turns(self, node: str) -> Iterator[None]:
        """One for each dial that is allowed now. Other threads get none meanwhile."""
        key, own = (os.getpid(), node), object()
        if not self.is_due(node) or self._running.setdefault(key, own) is not own:
            return
        try:
            while (due_at := self._due_at.get(node, float("-inf"))) <= (now := time.monotonic()):
                if not self._background.may_go_on():
                    return
                self._due_at[node] = max(due_at, now - (_BURST - 1) * _INTERVAL) + _INTERVAL
                yield
        finally:
            del self._running[key]
