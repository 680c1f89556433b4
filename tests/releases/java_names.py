"""The public and protected names of the Java SDK and its Spring properties, as sets of short facts."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

from machine import Machine

MODULES = ("verdict-client", "verdict-jta", "verdict-spring-boot-starter", "verdict-testing")
# surface.grpc_facts covers what this package is generated from.
GENERATED = "dev/verdict/v1"
# Internal packages are no API, but the fixtures of releases contain these classes.
RECORDED_INTERNALS = ("SessionSettings", "SettingNames")
MODIFIERS = r"((?:(?:public|protected|static|final|abstract|default|synchronized|native|volatile|transient) )*)"


def class_folders(sources: Path) -> list[Path]:
    return [sources / "sdk/java" / module / "target/classes" for module in MODULES]


def is_recorded(path: Path) -> bool:
    if "internal" in path.parts:
        return path.name.startswith(RECORDED_INTERNALS)
    return not path.is_relative_to(GENERATED)


def list_classes(machine: Machine, folder: Path) -> str:
    files = [path for path in sorted(folder.rglob("*.class")) if is_recorded(path.relative_to(folder))]
    assert files, f"{folder} has no classes: `.ci/test releases` builds them"
    return machine.run("javap", "-J-XX:TieredStopAtLevel=1", "-protected", *files)


def split_types(text: str) -> list[str]:
    """Splits `A<B, C> extends D<E> implements F, G` at the commas and keywords outside of angle brackets."""
    types, depth = [""], 0
    for token in re.split(r"([<>,]| extends | implements )", text):
        depth += (token == "<") - (token == ">")
        if depth == 0 and token in (",", " extends ", " implements "):
            types.append("")
        else:
            types[-1] += token
    return [one.strip() for one in types]


def member_facts(owner: str, is_open: bool, line: str) -> Iterator[str]:
    ((modifiers, signature),) = re.findall(rf"^{MODIFIERS}(.*);$", line.strip())
    member = f"{owner}: {'static ' if 'static' in modifiers else ''}{signature}"
    yield member
    if "public" in modifiers:
        yield f"{member} is public"
    if "final" not in modifiers and (is_open or "(" not in signature):
        yield f"{member} is not final"
    if "abstract" in modifiers:
        yield f"{owner} requires {signature}"


def class_facts(listing: str) -> set[str]:
    """From the output of javap. It shows a protected class as public, and also the classes of a package."""
    found = re.findall(rf"(?m)^{MODIFIERS}(class|interface) (([\w.$]+).*) \{{\n((?:  .*\n)*)\}}", listing)
    hidden = {name for modifiers, _, _, name, _ in found if "public" not in modifiers}

    def is_visible(name: str) -> bool:
        return not any(f"{name}$".startswith(f"{outer}$") for outer in hidden)

    facts = set()
    for modifiers, kind, header, name, members in found:
        if not is_visible(name):
            continue
        declared, *supertypes = split_types(header)
        facts |= {name, f"{name} is the {kind} {declared}"}
        facts |= {f"{name} is a {one}" for one in supertypes if is_visible(one.partition("<")[0])}
        facts |= {f"{name} is not {word}" for word in ("final", "abstract") if word not in modifiers}
        for line in members.splitlines():
            if line.startswith(("  public", "  protected")):
                facts.update(member_facts(name, "final" not in modifiers, line))
    return facts


def property_facts(metadata: str) -> set[str]:
    """The names below a map, such as verdict.datasources.NAME.url, are not here. They are members of its class."""
    return {f"property {one['name']}" for one in json.loads(metadata)["properties"]}


def read_metadata(sources: Path) -> str:
    classes = sources / "sdk/java/verdict-spring-boot-starter/target/classes"
    return (classes / "META-INF/spring-configuration-metadata.json").read_text()


def java_facts(machine: Machine, sources: Path) -> set[str]:
    listing = "".join(list_classes(machine, folder) for folder in class_folders(sources))
    return class_facts(listing) | property_facts(read_metadata(sources))
