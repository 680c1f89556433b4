"""A busy client reports its settled branches in the background, many in one call.

A report may get lost: the cluster then looks the branches up.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Callable
from typing import Any

import grpc

from .._core._logs import log
from . import _api
from ._channels import Channels

_SEND_EVERY, _IDLE = 0.1, 1.0
# A client with this many reports between two turns of the timer is busy.
_BUSY = 4
_PER_CALL = 256


class Reports:
    def __init__(self, channels: Channels, node: Callable[[], str]):
        self._channels, self._node = channels, node
        self._waiting: deque[bytes] = deque()
        self._count = self._busy_process = 0
        self._next_at = self._failed_until = 0.0
        channels.background.add(self._send_due)

    def postpone(self, request: Any) -> bool:
        """Returns False if the caller has to send it."""
        self._count += 1
        if self._busy_process != os.getpid() or len(self._waiting) >= _PER_CALL:
            return False
        self._waiting.append(request.SerializeToString())
        return True

    def is_empty(self) -> bool:
        return not self._waiting

    def _send_due(self, now: float) -> float:
        if now < self._next_at:
            return self._next_at
        is_busy = self._count >= _BUSY and self._channels.offers_stream and now >= self._failed_until
        self._count, self._busy_process, self._next_at = 0, os.getpid() if is_busy else 0, now + _SEND_EVERY
        if self._waiting:
            self._channels.background.submit(self.send)
        return self._next_at if is_busy else now + _IDLE

    def send(self) -> None:
        """Blocks until the waiting reports are answered."""
        channels, (path, frame, _) = self._channels, _api.method("Multiplexer", "Exchange")
        request = frame()
        with contextlib.suppress(IndexError):
            for number in range(_PER_CALL):
                request.calls.add(id=number, method="REPORT_SETTLED", request=self._waiting.popleft())
        if not request.calls:
            return
        try:
            exchange = channels.get(self._node(), "probes").unary_stream(path, frame.SerializeToString)
            list(exchange(request, timeout=channels.background.call_timeout(), metadata=channels.metadata))
        # OSError: the files for TLS are being replaced. ValueError: the client was closed meanwhile.
        except (grpc.RpcError, OSError, ValueError) as error:
            log.debug("could not report settled branches: %r", error)
            self._failed_until = self._next_at + 10 * _IDLE
