"""What programs rely on, as sets of short facts. A later program must have each fact of a release."""

import json
import re
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from api import fetch
from cluster import WALLETS
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from machine import Machine, kill, wait_for
from recorded_cluster import RecordedCluster


def grpc_facts(descriptors: bytes, *, with_names: bool) -> set[str]:
    """Without names, a field is identified by the numbers that lead to it from a method."""
    types: dict[str, Any] = {}

    def collect(prefix: str, found: list[Any]) -> None:
        for one in found:
            types[f"{prefix}.{one.name}"] = one
            collect(f"{prefix}.{one.name}", [*getattr(one, "nested_type", []), *getattr(one, "enum_type", [])])

    def describe(path: str, name: str, outer: tuple[str, ...] = ()) -> Iterator[str]:
        path = name if with_names else path
        for value in getattr(types[name], "value", []):
            yield f"{path} = {value.number} {value.name if with_names else ''}"
        for field in getattr(types[name], "field", []):
            oneof = types[name].oneof_decl[field.oneof_index].name if field.HasField("oneof_index") else ""
            names = f"{field.name} {field.type_name} {oneof}" if with_names else bool(oneof)
            yield f"{path}.{field.number}: type {field.type}, label {field.label}, {names}"
            if field.type_name and field.type_name not in outer:
                yield from describe(f"{path}.{field.number}", field.type_name, (*outer, name))

    files = FileDescriptorSet.FromString(descriptors).file
    for file in files:
        collect(f".{file.package}", [*file.message_type, *file.enum_type])
    facts = {fact for name in (types if with_names else [".verdict.v1.ErrorDetail"]) for fact in describe(name, name)}
    for package, service in [(file.package, one) for file in files for one in file.service]:
        for method in service.method:
            path = f"{package}.{service.name}/{method.name}"
            names = f"{method.input_type} {method.output_type}" if with_names else ""
            facts.add(f"{path} streams {method.client_streaming} {method.server_streaming} {names}")
            facts |= {*describe(f"{path} request", method.input_type), *describe(f"{path} reply", method.output_type)}
    return facts


def openapi_facts(document: Any) -> set[str]:
    """All but the prose. What a request may leave out is a fact too, so that it cannot require more."""

    def describe(path: str, value: Any, outer: tuple[str, ...]) -> Iterator[str]:
        if isinstance(value, list):
            for item in value:
                yield from describe(f"{path}[{item.get('name', '') if isinstance(item, dict) else ''}]", item, outer)
        elif isinstance(value, dict):
            yield path
            if "requestBody" in path and "properties" in value:
                yield f"{path} requires {sorted(value.get('required', []))}"
            if "responses" in value:
                yield f"{path} requires {sorted(p['name'] for p in value.get('parameters', []) if p.get('required'))}"
            for name, inner in value.items():
                if name == "$ref" and inner not in outer:
                    _, _, kind, target = inner.split("/")
                    yield from describe(path, document["components"][kind][target], (*outer, inner))
                if path.endswith("properties") or name not in ("description", "summary", "example", "examples"):
                    yield from describe(f"{path} {name}", inner, outer)
        else:
            yield f"{path} = {value}"

    return {fact for part in ("paths", "components") for fact in describe(part, document[part], ())}


def scrape(cluster: RecordedCluster) -> str:
    """The metrics of all nodes. That of rejected calls appears only after the first such call."""
    assert cluster.answer("Transactions/Commit", xid=b"short") == "INVALID_ARGUMENT"
    return "".join(fetch(cluster.machine, node, "/metrics") for node in cluster.running)


def metric_facts(catalog: str, exposition: str) -> set[str]:
    """From `verdict metrics list` and from /metrics."""
    facts = set(re.findall(r"(?m)^# TYPE .*", exposition))
    for name, kind, labels in re.findall(r"(?m)^\| `(\w+)` \| (\w+) \|([^|]*)\|", catalog):
        facts |= {f"{name} {kind}", *(f"{name} by {label}" for label in re.findall(r"\w+", labels))}
    return facts


def command_facts(machine: Machine, binary: Path, *command: str) -> set[str]:
    """From the help: `tx list`, `tx list --limit=`, `tx list --output=json`, `tx list --node= $VERDICT_NODES`."""
    text, name = machine.run(binary, *command, "-h"), " ".join(command)
    facts = {name}
    for option in re.split(r"\n(?= {2,6}-)", text)[1:]:
        found = re.match(r" +(?:(-\w), )?(--[\w-]+)( <)?", option)
        if not found:
            continue
        option, suffix = " ".join(option.split()), "=" if found[3] else ""
        facts |= {f"{name} {flag}{suffix}" for flag in found.group(1, 2) if flag}
        facts |= {f"{name} {found[2]}{suffix} ${variable}" for variable in re.findall(r"\[env: (\w+)", option)}
        for values in re.findall(r"\[possible values: (.*?)\]", option):
            facts |= {f"{name} {found[2]}={value}" for value in values.split(", ")}
    # The first page has a heading for each group of commands.
    listed = text.partition("Commands:\n")[2].partition("\n\n")[0] if command else text.partition("\nOptions:")[0]
    for inner in re.findall(r"(?m)^  ([a-z][\w-]*)", listed):
        facts |= command_facts(machine, binary, *command, inner) if inner != "help" else set()
    return facts


