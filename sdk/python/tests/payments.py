"""A payment provider that keeps a book by idempotency key, and the functions of a step that calls it.

As a program it serves that step: python payments.py NODE DATABASE PROVIDER_PORT
"""

import contextlib
import json
import sys
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import verdict


class Provider(ThreadingHTTPServer):
    """`fault` is "lose" (the reply), "down", or "delay": one request waits for `arrive`, then the provider is down."""

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.lock, self.fault = threading.Lock(), None
        self.requests, self.answers, self.book = [], {}, []
        self.arrive, self.has_arrived = threading.Event(), threading.Event()
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def stop(self):
        self.arrive.set()
        self.shutdown()
        self.server_close()

    def answer(self, key, body):
        with self.lock:
            if key not in self.answers:
                is_declined = body["cents"] > 1000
                self.book += [] if is_declined else [body["cents"]]
                self.answers[key] = body, (402 if is_declined else 200), {"id": key, "note": "x" * body.get("note", 0)}
            first, *answer = self.answers[key]
            is_unknown_refund = body["cents"] < 0 and body["charge"] not in self.answers
            return answer if first == body and not is_unknown_refund else (409, {})


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        provider, key = self.server, self.headers["Idempotency-Key"]
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with provider.lock:
            fault = provider.fault
            provider.fault = "down" if fault == "delay" else fault
            provider.requests.append(key)
        if fault == "delay":
            provider.arrive.wait()
        status, reply = (503, {}) if fault == "down" else provider.answer(key, body)
        if fault == "delay":
            provider.has_arrived.set()
        elif fault != "lose":
            with contextlib.suppress(OSError):
                self.send_response(status)
                self.end_headers()
                self.wfile.write(json.dumps(reply).encode())

    def log_message(self, *_):
        pass


class Payments:
    def __init__(self, port, timeout=0.5):
        self.port, self.timeout = port, timeout

    def charge(self, step):
        earlier = {str(number): result.hex() for number, result in step.results.items()}
        return self.post(step.key, {**step.json(), "earlier": earlier})

    def refund(self, step, undo_key, charge):
        self.post(undo_key, {"cents": -step.json()["cents"], "charge": charge["id"]})

    def post(self, key, body):
        with contextlib.closing(HTTPConnection("127.0.0.1", self.port, timeout=self.timeout)) as connection:
            connection.request("POST", "/", json.dumps(body), {"Idempotency-Key": key})
            reply = connection.getresponse()
            answer = reply.read()
            if reply.status == 402:
                raise verdict.Refusal("the card was declined", "DECLINED")
            if reply.status != 200:
                raise OSError(f"status {reply.status}")
            return json.loads(answer)


if __name__ == "__main__":
    node, database, port = sys.argv[1:]
    payments = Payments(int(port), timeout=None)
    step = verdict.ExternalStep(database, payments.charge, payments.refund)
    verdict.Participants(verdict.Client([node]), {"payments": step}).attach()
    sys.stdin.read()
