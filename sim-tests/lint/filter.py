"""Reads cargo's JSON messages. Prints errors, and warnings outside the excluded files, and fails if there are any."""

import json
import sys
from pathlib import Path


def main() -> int:
    excluded = set(Path(__file__).with_name("excluded").read_text().splitlines())
    failed = False
    for line in sys.stdin:
        message = json.loads(line).get("message")
        if message is None:
            continue
        files = {span["file_name"] for span in message["spans"] if span["is_primary"]}
        if message["level"] == "warning" and files and files <= excluded:
            continue
        print(message["rendered"], file=sys.stderr)
        failed = True
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
