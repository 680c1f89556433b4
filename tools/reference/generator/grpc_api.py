"""grpc.md, from the .proto files of the package verdict.v1."""

import re

from .markdown import prose, sentences, table
from .proto import Definition, read_definitions
from .source import ROOT, check_described, find_one, read_texts

FOLDER = "proto/proto/verdict/v1"


def link(heading: str) -> str:
    return f"[{heading}](#{heading.lower().replace('.', '').replace(' ', '-')})"


def link_types(text: str) -> str:
    """Links the names in a type such as `repeated Branch`."""
    return re.sub(r"[A-Z][\w.]*", lambda found: link(found[0]), text.replace("<", "\\<"))


def convert_comment(comment: str) -> str:
    """As `prose`, but a name such as RunSagaRequest.reply_when becomes one code span."""
    return prose(re.sub(r"(`[^`]*`)|\b[A-Z]\w+\.\w+", lambda found: found[1] or f"`{found[0]}`", comment))


def describe(definition: Definition) -> list[str]:
    rows = []
    for member in definition.members:
        types = [link_types(each) for each in member.types]
        meaning = sentences(member.oneof and f"In the oneof `{member.oneof}`", convert_comment(member.comment))
        rows.append([f"`{member.name}`", *types, member.number, meaning])
    columns = {"service": ["Call", "Request", "Reply"], "message": ["Field", "Type"], "enum": ["Value"]}
    members = table([*columns[definition.kind], "Number", "Meaning"], rows)
    return [f"### {definition.name}", convert_comment(definition.comment), members or "No fields."]


def general_rules(title: str) -> list[str]:
    """A list in the comment at the top of verdict.proto."""
    comment = find_one(f"{FOLDER}/verdict.proto", rf"// {title}:\n//\n((?:// [^\n]+\n)+)")
    items = re.split(r"(?m)^- ", re.sub(r"(?m)^// ", "", comment))[1:]
    return [f"## {title}", "\n".join(f"- {prose(item)}" for item in items)]


def render() -> list[str]:
    files = sorted(path.name for path in (ROOT / FOLDER).glob("*.proto"))
    definitions = {each.name: each for each in read_definitions()}
    services = {name for name, each in definitions.items() if each.kind == "service"}
    groups = read_texts("grpc_api")
    check_described("services", services, [name for group in groups.values() for name in group["services"]], "grpc_api")
    sources = ", ".join(f"[`{file}`](../../{FOLDER}/{file})" for file in files)
    overview = [(link(title), ", ".join(map(link, group["services"]))) for title, group in groups.items()]
    blocks = [
        "# gRPC API",
        f"All calls and messages of the package `verdict.v1`, from {sources}. The nodes also serve gRPC reflection. "
        "[Verdict from any language](../any-language.md) is the guide, and [Errors](errors.md) lists the error codes.",
        table(["For", "Services"], overview),
        *general_rules("Rules for every call"),
        *general_rules("Formats"),
    ]
    for title, group in groups.items():
        blocks += [f"## {title}", group["text"]]
        for name in group["services"]:
            blocks += describe(definitions[name])
    blocks.append("## Messages and enums")
    for name in sorted(definitions.keys() - services):
        blocks += describe(definitions[name])
    return blocks