def lost_commands(machine: Machine, binary: Path, released: set[str]) -> set[str]:
    """What the help does not show may be hidden, so the parser gets to see it."""
    shown = command_facts(machine, binary)

    def is_hidden(fact: str) -> bool:
        line, _, variable = fact.partition(" $")
        if variable and (line in shown or not any(one.endswith(f"{line.split()[-1]} ${variable}") for one in shown)):
            return False
        result = machine.attempt(binary, *line.split(), "--help")
        return (
            result.returncode == 0 or line.endswith("=") and bool(re.match("error: (invalid|a) value", result.stderr))
        )

    return {fact for fact in released - shown if not is_hidden(fact)}


def json_facts(path: str, value: Any) -> set[str]:
    facts = {path} if value is None else {path, f"{path}: {type(value).__name__}"}
    if isinstance(value, dict):
        return facts.union(*(json_facts(f"{path}.{name}", inner) for name, inner in value.items()))
    return facts.union(*(json_facts(f"{path}[]", inner) for inner in value)) if isinstance(value, list) else facts


def output_facts(cluster: RecordedCluster) -> set[str]:
    """The JSON fields of commands, in a cluster that has finished its recorded work."""
    machine, xids = cluster.machine, {name: uuid.UUID(bytes=xid) for name, xid in cluster.xids.items()}
    before = cluster.catch_up()
    active = uuid.UUID(bytes=cluster.call("Transactions/Begin", xid=machine.new_xid()).xid)
    commands = {
        "cluster status": "",
        "tx list": "",
        "tx show": f"{xids['log heuristic']}",
        "tx resolve": f"{active} --outcome=aborted --reason=test",
        "tx forget": f"{xids['log heuristic']} --reason=test --force",
    }
    if not cluster.release.is_first:
        (machine.folder / "change.toml").write_text("[limits]\nsessions = 77\n")
        commands |= dict.fromkeys(["tx history", "cluster limits", "settings show", "token list", "audit"], "")
        commands |= dict.fromkeys(["tx commit", "tx saga"], " ".join(f"{name}=customer,900" for name in WALLETS))
        commands |= {"tx cancel": f"{active}", "tx retry": f"{xids['snapshot heuristic']}", "doctor": ""}
        commands |= {"token create": "new --role=reader", "token revoke": "new", "apply": "-f change.toml --yes"}
        commands = {"resource list": "", **commands, "resource add": "new stream", "resource remove": "new"}
    results = {name: cluster.attempt(*f"{name} {rest}".split(), "-ojson") for name, rest in commands.items()}
    results["resource check"] = machine.attempt(
        cluster.binary, *"resource check --all --config=node-1.toml -ojson".split()
    )

    watch = ["tx", "watch", active, f"--after={before}", "-ojson"]
    watcher = machine.start("watch", cluster.binary, *watch, env=cluster.client_variables())
    wait_for(
        "the watcher prints the end", lambda: watcher.poll() is not None or "ENDED" in machine.log("watch").upper()
    )
    kill(watcher)
    facts = json_facts("tx watch", [json.loads(line) for line in re.findall(r"(?m)^\{.*\}$", machine.log("watch"))])
    results["cluster transfer-leader"] = cluster.attempt("cluster", "transfer-leader", "-ojson")
    for name, result in results.items():
        assert result.stdout.startswith(("{", "[")), f"{name}: {result.stdout}{result.stderr}"
        facts |= json_facts(name, json.loads(result.stdout))
    return facts


def configuration_keys(example: str) -> dict[str, str]:
    """Each key that examples/node.toml shows, in its comments too, with its value as TOML."""
    keys, table, shown_table = {}, "", ""
    for line in example.splitlines():
        if found := re.fullmatch(r"#? *\[([\w.]+)\]", line):
            shown_table = f"{found[1]}."
            table = table if line.startswith("#") else shown_table
        elif found := re.fullmatch(r'#? *(\w+) = ("[^"]*"|\w+)( +#.*)?', line):
            keys[(shown_table if line.startswith("# ") else table) + found[1]] = found[2]
    return keys
