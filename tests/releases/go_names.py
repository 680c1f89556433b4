"""The exported names and signatures of the Go SDK, as a set of short facts.

It reads source text in the layout of gofmt, so it needs no build. It does not see the values of constants, inferred
types, or members that are promoted from an embedded type.
"""

import re
from collections.abc import Iterator
from pathlib import Path

# surface.grpc_facts covers what v1 is generated from.
SKIPPED = {"internal", "tests", "v1"}
COMMENT_OR_LITERAL = re.compile(r"""//[^\n]*|/\*.*?\*/|`[^`]*`|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])+'""", re.S)
NAMES = r"\w+(?:, \w+)*"


def split(text: str, separator: str) -> list[str]:
    """Splits at a character outside of all brackets, and drops empty parts."""
    parts, depth = [""], 0
    for character in text:
        depth += (character in "([{") - (character in ")]}")
        if depth == 0 and character == separator:
            parts.append("")
        else:
            parts[-1] += character
    return [part.strip() for part in parts if part.strip()]


def take_group(text: str) -> tuple[str, str]:
    """The text begins with a parenthesis. Returns what that encloses, and the rest."""
    depth = 0
    for place, character in enumerate(text):
        depth += (character == "(") - (character == ")")
        if depth == 0:
            return text[1:place], text[place + 1 :]
    raise ValueError(f"a parenthesis is not closed: {text}")


def drop_parameter_names(text: str) -> str:
    """Turns `(a, b int) (err error)` into `(int, int) error`."""
    if "(" not in text:
        return text
    before = text[: text.index("(")]
    inner, rest = take_group(text[len(before) :])
    types = split(inner, ",")
    if any(re.match(r"(?!chan )\w+ ", one) for one in types):
        for place in reversed(range(len(types))):
            types[place] = types[place].partition(" ")[2] or types[place + 1]
    listed = ", ".join(map(drop_parameter_names, types))
    is_single_result = before == " " and len(types) == 1
    return before + (listed if is_single_result else f"({listed})") + drop_parameter_names(rest)


def function_facts(text: str) -> Iterator[str]:
    owner = receiver = ""
    if text.startswith("("):
        receiver, text = take_group(text)
        owner = split(receiver, " ")[-1].lstrip("*").partition("[")[0] + "."
    header = " ".join(part for part in split(text, " ") if not part.startswith("{"))
    name = re.split(r"\W", header)[0]
    if name[0].isupper() and (owner + name)[0].isupper():
        yield f"{owner}{name} func{drop_parameter_names(header.removeprefix(name))}"
        if owner and "*" not in receiver:
            yield f"{owner}{name} has a value receiver"


def type_facts(text: str) -> Iterator[str]:
    declared, *rest = split(text, " ")
    name, definition = declared.partition("[")[0], " ".join(rest)
    if not name[0].isupper():
        return
    found = re.fullmatch(r"(struct|interface) ?\{(.*)\}", definition, re.S)
    # Programs cannot name the parameter of `func(*options)`.
    kind = found[1] if found else re.sub(r"^func\(\*[a-z]\w*\)$", "func(*unexported)", drop_parameter_names(definition))
    yield f"{name} type{declared.removeprefix(name)} {kind}"
    members = [drop_parameter_names(one) for one in split(found[2], "\n")] if found else []
    if kind == "interface":
        exported = sorted(one for one in members if not re.match(r"[a-z_]\w*\(", one))
        yield from (f"{name} has {one}" for one in exported)
        if len(exported) == len(members):
            yield f"{name} is implemented with {'; '.join(exported)}"
        return
    for member in (one.removesuffix(' ""') for one in members):
        if field := re.fullmatch(rf"({NAMES}) (.*)", member, re.S):
            yield from (f"{name}.{one} field {field[2]}" for one in field[1].split(", ") if one[0].isupper())
        elif re.match(r"\*?(\w+\.)?[A-Z]", member):
            yield f"{name} embeds {member}"


def value_facts(keyword: str, text: str) -> Iterator[str]:
    for names, declared in re.findall(rf"^({NAMES})([^=]*)", text):
        yield from (f"{name} {keyword}{declared.rstrip()}" for name in names.split(", ") if name[0].isupper())


def implementation_facts(source: str) -> Iterator[str]:
    """An interface with unexported methods has only the package's own implementations, which no other fact shows."""
    methods = set(re.findall(r"(?m)^func \((?:\w+ )?(\*?[A-Z]\w*)[^)]*\) ([a-z]\w*)\(", source))
    for interface, body in re.findall(r"(?ms)^type ([A-Z]\w*) interface \{$(.*?)^\}", source):
        hidden = re.findall(r"(?m)^\s*([a-z]\w*)\(", body)
        for owner in (owner for owner, method in methods if method in hidden):
            yield from (f"{interface} is implemented by {one}" for one in (owner, f"*{owner.lstrip('*')}"))


def source_facts(source: str) -> set[str]:
    """From all files of one package."""
    source = COMMENT_OR_LITERAL.sub(lambda found: "" if found[0].startswith("/") else '""', source)
    facts = set(implementation_facts(source))
    for declaration in split(re.sub(r"[ \t]+", " ", source), "\n"):
        keyword, _, text = declaration.partition(" ")
        if keyword == "func":
            facts.update(function_facts(text))
        elif keyword in ("type", "var", "const"):
            for one in split(text[1:-1], "\n") if text.startswith("(") else [text]:
                facts.update(type_facts(one) if keyword == "type" else value_facts(keyword, one))
    return facts


def go_facts(sources: Path) -> set[str]:
    """Each fact begins with the import path of its package."""
    folder, facts = sources / "sdk/go", set()
    (module,) = re.findall(r"(?m)^module (\S+)", (folder / "go.mod").read_text())
    files = [file for file in folder.rglob("*.go") if not file.stem.endswith("_test")]
    for package in {file.parent.relative_to(folder) for file in files}:
        if SKIPPED.isdisjoint(package.parts):
            source = "".join(file.read_text() for file in files if file.parent == folder / package)
            facts |= {f"{module / package}.{fact}" for fact in source_facts(source)}
    return facts


def read_example(sources: Path) -> str:
    """The complete program in the SDK's README."""
    (program,) = re.findall(r"(?s)```go\n(package main\n.*?)```", (sources / "sdk/go/README.md").read_text())
    return str(program)
