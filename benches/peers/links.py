"""Links with a delay: proxies on loopback, which need no module of the kernel."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable
from queue import SimpleQueue
from urllib.parse import urlsplit

from processes import Processes

DELAY_SECONDS = 0.001


def delay_port(processes: Processes, port: int) -> int:
    """Returns a port that leads to this one, with the delay in each direction."""
    listener = processes.cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
    processes.cleanup.callback(listener.shutdown, socket.SHUT_RDWR)

    def accept() -> None:
        while True:
            client, _ = listener.accept()
            try:
                server = socket.create_connection(("127.0.0.1", port))
            except OSError:
                client.close()
            else:
                forward(client, server)
                forward(server, client)

    in_background(accept)
    return int(listener.getsockname()[1])


def delay_url(processes: Processes, url: str) -> str:
    port = urlsplit(url).port or 0
    return url.replace(f":{port}/", f":{delay_port(processes, port)}/")


def forward(source: socket.socket, target: socket.socket) -> None:
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    in_transit: SimpleQueue[tuple[float, bytes] | None] = SimpleQueue()

    def read() -> None:
        try:
            while data := source.recv(1 << 16):
                in_transit.put((time.monotonic() + DELAY_SECONDS, data))
        finally:
            in_transit.put(None)

    def write() -> None:
        for due, data in iter(in_transit.get, None):
            time.sleep(max(0, due - time.monotonic()))
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)

    in_background(read)
    in_background(write)


def in_background(work: Callable[[], None]) -> None:
    def until_closed() -> None:
        with contextlib.suppress(OSError):
            work()

    threading.Thread(target=until_closed, daemon=True).start()
