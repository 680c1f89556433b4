"""An HTTP proxy in front of a service, which misbehaves as the scenario says."""

import contextlib
import http.client
import http.server
import threading
from dataclasses import dataclass

from rig.ports import free_ports
from rig.waits import LIMIT

OF_ONE_HOP = {"connection", "content-length", "host", "keep-alive", "transfer-encoding"}


@dataclass(frozen=True)
class Response:
    status: int
    headers: dict
    body: bytes
    missing_bytes: int = 0
    """The connection closes this many bytes before the end of the body."""


class Gateway:
    """`handle` gets a function that forwards the request. It returns a response, or None to close the connection."""

    def __init__(self, service, handle, port=None):
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.read_body()
                with contextlib.suppress(OSError, http.client.HTTPException):
                    if response := handle(lambda: _forward(service.port, self.path, body, self.headers)):
                        self.answer(response)

            def read_body(self):
                if "content-length" in self.headers:
                    return self.rfile.read(int(self.headers["content-length"]))
                body = b""
                while size := int(self.rfile.readline(), 16):
                    body += self.rfile.read(size + 2)[:-2]
                self.rfile.readline()
                return body

            def answer(self, response):
                self.send_response_only(response.status)
                for name, value in response.headers.items():
                    self.send_header(name, value)
                self.send_header("content-length", str(len(response.body) + response.missing_bytes))
                self.end_headers()
                self.wfile.write(response.body)

        class Server(http.server.ThreadingHTTPServer):
            request_queue_size = 128

        self._server = Server(("127.0.0.1", port or free_ports(1)[0]), Handler)
        self.http = f"http://127.0.0.1:{self._server.server_port}/run"
        threading.Thread(target=self._server.serve_forever, args=[0.02], daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()


def _passed_on(headers):
    return {name.lower(): value for name, value in headers.items() if name.lower() not in OF_ONE_HOP}


def _forward(port, path, body, headers):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=LIMIT)) as connection:
        connection.request("POST", path, body, _passed_on(headers))
        response = connection.getresponse()
        return Response(response.status, _passed_on(response.headers), response.read())
