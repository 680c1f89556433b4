"""Free ports for tests that run side by side.

A port is unbound until its server starts, and while it restarts. So a process reserves a block of TCP ports: it binds
the UDP port with the block's first number until it exits. The tests in Rust and TypeScript reserve the same blocks.
"""

import contextlib
import random
import socket

# Below the ports that systems use for outgoing connections.
BLOCKS = range(10_000, 32_000, 16)


def first_free_port(count: int) -> int:
    """The first of `count` free ports in a row."""
    if count > BLOCKS.step:
        raise ValueError(f"a block has {BLOCKS.step} ports, not {count}")
    for first in random.SystemRandom().sample(BLOCKS, len(BLOCKS)):
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as reservation:
            reservation.bind(("127.0.0.1", first))
            for port in range(first, first + count):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            reservation.detach()
            return first
    raise RuntimeError("no free ports")
