"""Builds the site and checks it. Small sites with a fault show that each check can fail.

Usage: python test_site.py [PATH_OF_THE_VERDICT_BINARY]      the binary is not used
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from dead_links import find_dead_links

ROOT = Path(__file__).resolve().parents[2]
MDBOOK = shutil.which("mdbook") or ROOT / "target/tools/bin/mdbook"


def build(root: Path, site: Path) -> None:
    result = subprocess.run([MDBOOK, "build", "--dest-dir", site], cwd=root, capture_output=True, text=True)
    # mdBook warns of text that it drops, such as <NAME> outside of backticks.
    if result.returncode != 0 or "WARN" in result.stderr:
        raise AssertionError(result.stderr)


def unlisted_pages(root: Path) -> list[str]:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"]
    pages = subprocess.check_output(command, cwd=root / "docs", text=True).splitlines()
    listed = re.findall(r"\]\((.+)\)", (root / "docs/SUMMARY.md").read_text())
    return sorted(set(pages) - {"SUMMARY.md", *listed})


def search(site: Path, word: str) -> set[str]:
    """The pages in whose text the search index has a word. The word must be its own stem."""
    (file,) = site.glob("searchindex*.js")
    (quoted,) = re.findall(r"JSON\.parse\('(.*)'\)", file.read_text(), re.S)
    index = json.loads(re.sub(r"\\(['\\])", r"\1", quoted))
    node = index["index"]["index"]["body"]["root"]
    for letter in word:
        node = node.get(letter, {})
    return {index["doc_urls"][int(number)].split("#")[0] for number in node.get("docs", {})}


class Manual(unittest.TestCase):
    maxDiff = None
    site: Path

    @classmethod
    def setUpClass(cls) -> None:
        cls.site = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        build(ROOT, cls.site)

    def test_no_link_is_dead(self) -> None:
        self.assertEqual(find_dead_links(self.site, with_api=False), [])

    def test_the_summary_lists_each_page(self) -> None:
        self.assertEqual(unlisted_pages(ROOT), [])

    def test_search_finds_pages_inside_and_outside_of_docs(self) -> None:
        self.assertIn("sagas.html", search(self.site, "pivot"))
        self.assertIn("repository/sdk/python/stacks.html", search(self.site, "asyncpg"))


class SmallSite(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.site = self.root / "target/site"
        subprocess.run(["git", "init", "--quiet"], cwd=self.root, check=True)
        for name in ("book.toml", "tools/site/preprocess.py", "docs/site/site.css"):
            self.write(name, (ROOT / name).read_text())
        self.write("docs/SUMMARY.md", "[Front](README.md)\n[SDK](../sdk/README.md)\n")
        self.write("sdk/README.md", "# SDK\n\n## Sagas\n\nA pivot. [Back](../docs/README.md#front)\n")
        self.write("sdk/src/.hidden/main.py", 'walrus = """\n```\n[a](b)\n{{#include c}}\n"""\n')

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def build(self, text: str) -> str:
        self.write("docs/README.md", f"# Front\n\n{text}\n")
        build(self.root, self.site)
        return (self.site / "index.html").read_text()

    def test_folders_and_source_files_become_pages(self) -> None:
        front = self.build("[a](../sdk#sagas) [`b`][b]\n\n[b]: ../sdk/src")
        self.assertEqual(find_dead_links(self.site), [])
        self.assertIn('href="repository/sdk/index.html#sagas"', front)
        self.assertIn('href="source/sdk/src.html"', front)
        self.assertIn("```\n[a](b)\n{{#include c}}", (self.site / "source/sdk/src/_hidden/main.py.html").read_text())

    def test_code_keeps_what_looks_like_a_link(self) -> None:
        front = self.build("`calls[0](x)`\n\n- item\n\n  ```python\n  calls[1](y)\n\n  calls[2](z)\n  ```")
        self.assertIn("calls[0](x)", front)
        self.assertIn("calls[1](y)\n\ncalls[2](z)", front)

    def test_a_link_to_a_missing_file_stops_the_build(self) -> None:
        with self.assertRaisesRegex(AssertionError, "docs/README.md links to ../gone.py, but the repository has no"):
            self.build("[a](../gone.py)")

    def test_text_that_is_taken_for_html_fails(self) -> None:
        with self.assertRaisesRegex(AssertionError, "WARN"):
            self.build("Call it <NAME>.")

    def test_dead_links_and_anchors_are_found(self) -> None:
        tags = '<img src="gone.png"> <a href="../../book.toml">b</a>'
        self.build(f"[a](../sdk#gone) {tags} `target/site/api/rust/index.html`")
        dead = [
            "index.html: ../../book.toml: no such file",
            "index.html: gone.png: no such file",
            "index.html: repository/sdk/index.html#gone: no such anchor",
        ]
        self.assertEqual(find_dead_links(self.site, with_api=False), dead)
        self.assertCountEqual(find_dead_links(self.site), [*dead, "index.html: api/rust/index.html: no such file"])

    def test_a_page_that_the_summary_lacks_is_found(self) -> None:
        self.write("docs/start/new.md", "# New\n")
        self.assertEqual(unlisted_pages(self.root), ["start/new.md"])

    def test_search_lacks_the_words_of_source_files(self) -> None:
        self.write("sdk/notes.txt", "narwhal\n")
        self.build("[a](../sdk/notes.txt)")
        self.assertEqual(search(self.site, "pivot"), {"repository/sdk/index.html"})
        self.assertEqual(search(self.site, "narwhal"), set())


if __name__ == "__main__":
    if len(sys.argv) > 1 and Path(sys.argv[1]).is_file():
        del sys.argv[1]
    unittest.main()
