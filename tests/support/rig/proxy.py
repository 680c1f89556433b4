"""A TCP proxy that loses a request or its reply. It stops a program at an exact step, without a hook in its code."""

import contextlib
import re
import socket
import threading
from dataclasses import dataclass, field

# A request may arrive in pieces. A match may start this many bytes before the latest one.
WINDOW = 1024


@dataclass(eq=False)
class Fault:
    pattern: bytes
    loses_request: bool
    connections: list = field(default_factory=list)
    """Those that have sent a matching request. They get no more replies."""


class Proxy:
    def __init__(self, target, host="127.0.0.1"):
        self._target, self._faults, self._lock = target, [], threading.Lock()
        self.inspect = lambda request: True
        """Gets each piece of a request before the server does. If it returns false, the piece is lost."""
        self.observe = lambda reply: None
        """Gets each piece of a reply before the client does."""
        self._listener = socket.create_server((host, 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def move_to(self, target):
        """As with a name in DNS, the open connections stay where they are."""
        self._target = target

    @contextlib.contextmanager
    def losing(self, pattern, what):
        fault = Fault(pattern, {"request": True, "reply": False}[what])
        with self._lock:
            self._faults.append(fault)
        try:
            yield fault
        finally:
            with self._lock:
                self._faults.remove(fault)
            _shut_down(*fault.connections)

    def _accept(self):
        while True:
            threading.Thread(target=self._serve, args=self._listener.accept()[:1], daemon=True).start()

    def _serve(self, client):
        fault, latest = None, b""

        def passes(request):
            nonlocal fault, latest
            latest = latest[-WINDOW:] + request
            with self._lock:
                for each in self._faults:
                    ends = [found.end() for found in re.finditer(each.pattern, latest, re.S)]
                    if not fault and ends and ends[-1] > len(latest) - len(request):
                        fault = each
                        fault.connections.append(client)
            return not (fault and fault.loses_request) and self.inspect(request)

        def returns(reply):
            self.observe(reply)
            return not fault

        with client, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._target)) as server:
            replies = threading.Thread(target=_copy, args=(server, client, returns), daemon=True)
            replies.start()
            _copy(client, server, passes)
            replies.join()


def _copy(source, target, passes):
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65_536):
            if passes(data):
                target.sendall(data)
    _shut_down(source, target)


def _shut_down(*connections):
    for connection in connections:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
