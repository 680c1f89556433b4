"""Refuses phrases that readers have to puzzle over, in comments, messages, names of functions and documents.

Usage: python3 tools/checks/plain_words.py [PATH ...]     without paths: the .rs, .md, .proto, .toml, .py and .ts files
"""

import re
import sys

from files import linted

# Only phrases that are always wrong here. A node, a message or a transaction is "it".
PHRASES = [
    (r"whoever|whomever|whoso", "name it: the client, the node, the participant that ..."),
    (r"(?:by|to|does) who", "name it: the client, the node, the participant that ..."),
    (r"whom", "write which or that, or name the subject"),
    (r"he|his|him|himself|herself", "write it, its and itself; they and their of people"),
    (r"hears", "write receives, gets or learns"),
    (r"speaks? for", "write votes for, reports for or represents"),
    (r"(?:keep|keeps|kept) (?:its|their) word", "write does what it voted for"),
    (r"told once more", "write the message is sent again"),
    (r"(?:that|which) (?:is|are) none|(?:is|are) none any more", "write an invalid ..., or no longer a ..."),
    (r"leads? no more", "write lost leadership, or is no longer the leader"),
    (r"in silence", "write without an error, or without a report"),
    (r"by word", "write by an operator's decision"),
    (r"what (?:came|comes) of", "write the outcome or the result of"),
    (r"(?:of|after|at most|at least|every) (?:about )?so many", "write the number, or name the parameter"),
]
PATTERNS = [(re.compile(rf"\b(?:{phrase})\b", re.I), advice) for phrase, advice in PHRASES]

# What people read in a line of Rust: string literals, the comment, and the name of a function.
RUST_TEXT = re.compile(r'"(?:[^"\\]|\\.)*(?:"|$)|//.*|\bfn \w+')


def text_of(path, line):
    if path.endswith(".py") and re.match(r"\s*(async )?def ", line):
        return line.replace("_", " ")
    if not path.endswith(".rs"):
        return line
    return " | ".join(part.replace("_", " ") if part.startswith("fn ") else part for part in RUST_TEXT.findall(line))


def main(paths):
    if not paths:
        paths = linted("*.rs", "*.md", "*.proto", "*.toml", "*.py", "*.ts")
    count = 0
    for path in paths:
        with open(path, encoding="utf-8") as file:
            for number, line in enumerate(file, 1):
                text = text_of(path, line)
                for pattern, advice in PATTERNS:
                    for found in pattern.finditer(text):
                        count += 1
                        print(f'{path}:{number}: "{found.group()}": {advice}', file=sys.stderr)
    print(f"plain words: {count} phrases to replace in {len(paths)} files")
    return 1 if count else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
