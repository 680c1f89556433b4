"""Parses .proto files with their comments. It knows only the forms that Verdict's files use, one on each line."""

import re
from dataclasses import dataclass, field

from .source import SourceError, read

BLOCK = r"(service|message|enum|oneof) (\w+) \{(\})?"
RPC = r"rpc (\w+)\(((?:stream )?[\w.]+)\) returns \(((?:stream )?[\w.]+)\);"
FIELD = r"(?:((?:repeated |optional )?[\w.]+|map<\w+, [\w.]+>) )?(\w+) = (\d+);"
IGNORED = r"|(?:syntax|package|option|import|reserved) .*;"


@dataclass
class Member:
    """A call with the types of its request and reply, a field with its type, or a value of an enum."""

    name: str
    types: list[str]
    comment: str
    number: str = ""
    oneof: str = ""


@dataclass
class Definition:
    """A service, message or enum. The name of a nested one begins with that of its message."""

    kind: str
    name: str
    comment: str
    members: list[Member] = field(default_factory=list)


def parse(path: str) -> list[Definition]:
    definitions: list[Definition] = []
    scopes: list[Definition] = []
    comment = oneof = ""
    for number, line in enumerate(map(str.strip, read(path).splitlines()), 1):
        if line.startswith("//"):
            comment += line[2:]
            continue
        if block := re.fullmatch(BLOCK, line):
            kind, name, is_empty = block.groups()
            if kind == "oneof":
                oneof = name
            else:
                definitions.append(Definition(kind, f"{scopes[-1].name}.{name}" if scopes else name, comment))
                if not is_empty:
                    scopes.append(definitions[-1])
        elif line == "}" and oneof:
            oneof = ""
        elif line == "}":
            scopes.pop()
        elif call := re.fullmatch(RPC, line):
            scopes[-1].members.append(Member(call[1], [call[2], call[3]], comment))
        elif scopes and (found := re.fullmatch(FIELD, line)):
            scopes[-1].members.append(Member(found[2], [found[1]] if found[1] else [], comment, found[3], oneof))
        elif not re.fullmatch(IGNORED, line):
            raise SourceError(f"{path}:{number} has an unknown form: extend tools/reference/generator/proto.py")
        comment = ""
    return definitions
