"""configuration.md: the keys that the binary accepts, described by examples/node.toml and configuration.toml."""

import json
import re
from dataclasses import dataclass
from typing import Any

from . import keys
from .markdown import prose, sentences, table
from .program import Node
from .source import as_toml, check_described, find_one, read, read_texts


@dataclass
class Key:
    """Both texts are Markdown."""

    default: str
    meaning: str


@dataclass
class Files:
    """The keys of each file, with their tables in front: `log.heartbeat`."""

    node: dict[str, Key]
    cluster: dict[str, Key]
    relay: dict[str, Key]


def parse_example(text: str) -> dict[str, Key]:
    """The keys that a node's example file has commented out, with their defaults.

    A comment is the meaning of the key below it, unless several keys share it. A Rust test checks the defaults.
    """
    found: dict[str, Key] = {}
    prefix = ""
    for heading, comment, lines in re.findall(r"(?m)^\[(\w+)\]$|((?:^# \S.*\n)+)((?:^#\w+ = .*\n)+)", text):
        prefix = f"{heading}." if heading else prefix
        meaning, _, default = " ".join(line[2:] for line in comment.splitlines()).partition(" Default: ")
        pairs = re.findall(r"#(\w+) = (.*)", lines)
        for name, value in pairs:
            shown = prose(default.removesuffix(".")) or f"`{value}`"
            found[prefix + name] = Key(shown, prose(meaning) if len(pairs) == 1 else "")
    return found


def describe(file: str, accepted: keys.Keys, texts: dict[str, Any], example: dict[str, Key]) -> dict[str, Key]:
    described = dict(example)
    for name, text in texts.items():
        entry = {"meaning": text} if isinstance(text, str) else text
        default = entry.get("default", example[name].default if name in example else "none")
        if not isinstance(default, str):
            default = f"`{as_toml(find_one(*default))}`"
        described[name] = Key(default, entry["meaning"])
    check_described(
        f"keys of [{file}]", accepted, [name for name in described if described[name].meaning], "configuration"
    )
    for name, values in accepted.items():
        key = described[name]
        choices = f"Values: {', '.join(f'`{json.dumps(value)}`' for value in values)}" if values else ""
        key.meaning = sentences(key.meaning, choices)
    return {name: described[name] for name in accepted}


def read_files(running: Node) -> Files:
    texts = read_texts("configuration")
    node = describe("node", keys.node_keys(running.program), texts["node"], parse_example(read("examples/node.toml")))
    cluster = describe("cluster", keys.cluster_keys(running), texts["cluster"], {})
    defaults = keys.cluster_defaults(running)
    check_described("limits and times of a cluster", defaults, defaults.keys() & node.keys(), "configuration")
    # A node's file has these too, for a new cluster. They are listed once.
    for name in [name for name in node if name in defaults]:
        cluster[name] = Key(f"`{json.dumps(defaults[name])}`", node.pop(name).meaning)
    return Files(node, cluster, describe("relay", keys.relay_keys(running.program), texts["relay"], {}))


def key_tables(file: dict[str, Key], title: str) -> list[str]:
    tables: dict[str, list[list[str]]] = {"": []}
    for path, key in file.items():
        heading, _, name = path.rpartition(".")
        tables.setdefault(heading, []).append([f"`{name}`", key.default, key.meaning])
    return [
        block
        for heading, rows in tables.items()
        for block in (heading and f"### {title}: `[{heading}]`", table(["Key", "Default", "Meaning"], rows))
    ]


def render(files: Files) -> list[str]:
    texts = read_texts("configuration")
    introductions, addresses = texts["introductions"], texts["addresses"]
    kinds = find_one("server/protocol/src/resource.rs", r"pub enum ResourceKind\S* \{(.*?)\n\}")
    check_described("kinds of resources", re.findall(r"(?m)^    (\w+)", kinds), addresses, "configuration")
    return [
        "# Configuration",
        introductions["page"],
        "## A node's file",
        introductions["node"],
        *key_tables(files.node, "Node"),
        "## The cluster's settings",
        introductions["cluster"],
        *key_tables(files.cluster, "Cluster"),
        "### Addresses of resources",
        table(["Address", "Participant"], [row for rows in addresses.values() for row in rows.items()]),
        introductions["addresses"],
        "## A relay's file",
        introductions["relay"],
        *key_tables(files.relay, "Relay"),
    ]
