"""Checks that the links in all Markdown files lead to a file of the repository, and to a heading in it.

Links to other hosts are not followed.
"""

import os
import re
import sys
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

from files import ROOT, linted, listed
from markdown_it import MarkdownIt


@cache
def parse(page: Path) -> tuple[set[str], list[tuple[int, str]]]:
    """The anchors of a page, as GitHub names them, and its links with the first line of their paragraph."""
    anchors: set[str] = set()
    links: list[tuple[int, str]] = []
    blocks = MarkdownIt().enable("table").parse(page.read_text(encoding="utf-8"))
    for index, block in enumerate(blocks):
        parts = block.children or [block]
        if blocks[index - 1].type == "heading_open":
            title = "".join(part.content for part in parts if part.type in ("text", "code_inline"))
            anchor = name = re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")
            repeats = 0
            while anchor in anchors:
                repeats += 1
                anchor = f"{name}-{repeats}"
            anchors.add(anchor)
        for part in parts:
            is_html = part.type.startswith("html")
            for key, value in re.findall(r'(\w+)="([^"]*)"', part.content) if is_html else part.attrs.items():
                if key in ("href", "src"):
                    links.append((block.map[0] + 1 if block.map else 0, str(value)))
                elif key in ("id", "name"):
                    anchors.add(str(value))
    return anchors, links


def main() -> int:
    known = {ROOT / path for name in listed() for path in (Path(name), *Path(name).parents)}
    checked, broken = 0, []
    for name in linted("*.md"):
        page = ROOT / name
        for line, link in parse(page)[1]:
            url = urlsplit(link)
            if url.scheme or url.netloc:
                continue
            checked += 1
            target = Path(os.path.normpath(page.parent / unquote(url.path))) if url.path else page
            if url.fragment and target.is_dir():
                target /= "README.md"
            if target not in known:
                broken.append(f"{name}:{line}: {link}: no such file")
            elif url.fragment and target.suffix == ".md" and unquote(url.fragment) not in parse(target)[0]:
                broken.append(f"{name}:{line}: {link}: no such heading")
    print(*broken, f"links: {len(broken)} of {checked} are broken", sep="\n")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
