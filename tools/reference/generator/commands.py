"""commands.md, from `--help` of every command."""

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field

from .markdown import fenced, prose, sentences, table
from .program import Program
from .source import SourceError

# It has no flags of its own.
PLAIN_COMMAND = "verdict cluster status"


@dataclass(frozen=True)
class Flag:
    """A flag or a positional argument. Default and meaning are Markdown."""

    name: str
    default: str
    meaning: str


@dataclass
class Command:
    name: str
    about: list[str]
    usage: str
    flags: list[Flag] = field(default_factory=list)
    subcommands: dict[str, str] = field(default_factory=dict)
    epilogue: list[str] = field(default_factory=list)


def parse_flag(entry: str) -> Flag:
    name, text = [*re.split(r"\s{2,}", entry.strip(), maxsplit=1), ""][:2]
    if not re.fullmatch(r"(-\w, )?--[\w-]+( \[?<.+)?|[<\[].+", name):
        raise SourceError(f"the help has a flag of an unknown form: {entry}")
    annotation = r"\[(env|default|possible values): (.*?)=?\]"
    notes = dict(re.findall(annotation, text))
    text, _, listed = re.sub(annotation, "", text).partition("Possible values:")
    values = [f"`{value}`" for value in notes.get("possible values", "").split(", ") if value]
    for value, about in re.findall(r"(?m)^ +- ([^:\s]+):? *(.*)", listed):
        values.append(f"`{value}` ({prose(about)})" if about else f"`{value}`")
    default = f"`{notes['default']}`" if "default" in notes else ""
    if in_words := re.fullmatch(r"(.*) Default: ((?:(?!\. ).)*)", " ".join(text.split())):
        text, default = in_words[1], default or prose(in_words[2])
    meaning = sentences(
        prose(text),
        f"Values: {', '.join(values)}" if values else "",
        f"Variable: `{notes['env']}`" if "env" in notes else "",
    )
    return Flag(name, default, meaning)


def parse_help(name: str, text: str) -> Command:
    about, _, rest = text.partition("\n\nUsage: ")
    if not rest:
        raise SourceError(f"the help of {name} has no description or no usage")
    usage, *sections = re.split(r"\n\n(?=\S)", rest.rstrip())
    command = Command(name, about.split("\n\n"), re.sub(r"\n +", "\n", usage))
    for section in sections:
        heading, _, body = section.partition("\n")
        if heading == "Commands:" or name == "verdict" and re.match(r"  [a-z]", body):
            command.subcommands |= dict(re.findall(r"(?m)^  (\S+) *(.*)", body))
        elif heading in ("Arguments:", "Options:") or re.match(r" {2,6}-", body):
            flags = map(parse_flag, re.split(r"\n(?= {2,6}\S)", body))
            command.flags += [flag for flag in flags if flag.name != "-h, --help"]
        else:
            command.epilogue.append(section)
    return command


def read_commands(program: Program, *words: str) -> Iterator[Command]:
    command = parse_help(" ".join(["verdict", *words]), program.run(*words, "--help"))
    yield command
    for word in command.subcommands:
        yield from read_commands(program, *words, word)


def flag_table(flags: list[Flag]) -> str:
    # The usage already shows a positional argument that has no description.
    shown = [flag for flag in flags if flag.name.startswith("-") or flag.default or flag.meaning]
    rows = [(f"`{flag.name}`", flag.default, flag.meaning) for flag in shown]
    return table(["Argument", "Default", "Meaning"], rows)


def subcommand_table(command: Command) -> str:
    prefix = command.name.replace(" ", "-")
    rows = [(f"[`{word}`](#{prefix}-{word})", prose(about)) for word, about in command.subcommands.items()]
    return table(["Command", "Purpose"], rows)


def paragraph(text: str) -> str:
    """Indented lines are an example or a list with columns."""
    return fenced(textwrap.dedent(text)) if re.search(r"(?m)^  ", text) else sentences(prose(text))


def describe(command: Command, groups: dict[str, list[Flag]]) -> list[str]:
    taken = [title for title, flags in groups.items() if set(flags) <= set(command.flags)]
    own = [flag for flag in command.flags if not any(flag in groups[title] for title in taken)]
    links = [f"the [{title.lower()}](#{title.lower().replace(' ', '-')})" for title in taken]
    return [
        f"{'##' if command.name.count(' ') == 1 else '###'} {command.name}",
        paragraph(command.about[0]),
        fenced(command.usage),
        *map(paragraph, command.about[1:]),
        subcommand_table(command),
        flag_table(own),
        f"Takes {' and '.join(links)}." if links else "",
        *map(paragraph, command.epilogue),
    ]


def render(program: Program) -> list[str]:
    root, *commands = read_commands(program)
    shared = next((command.flags for command in commands if command.name == PLAIN_COMMAND), [])
    output = [flag for flag in shared if "--output" in flag.name]
    if not output or len(root.epilogue) != 1 or not root.epilogue[0].startswith("Exit codes:"):
        raise SourceError(f"expected --output in the help of {PLAIN_COMMAND}, and exit codes in that of verdict")
    groups = {"Connection flags": [flag for flag in shared if flag not in output], "Output flag": output}
    exit_codes = [line.split(maxsplit=1) for line in root.epilogue[0].splitlines()[1:]]
    return [
        "# Commands",
        "Each command prints its part of this page with `--help`. `verdict --version` prints the version. "
        "A flag takes precedence over its environment variable.",
        subcommand_table(root),
        "## Exit codes",
        table(["Code", "Meaning"], [(code, prose(meaning)) for code, meaning in exit_codes]),
        *(block for title, flags in groups.items() for block in (f"## {title}", flag_table(flags))),
        *(block for command in commands for block in describe(command, groups)),
    ]
