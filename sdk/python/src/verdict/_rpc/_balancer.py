"""Finds the leader behind a TCP load balancer. Followers forward no streams, but a new connection may reach it."""

from __future__ import annotations

import time

from .._core._logs import log
from ._calls import Router

DIAL_PAUSE = 0.02
# A random choice among three nodes misses the leader in one of 650 such rounds.
_DIALS_PER_ROUND = 16
# Longer than followers name a leader that has failed.
_STICKY_AFTER = 5.0


class BalancerSearch:
    """The search of one stream. A configured address that is no member's may be a balancer's."""

    def __init__(self, router: Router):
        self._router = router
        self._restart("")

    def _restart(self, address: str) -> None:
        self.address = address
        """Each attempt there needs a new connection."""
        self.is_dialing = False
        """Whether the next attempt goes there, after a short pause."""
        self._misses, self._first_miss_at, self._is_sticky = 0, 0.0, False

    def _may_be_balancer(self, node: str) -> bool:
        return node in self._router.nodes and bool(self._router.members) and node not in self._router.members

    def record_open(self, node: str) -> None:
        self._restart(node if self._may_be_balancer(node) else "")

    def record_failure(self, node: str, leader: str, *, is_reply: bool) -> None:
        """`leader` is the address to which the node has redirected, if it has."""
        if leader and self._may_be_balancer(node):
            self.address = node
            if self.is_dialing:
                self._record_miss(leader)
        elif node == self.address:
            self._restart(node)
        else:
            self.is_dialing = bool(self.address) and not is_reply

    def _record_miss(self, leader: str) -> None:
        self._misses += 1
        self._first_miss_at = self._first_miss_at or time.monotonic()
        is_late = time.monotonic() - self._first_miss_at >= _STICKY_AFTER
        if is_late and self._misses >= 2 * _DIALS_PER_ROUND and not self._is_sticky:
            self._is_sticky = True
            log.error(
                "could not attach to the cluster, will retry: %s leads only to followers, and the leader at %s is not "
                "reachable from here. A sticky load balancer is not supported: see docs/proxies.md",
                self.address,
                leader,
            )
        self.is_dialing = not self._is_sticky and self._misses % _DIALS_PER_ROUND != 0
