"""Expands a `macro_rules` with one rule. Some public types are declared by such macros."""

import re

from rust_source import Tokens, inside

# The text of each variable, under its name and its position in each repetition around it.
Bindings = dict[tuple[str, tuple[int, ...]], str]
REPEATS = ("*", "+", "?")


def repetition(tokens: Tokens) -> tuple[Tokens, Tokens, Tokens]:
    """Splits what follows `$` into the repeated part, the separator and the rest."""
    end = 1 if tokens[1] in REPEATS else 2
    return inside(tokens[0]), tokens[1:end], tokens[end + 1 :]


def match(pattern: Tokens, source: Tokens, at: tuple[int, ...], bound: Bindings) -> Tokens | None:
    """Returns the rest of the source, or None if its start does not match."""
    while pattern:
        token, *pattern = pattern
        if token == "$":
            part, separator, pattern = repetition(pattern)
            turn = 0
            while (
                source and (rest := match(separator + part if turn else part, source, (*at, turn), bound)) is not None
            ):
                source, turn = rest, turn + 1
            continue
        if not source:
            return None
        length = 1
        if token[0] == "$":
            _, kind, *pattern = pattern
            if kind not in ("ident", "literal", "tt"):
                while length < len(source) and source[length] not in (",", ";", *pattern[:1]):
                    length += 1
            bound[token, at] = " ".join(source[:length])
        elif token[0] in "([{" and token[0] == source[0][0]:
            if match(inside(token), inside(source[0]), at, bound) != []:
                return None
        elif token != source[0]:
            return None
        source = source[length:]
    return source


def substitute(body: Tokens, at: tuple[int, ...], bound: Bindings) -> str:
    result = []
    while body:
        token, *body = body
        if token == "$":
            part, separator, body = repetition(body)
            names = re.findall(r"\$\w+", " ".join(part))
            turns = {place[: len(at) + 1] for name, place in bound if name in names and place[: len(at)] == at} - {at}
            result.append(" ".join(["", *separator, ""]).join(substitute(part, turn, bound) for turn in sorted(turns)))
        elif token[0] == "$":
            result.append(next(bound[key] for depth in range(len(at) + 1) if (key := (token, at[:depth])) in bound))
        elif token[0] in "([{":
            result.append(f"{token[0]} {substitute(inside(token), at, bound)} {token[-1]}")
        else:
            result.append(token)
    return " ".join(result)


def expand(rules: str, arguments: str) -> Tokens:
    pattern, _, body, *_ = inside(rules)
    bound: Bindings = {("$crate", ()): "crate"}
    if match(inside(pattern), inside(arguments), (), bound) != []:
        raise ValueError(f"cannot expand a macro: {arguments} does not match its first rule, {pattern}")
    return inside(substitute([body], (), bound))
