"""Reads the steps of a tutorial from its page.

| on the page                                    | step                                                     |
|------------------------------------------------|----------------------------------------------------------|
| a block after a paragraph that ends in `NAME`: | a file, unless the block is `sh`                         |
| an `sh` block                                  | commands, which must succeed                             |
| a `text` block right after it                  | their whole output; XID and TIME stand for such values   |
| a paragraph with <http://…>                    | a visit to the console, which must show each bold phrase |
| "click the first transaction" in it            | the phrases after that are on that transaction's page    |
"""

import re
from dataclasses import dataclass

from markdown_it import MarkdownIt

PLACEHOLDERS = {"XID": r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "TIME": r"\d[\d.]* (ms|s|min)( \d+ s)?"}


@dataclass
class File:
    line: int
    name: str
    text: str


@dataclass
class Commands:
    line: int
    text: str
    output: str | None = None


@dataclass
class Visit:
    line: int
    url: str
    opens_first_transaction: bool
    phrases: list[str]


def read_steps(page):
    steps, paragraph = [], ""
    for block in MarkdownIt().parse(page):
        if block.type == "inline":
            paragraph = " ".join(block.content.split())
            if url := re.search(r"<(http://.*?)>", paragraph):
                for clicks, part in enumerate(paragraph.split("click the first transaction")):
                    if phrases := re.findall(r"\*\*(.*?)\*\*", part):
                        steps.append(Visit(block.map[0] + 1, url[1], clicks > 0, phrases))
        elif block.type == "fence":
            line = block.map[0] + 1
            if block.info == "sh":
                steps.append(Commands(line, block.content))
            elif name := re.search(r"`([^`]+)`:$", paragraph):
                steps.append(File(line, name[1], block.content))
            elif block.info == "text" and not paragraph and isinstance(steps[-1], Commands):
                steps[-1].output = block.content
            else:
                raise ValueError(f"line {line}: this block is not a file, commands or their output")
            paragraph = ""
    return steps


def is_shown(output, shown):
    """Whether the output is the one that the page shows."""
    pattern = re.escape(_normalize(shown))
    for name, value in PLACEHOLDERS.items():
        pattern = pattern.replace(name, value)
    return re.fullmatch(pattern, _normalize(output)) is not None


def _normalize(output):
    """Ignores the width of columns, and Bash's notes on killed programs, which have no fixed form or moment."""
    return "\n".join(" ".join(line.split()) for line in output.splitlines() if "Killed" not in line.split())
