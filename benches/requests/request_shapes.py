"""The requests of request_costs.py: a usual one for each route, and the ways in which it grows."""

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode
from uuid import UUID

from verdict._rpc import _api

Grow = Callable[[int], Any]
Fields = dict[str, Any]

OPENAPI = json.loads((Path(__file__).parents[2] / "docs/openapi.json").read_text())
# Replaced in the encoded request, so each has the length of the real value.
XID, CREDENTIAL = b"<xid of the run>", b"<its credential>"
SIGNED = {"credential": CREDENTIAL}
NOTE = {"who": "anna", "why": "a test"}
SHOP = {"resource": "shop"}
BRANCHES = {"branches": [{"number": 1, **SHOP}]}
SAGA = {"xid": XID, "steps": [{"number": 1, "resource": "web"}]}
RESOLVE = {"xid": XID, "word": NOTE, "outcome": "ABORTED"}
BEGUN: list[tuple[str, Fields]] = [("Transactions/Begin", {"timeout_ms": 600_000})]
ENLISTED = [*BEGUN, ("Transactions/Enlist", BRANCHES)]
UNSETTLED = [
    *BEGUN,
    ("Transactions/Enlist", {"branches": [{"number": 1, "resource": "stream"}]}),
    ("Transactions/Rollback", {}),
]
WAITING = [("Transactions/RunSaga", {"steps": [{"number": 1, "resource": "signal"}], "reply_when": "SUBMITTED"})]

# The usual request and the calls before it. Other routes get an empty one, and fail the run if they refuse it.
USUAL: dict[str, tuple[Fields, list[Any]]] = {
    "Transactions/Begin": ({"xid": XID}, []),
    "Transactions/Enlist": ({"xid": XID, **BRANCHES}, BEGUN),
    "Transactions/Commit": ({"xid": XID, **BRANCHES}, []),
    "Transactions/RunSaga": (SAGA, []),
    "Transactions/Rollback": ({"xid": XID}, BEGUN),
    "Transactions/Get": ({"xid": XID}, BEGUN),
    "Transactions/Watch": ({"only_past": True, "after_index": 0}, []),
    "Multiplexer/Exchange": ({"calls": [{"id": 1, "method": "BEGIN", "request": b"\x0a\x10" + XID}]}, []),
    "Sessions/Open": ({"name": "shop", "instance": XID}, []),
    "Branches/Vote": ({"branch": {"xid": XID, "number": 1}, "vote": "REFUSED", **SIGNED}, ENLISTED),
    "Branches/ReportSettled": ({"xid": XID, "branches": [{"number": 1, "settlement": "DONE", **SIGNED}]}, UNSETTLED),
    "Branches/Inquire": ({"branch": {"xid": XID, "number": 1}}, ENLISTED),
    "Branches/Attach": ({"hello": {"resources": ["stream"]}, "credit": 1}, []),
    "Operator/TransferLeader": ({"to": 1}, []),
    "Operator/Resolve": (RESOLVE, ENLISTED),
    "Operator/Forget": ({"xid": XID, "word": NOTE, "force": True}, UNSETTLED),
    "Operator/Retry": ({"xid": XID}, WAITING),
    "Operator/ChangeSettings": ({"note": NOTE, "dry_run": True}, []),
    "Cluster/ResolveUnchanged": ({"decision": RESOLVE}, ENLISTED),
    "Cluster/Upgrade": ({"note": NOTE}, []),
    "Databases/CheckDatabase": ({**SHOP, "allow_participant": True}, []),
    "XaBranches/ReportDoubt": ({"branch": {"xid": XID, "number": 1}, "resource": "xa"}, []),
    "Holds/Hold": ({"xids": [XID]}, []),
    "Sagas/Run": ({"saga": SAGA}, []),
    "WebSteps/RunSaga": ({"saga": SAGA}, []),
    "WebSteps/ForceRetry": ({"xid": XID}, WAITING),
    "Sagas/Find": ({"xid": XID}, WAITING),
    "Sagas/Signal": ({"xid": XID, "vote": "PREPARED"}, WAITING),
    "Backups/AdvanceRestore": ({"stage": "RESUMED", "note": NOTE}, []),
    "Restores/Review": ({"note": NOTE}, []),
    "Restores/Close": ({"note": NOTE}, []),
    "Backups/Thaw": ({"xid": XID, "outcome": "ABORTED", "note": NOTE, **BRANCHES}, []),
    "GET /v1/backlog": ({"query": SHOP}, []),
    "POST /v1/backlog": ({"body": {**SHOP, "last": 1, "ended": "DONE", "reason": "a test", "force": True}}, []),
    "GET /v1/sagas": ({"query": {"key": "order"}}, [(WAITING[0][0], {**WAITING[0][1], "key": "order"})]),
    "POST /v1/sagas": ({"body": {"steps": [{"resource": "web"}], "wait": "10s"}}, []),
    "POST /v1/sagas/{xid}/signal": ({"body": {"approve": True}}, WAITING),
    "POST /v1/transactions": ({"body": BRANCHES}, []),
    "POST /v1/transactions/{xid}/branches": ({"body": {"number": 1, **SHOP}}, BEGUN),
    "POST /v1/transactions/{xid}/commit": ({"body": BRANCHES}, BEGUN),
    "POST /v1/transactions/{xid}/forget": ({"body": {"reason": "a test", "force": True}}, UNSETTLED),
    "POST /v1/transactions/{xid}/inquire": ({"body": {"branch": 1}}, ENLISTED),
    "GET /v1/transactions/{xid}/preview": ({"query": {"outcome": "ABORTED"}}, ENLISTED),
    "POST /v1/transactions/{xid}/resolve": ({"body": {"reason": "a test", "outcome": "ABORTED"}}, ENLISTED),
}
# Only their refusals are measured: they need a restored cluster, more nodes or a preview.
NEEDS_STATE = {
    "Backups/AdvanceRestore",
    "Backups/Thaw",
    "Backups/ListFrozen",
    "Restores/Review",
    "Restores/ScanRecords",
    "Restores/Close",
    "Cluster/ChangeMembers",
    "Cluster/ResolveUnchanged",
}


