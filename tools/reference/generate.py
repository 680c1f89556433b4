"""Writes the generated pages of the reference, from a `verdict` binary and the source that it was built from."""

import argparse
import sys
from pathlib import Path

from generator.pages import FOLDER, render_pages
from generator.source import SourceError


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="such as target/debug/verdict")
    binary = parser.parse_args().binary
    if not binary.is_file():
        parser.error(f"{binary} is missing: build it with `cargo build`")
    try:
        pages = render_pages(binary.resolve())
    except SourceError as error:
        sys.exit(f"no page was written: {error}")
    for name, text in pages.items():
        (FOLDER / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
