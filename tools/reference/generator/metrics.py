"""metrics.md, from `verdict metrics list`, checked against a running node."""

import re

from .markdown import prose, table
from .program import Node
from .source import SourceError


def parse_catalog(catalog: str) -> list[list[str]]:
    """Name, type, labels and meaning of each metric."""
    rows = []
    for line in catalog.strip().splitlines()[2:]:
        row = re.fullmatch(r"\| `(\w+)` \| (\w+) \| (.*?) \| (.+) \|", line)
        if not row:
            raise SourceError(f"verdict metrics list prints a line of an unknown form: {line}")
        rows.append(list(row.groups()))
    return rows


def check_listed(exposition: str, rows: list[list[str]]) -> None:
    listed = {(name.removesuffix("_total"), kind) for name, kind, _, _ in rows}
    exported = {(name.removesuffix("_total"), kind) for name, kind in re.findall(r"# TYPE (\w+) (\w+)", exposition)}
    if not exported:
        raise SourceError("the node exports no metrics")
    if unlisted := exported - listed:
        raise SourceError(f"a node exports metrics that `verdict metrics list` lacks: {sorted(unlisted)}")


def metric_table(rows: list[list[str]]) -> str:
    cells = [(f"`{name}`", kind, re.sub(r"\w+", r"`\g<0>`", labels), prose(text)) for name, kind, labels, text in rows]
    return table(["Metric", "Type", "Labels", "Meaning"], cells)


def render(node: Node) -> list[str]:
    of_nodes = parse_catalog(node.program.run("metrics", "list"))
    check_listed(node.scrape(), of_nodes)
    return [
        "# Metrics",
        "The [guide to metrics](../metrics.md) explains how to scrape them and how to combine those of several nodes.",
        "## Nodes",
        metric_table(of_nodes),
        "## Relays and inboxes",
        metric_table(parse_catalog(node.program.run("metrics", "list", "--relay"))),
    ]
