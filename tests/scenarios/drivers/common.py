"""What the two drivers for Python share. ../README.md describes the protocol."""

import json
import os
import sys
from urllib.parse import urlsplit

import verdict

SETTINGS = json.loads(sys.argv[1])
ERRORS = (verdict.Aborted, verdict.Existing, verdict.Refused, verdict.Unknown)
_failed = set()


class OwnError(Exception):
    pass


class Attempts:
    """What the request `retry` needs in both drivers."""

    def __init__(self, request):
        self.request, self.count, self.own_error = request, 0, OwnError()
        self.options = {"attempts": request["attempts"], "key": request.get("key")}
        self.options |= {name: request[f"{name}_ms"] / 1000 for name in ("timeout", "total_timeout")}

    def begin(self):
        """Returns the resource, URL, isolation level and statement of each branch."""
        self.count += 1
        return [
            (
                work["resource"],
                work["url"],
                "serializable" if work["serializable"] else None,
                work["sql"].replace("{attempt}", str(self.count)),
            )
            for work in self.request["work"]
        ]

    def end(self):
        if self.request["throws"]:
            raise self.own_error

    def describe(self, error=None):
        ends = {type(None): "committed", verdict.Existing: "existing"}
        end = "own error" if error is self.own_error else ends.get(type(error), "failed")
        return {"end": end, "attempts": self.count, "text": str(error)}


def send(message):
    text = json.dumps(message, default=lambda value: "not JSON" if isinstance(value, bytes) else str(value))
    os.write(1, f"{text}\n".encode())


def run_step(branch):
    step = branch.json()
    if "bytes" in step:
        return verdict.Done(bytes(step["bytes"]))
    seen = {number: json.loads(result) for number, result in branch.results.items()}
    send({"call": f"run {branch.number}", "tag": step["tag"], "seen": seen})
    if "refuse" in step:
        raise verdict.Refusal("refused by the scenario", step["refuse"], retryable=step.get("retryable", False))
    if step.get("fail_once") and str(branch) not in _failed:
        _failed.add(str(branch))
        raise OSError("failed by the scenario")
    return verdict.Done("x" * step["letters"] if "letters" in step else step.get("value"))


def undo_step(_, branch):
    seen = {} if branch.result is None else {branch.number: branch.result}
    send({"call": f"undo {branch.number}", "tag": branch.json()["tag"], "seen": seen})


def make_saga(client, request):
    saga = client.saga(request["key"])
    for step in request["steps"]:
        options = {"after": step["after"]} if "after" in step else {}
        getattr(saga, step.get("kind", "step"))(step["resource"], step, **options)
    return saga


def connect_mysql(url):
    import pymysql

    url = urlsplit(url)
    # The harness reads the statements.
    return pymysql.connect(
        host=url.hostname, port=url.port, user=url.username, database=url.path[1:], ssl_disabled=True
    )


def describe(seen):
    match seen:
        case verdict.Decision():
            return vars(seen)
        case verdict.Status():
            raw = {number: list(result) for number, result in seen.raw_results.items()}
            return vars(seen.decision) | {"results": seen.results, "raw": raw, "dropped": seen.results_dropped}
        case verdict.Aborted():
            return vars(seen.decision)
        case verdict.Refused():
            return {"error": seen.code}
        case verdict.Existing():
            return {"error": "EXISTING"}
        case verdict.Unknown():
            return {"error": "UNKNOWN"}
    return seen
