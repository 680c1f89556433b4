"""Markdown that GitHub and mdBook show alike."""

import re
from collections.abc import Iterable, Sequence

# Words that belong in code spans. As prose, flags would lose a hyphen to smart punctuation, and URLs become links.
CODE = "|".join(
    [
        r"(?<![\w-])--[a-z][\w-]*",
        r"\b[a-z+]+://[^\s,)]*[^\s,.)]",
        r"\bVERDICT_\w+(?:=\w+)?|\$[A-Z]+",
        r'\[[a-z.]+\]|\["[^]]*"\]|"\w+"',
        r"\b[a-z.]+_[a-z_]+\b",
    ]
)


def prose(text: str) -> str:
    """Converts the plain text of a help or a comment, which may have code spans."""

    def convert(found: re.Match[str]) -> str:
        if found["span"]:
            return found[0]
        if found["page"]:
            return f"[{found[0]}](../{found['page']})"
        return f"`{found[0]}`" if found["code"] else f"\\{found[0]}"

    pattern = rf"(?P<span>`[^`]*`)|docs/(?P<page>[\w/-]+\.md)|(?P<code>{CODE})|[<*]"
    return re.sub(pattern, convert, " ".join(text.split()))


def sentences(*texts: str) -> str:
    return " ".join(text if text.endswith((".", ":")) else f"{text}." for text in texts if text)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Empty if there are no rows. A column without content is left out."""
    body = list(rows)
    columns = [index for index in range(len(header)) if any(row[index] for row in body)]
    lines = [[row[index].replace("|", "\\|") for index in columns] for row in [header, ["---"] * len(header), *body]]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) if body else ""


def fenced(text: str) -> str:
    return f"```text\n{text}\n```"