def numbered(pattern: str, count: int) -> str:
    return "".join(pattern.replace("#", f"{number:06}") for number in range(count))


TOML: dict[str, Grow] = {
    "resources": lambda n: "[resources]\n" + numbered('r#="stream"\n', n),
    "tenants": lambda n: numbered('[tenants.t#]\nclients=["c#"]\n', n),
    "tokens": lambda n: numbered('[tokens.t#]\nrole="admin"\nsha256="#' + "0" * 58 + '"\n', n),
    "blocked": lambda n: "blocked=[" + numbered('"client/c#",', n) + "]",
    "nesting": lambda n: "blocked=" + "[" * n + "]" * n,
    "dotted key": lambda n: "a." * n + "a=1",
    "errors": lambda n: "=\n" * n,
}
PAYLOADS: dict[str, Grow] = {
    "references": lambda n: "[" + '{"$result":"1/vote"},' * n + "0]",
    "path": lambda n: '{"$result":"1' + "/a" * n + '"}',
    "keys": lambda n: "{" + numbered('"#":0,', n) + '"a":{"$result":"1"}}',
    "nesting": lambda n: "[" * n + '{"$result":"1"}' + "]" * n,
}


class Route(NamedTuple):
    name: str
    method: str | None
    usual: Fields
    before: list[tuple[str, Fields]]
    fields: dict[str, Grow]
    encode: Callable[[Fields, UUID], bytes]


def proto_shape(message: Any) -> Fields:
    """A value with every field that can grow, and one entry in each list."""
    shape = {}
    for field in message.fields:
        scalar = {field.TYPE_STRING: "a" * 10, field.TYPE_BYTES: b"a" * 16}.get(field.type, 1)
        value = proto_shape(field.message_type) if field.message_type else scalar
        shape[field.name] = [value] if field.is_repeated else value
    return shape


def json_shape(schema: Fields) -> Any:
    if "$ref" in schema:
        return json_shape(OPENAPI["components"]["schemas"][schema["$ref"].split("/")[-1]])
    if choices := schema.get("anyOf", schema.get("oneOf")):
        return json_shape(choices[0])
    if "object" in (kind := schema.get("type", "string")):
        return {name: json_shape(inner) for name, inner in schema.get("properties", {}).items()}
    return [json_shape(schema["items"])] if "array" in kind else "a" * 10 if "string" in kind else 1


def then(grow: Grow, wrap: Callable[..., Any], *more: Any) -> Grow:
    return lambda n: wrap(grow(n), *more)


def growths(shape: Any, usual: Any, path: str = "") -> Iterator[tuple[str, Grow]]:
    """For each text and list in `shape`, makes `usual` with that one at n times its size."""
    if isinstance(shape, str | bytes):
        yield path, lambda n: shape * n
    elif isinstance(shape, dict):
        for key, inner in shape.items():
            for name, grow in growths(inner, (usual or {}).get(key), f"{path}.{key}".lstrip(".")):
                yield name, then(grow, lambda value, key: {**(usual or {}), key: value}, key)
    elif shape == [1]:
        yield f"{path} same[]", lambda n: [1] * n
        # From there to two million, each number takes three bytes.
        yield f"{path} distinct[]", lambda n: list(range(100_000, 100_000 + n))
    elif isinstance(shape, list):
        entry = usual[0] if usual else {} if isinstance(shape[0], dict) else shape[0]
        ids = [key for key in ("number", "id", "node") if isinstance(entry, dict) and key in entry]
        # Longer lists are refused before their entries are read.
        distinct = [{**entry, key: entry[key] + number} for key in ids for number in range(4096)]
        yield f"{path}[]", lambda n: (distinct + (distinct[-1:] or [entry]) * n)[:n]
        for name, grow in growths(shape[0], entry, path):
            yield name, then(grow, lambda value: [value])


