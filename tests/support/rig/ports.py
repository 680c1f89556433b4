"""Ports on loopback."""

import contextlib
import random
import socket

# Below the ports that systems use for outgoing connections, and above 10080, which browsers and `fetch` refuse.
BLOCKS = range(10_096, 32_000, 16)


def free_ports(count: int) -> list[int]:
    """Free ports in a row, for tests that run side by side.

    A port is unbound until its server starts, and while it restarts. So a process reserves a block of TCP ports: it
    binds the UDP port with the block's first number until it exits. Tests in other languages reserve the same blocks.
    """
    if count > BLOCKS.step:
        raise ValueError(f"a block has {BLOCKS.step} ports, not {count}")
    for first in random.SystemRandom().sample(BLOCKS, len(BLOCKS)):
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as reservation:
            reservation.bind(("127.0.0.1", first))
            for port in range(first, first + count):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            reservation.detach()
            return list(range(first, first + count))
    raise RuntimeError("no free ports")


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def is_listening(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0
