"""Finds the keys that the binary accepts in a file. Its error for an unknown key lists the valid ones."""

import re
import tomllib
from collections.abc import Callable
from typing import Any

from .program import Node, Program
from .source import SourceError

# Each key with the values that it can have, if they are a fixed list. NAME stands for a name that the user chooses.
Keys = dict[str, list[str]]
# Returns the error for a file with this text.
Check = Callable[[str], str]

UNKNOWN = "zzz"
DEFAULT_TABLES = ("limits", "retention", "timeouts")


def expected_names(error: str) -> list[str]:
    found = re.search(rf"(?:{UNKNOWN}: unknown key|unknown (?:field|variant) `{UNKNOWN}`), expected (.*)", error)
    return re.findall(r"`(\w+)`", found[1]) if found else []


def find_keys(check: Check, table: str = "") -> Keys:
    """The keys in a table and below it. `table` is empty or ends with a dot."""
    error = check(f"{table}{UNKNOWN} = 1")
    names = expected_names(error)
    if "unknown variant" in error and names:
        return {table[:-1]: names}
    if names:
        return {key: values for name in names for key, values in find_keys(check, f"{table}{name}.").items()}
    if not table:
        raise SourceError(f"the error for an unknown key lists no keys: {error}")
    if table.count(".") == 1 and expected_names(check(f"{table}name.{UNKNOWN} = 1")):
        return {key.replace(".name.", ".NAME.", 1): values for key, values in find_keys(check, f"{table}name.").items()}
    return {table[:-1]: []}


def checker(program: Program, *command: str) -> Check:
    def check(text: str) -> str:
        (program.folder / "probe.toml").write_text(text)
        return program.attempt(*command, "probe.toml").stderr

    return check


def node_keys(program: Program) -> Keys:
    # No node starts: the file never names a cluster.
    return find_keys(checker(program, "serve", "--config"))


def relay_keys(program: Program) -> Keys:
    check = checker(program, "outbox", "status", "--config")
    keys = find_keys(check)
    # The keys of this table depend on its kind.
    del keys["database"]
    kinds = expected_names(check(f'database.kind = "{UNKNOWN}"'))
    errors = [check(f'database = {{ kind = "{kind}", {UNKNOWN} = 1 }}') for kind in kinds]
    others: Keys = {f"database.{name}": [] for error in errors for name in expected_names(error)}
    return {"database.kind": kinds} | others | keys


def cluster_defaults(node: Node) -> dict[str, Any]:
    """The limits and times of a new cluster."""
    settings = tomllib.loads(node.program.run("settings", "show", *node.flags))
    return {f"{table}.{name}": value for table in DEFAULT_TABLES for name, value in settings[table].items()}


def cluster_keys(node: Node) -> Keys:
    """The other settings of a cluster."""
    keys = find_keys(checker(node.program, "apply", "--dry-run", *node.flags, "-f"))
    return {key: values for key, values in keys.items() if key not in DEFAULT_TABLES}