def encode_grpc(kind: Any, inner: str | None, fields: Fields, xid: UUID) -> bytes:
    message = kind(**fields)
    if inner:
        message = _api.message("CallFrame")(calls=[{"id": 1, "method": inner, "request": message.SerializeToString()}])
    return bytes(message.SerializeToString()).replace(XID, xid.bytes)


def encode_http(name: str, fields: Fields, xid: UUID) -> bytes:
    body = json.dumps(fields.get("body", {}), separators=(",", ":")) if name.startswith("POST") else ""
    # Python's encoder cannot write deep nesting.
    body = body.replace('"<raw>"', fields.get("raw", ""))
    headers = {"host": "127.0.0.1", "content-type": "application/json", "content-length": len(body)}
    lines = "".join(f"{key}: {value}\r\n" for key, value in (headers | fields.get("header", {})).items())
    target = f"{name.format(**fields.get('path', {'xid': xid}))}?{urlencode(fields.get('query', {}))}"
    return f"{target} HTTP/1.1\r\n{lines}\r\n{body}".encode()


def contents(name: str, usual: Fields) -> dict[str, Grow]:
    """Growth inside a field, which no schema describes."""
    web, second = {"resource": "web"}, {"resource": "web", "number": 2, "after": [1]}
    wraps: dict[str, Callable[[str], Fields]] = {
        "Operator/ChangeSettings": lambda text: {"toml": text},
        "Transactions/RunSaga": lambda text: {"steps": [{**web, "number": 1}, {**second, "payload": text.encode()}]},
        "POST /v1/sagas": lambda text: {"raw": text, "body": {"steps": [web, {**web, "payload": "<raw>"}]}},
        "POST /v1/sagas/{xid}/signal": lambda text: {"raw": text, "body": {"approve": True, "result": "<raw>"}},
    }
    kinds = {} if name not in wraps else TOML if "Settings" in name else PAYLOADS
    fields = {f"content: {kind}": then(grow, lambda text: usual | wraps[name](text)) for kind, grow in kinds.items()}
    if name == "Transactions/RunSaga":
        # A first step is refused at the first entry of `after`.
        fields["steps.after valid[]"] = lambda n: usual | {"steps": [*usual["steps"], second | {"after": [1] * n}]}
    return fields


def routes(address: str) -> Iterator[Route]:
    """`address` is the only one that a request names."""
    usuals = dict(USUAL)
    usuals["Cluster/ChangeMembers"] = ({"add": [{"node": 2, "address": address}], "note": NOTE}, [])
    multiplexed = {name.title().replace("_", ""): name for n, name in _api.enum("MultiplexedCall.Method").items() if n}
    services = _api.message("Up").DESCRIPTOR.file.services_by_name
    # A node calls Participant, and does not serve it.
    for service, method in (
        (key, each.name) for key in services if key != "Participant" for each in services[key].methods
    ):
        name, kind = f"{service}/{method}", _api.method(service, method)[1]
        usual, before = usuals.get(name, ({}, []))
        fields = dict(growths(proto_shape(kind.DESCRIPTOR), usual)) | contents(name, usual)
        yield Route(name, name, usual, before, fields, partial(encode_grpc, kind, None))
        if inner := multiplexed.pop(method, None):
            encode = partial(encode_grpc, kind, inner)
            yield Route(f"Multiplexer {inner}", "Multiplexer/Exchange", usual, before, fields, encode)
    if multiplexed:
        raise LookupError(f"no method has the name of the multiplexed calls {list(multiplexed)}")
    for path, operations in OPENAPI["paths"].items():
        for verb, operation in operations.items():
            name = f"{verb.upper()} {path}"
            usual, before = usuals.get(name, ({}, WAITING if "{xid}" in path else []))
            shape: Fields = {}
            for parameter in operation["parameters"]:
                shape.setdefault(parameter["in"], {})[parameter["name"]] = json_shape(parameter["schema"])
            if body := operation.get("requestBody"):
                shape["body"] = json_shape(body["content"]["application/json"]["schema"])
            fields = dict(growths(shape, usual)) | contents(name, usual)
            yield Route(name, None, usual, before, fields, partial(encode_http, name))
