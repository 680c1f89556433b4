"""Splits Rust source into items, without a compiler and whatever the features are."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

TOKEN = re.compile(
    r"""//[^\n]*|/\*.*?\*/|b?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.[^']*|[^'\\])'|['$]?\w+|::|->|=>|\S""", re.S
)
KINDS = {"mod", "use", "struct", "enum", "trait", "impl", "fn", "type", "const", "static", "macro_rules"}

# A bracket with all that it contains is one token.
Tokens = list[str]


def tokenize(source: str) -> Tokens:
    stack: list[Tokens] = [[]]
    for match in TOKEN.finditer(source):
        token = match.group()
        if token in ("(", "[", "{"):
            stack.append([token])
        elif token in (")", "]", "}"):
            group = " ".join([*stack.pop(), token])
            stack[-1].append(group)
        elif not token.startswith(("//", "/*")):
            stack[-1].append(token)
    (tokens,) = stack
    return tokens


def inside(group: str) -> Tokens:
    return tokenize(group[1:-1])


def split(tokens: Tokens, separator: str = ",") -> list[Tokens]:
    """Splits at the separators that are outside angle brackets."""
    parts: list[Tokens] = [[]]
    depth = 0
    for token in tokens:
        depth += (token == "<") - (token == ">")
        if token == separator and depth == 0:
            parts.append([])
        else:
            parts[-1].append(token)
    return [part for part in parts if part]


class Item:
    """A declaration, a field or a variant. `tokens` starts after its attributes and visibility."""

    def __init__(self, tokens: Tokens) -> None:
        self.attributes = ""
        while tokens[:1] == ["#"]:
            length = 3 if tokens[1] == "!" else 2
            self.attributes += tokens[length - 1].replace(" ", "")
            tokens = tokens[length:]
        self.public = False
        if tokens[:1] == ["pub"]:
            self.public = not re.match(r"\( (crate|super|self) \)|\( in ", tokens[1])
            tokens = tokens[1 if self.public else 2 :]
        self.tokens = tokens
        start = tokens.index("fn") if "fn" in tokens[:3] else 0
        self.kind = tokens[start] if tokens and tokens[start] in KINDS else ""
        self.name = tokens[start + 1] if self.kind else "".join(tokens[:1])
        self.exhaustive = "[non_exhaustive]" not in self.attributes


def items(tokens: Tokens) -> Iterator[Item]:
    """Yields the declarations of a module, trait or `impl`, except those for tests."""
    start = 0
    for end, token in enumerate(tokens, 1):
        if token == ";" or token[0] == "{":
            item = Item(tokens[start:end])
            if token == ";" or item.kind not in ("use", "const", "static"):
                start = end
                if not re.search(r"\[cfg\((all\()?test\b", item.attributes):
                    yield item


@dataclass
class Import:
    name: str
    path: Tokens


def imports(tokens: Tokens, prefix: Tokens) -> Iterator[Import]:
    """Expands the tree of a `use`."""
    path = prefix + [token for token in split(tokens, "as")[0] if token not in ("::", "self")]
    if path[-1][0] == "{":
        for part in split(inside(path[-1])):
            yield from imports(part, path[:-1])
    else:
        yield Import(tokens[-1] if "as" in tokens else path[-1], path)
