"""A web service for the steps of sagas. It replies with the body of the request, and refuses a declined card."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from machine import Machine

DECLINED = "declined"
TABLE = """
[web.payments]
action = "http://127.0.0.1:7503/charges"
undo = "DELETE http://127.0.0.1:7503/charges/{id}"
"""
NOTICES_TABLE = """
[web.notices]
action = "http://127.0.0.1:7503/notices"
undo = "none"
"""


def payment_variables(machine: Machine) -> dict[str, str]:
    url = f"http://{machine.address('payments')}/charges"
    return {"VERDICT_WEB__PAYMENTS__ACTION": url, "VERDICT_WEB__PAYMENTS__UNDO": f"DELETE {url}/{{id}}"}


def notice_variables(machine: Machine) -> dict[str, str]:
    return {"VERDICT_WEB__NOTICES__ACTION": f"http://{machine.address('payments')}/notices"}


def serve_payments(machine: Machine) -> set[str]:
    """Returns the set to which it adds each request."""
    requests: set[str] = set()

    class Handler(BaseHTTPRequestHandler):
        def reply(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            requests.add(f"{self.command} {self.path} {self.headers['Idempotency-Key']} {body.decode()}")
            self.send_response(402 if DECLINED.encode() in body else 200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_DELETE = reply

        def log_message(self, format: str, *args: object) -> None:
            pass

    host, port = machine.address("payments").split(":")
    server = machine.enter_context(ThreadingHTTPServer((host, int(port)), Handler))
    threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
    machine.callback(server.shutdown)
    return requests
