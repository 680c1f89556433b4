"""mdBook's preprocessor: makes links that are written for the repository work in the site.

docs/site/README.md has the rules. mdBook sends the book as JSON on stdin, and reads the changed book from stdout.
"""

import html
import json
import os
import posixpath
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import quote, unquote, urlsplit

Chapter = dict[str, Any]

# mdBook copies all of docs/. Browsers show these files, and would download the others.
COPIED = {".gif", ".jpg", ".json", ".png", ".svg"}
LANGUAGES = {".mjs": "js", ".proto": "protobuf", ".rs": "rust"}
HIGHLIGHTED = {
    ".go",
    ".java",
    ".js",
    ".json",
    ".properties",
    ".py",
    ".sh",
    ".sql",
    ".toml",
    ".ts",
    ".xml",
    ".yaml",
    ".yml",
}
MERMAID = "docs/site/mermaid.min.js"
# These pages are not in the repository, so the manual names them as code.
API_PAGE = re.compile(r"`target/site/(api/[\w/.-]+\.html)`")

# Code is matched too, so that what looks like a link in it stays as it is.
CODE_OR_LINK = re.compile(
    r"^[ ]*(?P<fence>`{3,}|~{3,})(?P<language>[^`\n]*)\n(?P<code>.*?)^[ ]*(?P=fence)[ ]*$"
    r"|(?P<ticks>`+)(?:(?!\n\n).)+?(?P=ticks)"
    r"|(?P<before>\]\(|^\[[^\]^\n]+\]:[ ]+)(?P<link>[^\s()]+)",
    re.MULTILINE | re.DOTALL,
)


def walk_chapters(items: list[Any]) -> Iterator[Chapter]:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from walk_chapters(item["Chapter"]["sub_items"])


def new_chapter(name: str, path: str, content: str) -> Chapter:
    return {"name": name, "content": content, "sub_items": [], "path": path, "source_path": path, "parent_names": []}


def place_page(name: str) -> str:
    """The path in the book of a page of the repository."""
    path = name.removeprefix("docs/") if name.startswith("docs/") else f"repository/{name}"
    return re.sub(r"(^|/)README\.md$", r"\1index.md", path)


def relative_url(target: str, page: str) -> str:
    return quote(posixpath.relpath(target, posixpath.dirname(page) or "."))


def install_mermaid() -> None:
    """Takes the script that draws diagrams out of mdbook-mermaid, which would load its 3 MB into every page."""
    if Path(MERMAID).exists():
        return
    program = shutil.which("mdbook-mermaid") or shutil.which("target/tools/bin/mdbook-mermaid")
    if not program:
        sys.exit("The diagrams need mdbook-mermaid. docs/site/README.md shows how to install it.")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "book.toml").touch()
        subprocess.run([program, "install", folder], check=True, capture_output=True)
        shutil.copy(Path(folder, "mermaid.min.js"), MERMAID)


