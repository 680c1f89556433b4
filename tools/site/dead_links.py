"""Lists the dead links and anchors of a built site. Links to other hosts are not followed.

Usage: python3 tools/site/dead_links.py target/site      after mdBook and the API documentation are built
"""

import os
import sys
from functools import cache
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(file.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for key, value in attrs:
            if value and key in ("href", "src") and tag != "base":
                self.links.add(value)
            elif value and (key == "id" or (tag, key) == ("a", "name")):
                self.anchors.add(value)


def find_dead_links(site: Path, *, with_api: bool = True) -> list[str]:
    """Reads the pages of the manual. Those of the API documentation count only as targets."""
    site = site.resolve()
    parse, dead = cache(Page), []
    for file in sorted(site.rglob("*.html")):
        if file.is_relative_to(site / "api"):
            continue
        for link in sorted(parse(file).links):
            url = urlsplit(link)
            target = Path(os.path.normpath(file.parent / unquote(url.path))) if url.path else file
            if url.scheme or url.netloc or (not with_api and target.is_relative_to(site / "api")):
                continue
            # A link to a folder shows no page if the site is opened without a server.
            if not target.is_file() or not target.is_relative_to(site):
                dead.append(f"{file.relative_to(site)}: {link}: no such file")
            elif url.fragment and target.suffix == ".html" and unquote(url.fragment) not in parse(target).anchors:
                dead.append(f"{file.relative_to(site)}: {link}: no such anchor")
    return dead


if __name__ == "__main__":
    if len(sys.argv) != 2 or not Path(sys.argv[1], "index.html").is_file():
        sys.exit("Name the folder of a built site, such as target/site.")
    sys.exit("\n".join(find_dead_links(Path(sys.argv[1]))) or 0)