class Site:
    """The pages of the book. A name is a path in the repository; a path is one in the book."""

    def __init__(self, pages: list[str], files: set[str]) -> None:
        self.files = files
        self.folders = {str(folder) for name in files for folder in PurePosixPath(name).parents}
        self.paths = {name: place_page(name) for name in pages}
        self.sources: list[Chapter] = []

    def convert(self, name: str, text: str) -> str:
        """Adapts the links and diagrams of a Markdown file."""
        page = self.paths[name]
        scripts: list[str] = []

        def replace(match: re.Match[str]) -> str:
            if match["link"]:
                return match["before"] + self.convert_link(name, match["link"])
            if match["language"] == "mermaid":
                install_mermaid()
                scripts[:] = ["site/mermaid.min.js", "site/diagrams.js"]
                return f'<pre class="mermaid">{html.escape(match["code"])}</pre>'
            if api := API_PAGE.fullmatch(match[0]):
                return f"[`{api[1]}`]({relative_url(api[1], page)})"
            return match[0]

        text = CODE_OR_LINK.sub(replace, text)
        return text + "".join(f'\n\n<script defer src="{relative_url(script, page)}"></script>' for script in scripts)

    def convert_link(self, name: str, link: str) -> str:
        url = urlsplit(link)
        if url.scheme or url.netloc or not url.path:
            return link
        target = posixpath.normpath(posixpath.join(posixpath.dirname(name), unquote(url.path)))
        if target not in self.files and target not in self.folders:
            sys.exit(f"{name} links to {link}, but the repository has no {target}")
        return relative_url(self.locate(target), self.paths[name]) + (f"#{url.fragment}" if url.fragment else "")

    def locate(self, name: str) -> str:
        """The path of a file or folder. Adds a page for it if it has none."""
        if (readme := posixpath.normpath(f"{name}/README.md")) in self.files:
            name = readme
        if name.startswith("docs/") and PurePosixPath(name).suffix in COPIED:
            return name.removeprefix("docs/")
        if name not in self.paths:
            # Web servers often hide folders such as .ci. mdBook takes each ".md" in a link for the extension.
            visible = re.sub(r"(^|/)\.", r"\1_", name).replace(".md", "_md")
            self.paths[name] = f"source/{visible}.md"
            self.sources.append(new_chapter(name, self.paths[name], self.show(name)))
        return self.paths[name]

    def show(self, name: str) -> str:
        """The page of a file or folder that SUMMARY.md does not list."""
        if name in self.folders:
            return f"# `{name}/`\n\n" + self.list_links(sorted(n for n in self.files if n.startswith(f"{name}/")), name)
        try:
            text = Path(name).read_text(encoding="utf-8")
        except UnicodeDecodeError:
            return f"# `{name}`\n\nThis file is not text. It is only in the repository.\n"
        suffix = PurePosixPath(name).suffix
        if name.endswith("/README.md"):
            return self.convert(name, text)
        language = suffix[1:] if suffix in HIGHLIGHTED else LANGUAGES.get(suffix, "text")
        fence = "`" * max(3, *(len(ticks) + 1 for ticks in re.findall("`*", text)))
        return f"# `{name}`\n\n{fence}{language}\n{text.rstrip()}\n{fence}\n"

    def list_links(self, names: list[str], folder: str) -> str:
        urls = {name: relative_url(self.locate(name), self.paths[folder]) for name in names}
        return "".join(f"- [`{name.removeprefix(f'{folder}/')}`]({url})\n" for name, url in urls.items())

    def source_index(self) -> Chapter:
        """The parent of the added pages. site.css hides them in the sidebar."""
        sources = sorted(self.sources, key=lambda chapter: chapter["name"])
        links = "".join(f"- [`{page['name']}`]({relative_url(page['path'], 'source/index.md')})\n" for page in sources)
        text = f"# Source files\n\nThe files and folders of the repository that this manual links to.\n\n{links}"
        index = new_chapter("Source files", "source/index.md", text)
        return index | {"sub_items": [{"Chapter": chapter} for chapter in sources]}


def list_files() -> set[str]:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    result = subprocess.run(command, stdout=subprocess.PIPE, encoding="utf-8")
    if result.returncode != 0:
        sys.exit("The site can be built only in a Git checkout.")
    return {name for name in result.stdout.split("\0") if Path(name).is_file()}


def main() -> None:
    if sys.argv[1:2] == ["supports"]:
        sys.exit(0 if sys.argv[2:] == ["html"] else 1)
    context, book = json.load(sys.stdin.buffer)
    os.chdir(context["root"])
    listed = [chapter for chapter in walk_chapters(book["items"]) if chapter["path"]]
    pages = {posixpath.normpath(f"docs/{chapter['path']}"): chapter for chapter in listed}
    site = Site(list(pages), list_files())
    for name, chapter in pages.items():
        chapter["content"] = site.convert(name, chapter["content"])
        chapter["path"] = chapter["source_path"] = site.paths[name]
    book["items"] += ["Separator", {"Chapter": site.source_index()}]
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
