"""Lists the public API of Rust crates as lines that stay true while programs keep compiling.

A compatible addition only adds lines. The fields of a struct that programs can build, the variants of an enum that they
can match and the required items of a trait share one line each, so an addition there removes a line.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from rust_macros import expand
from rust_source import Item, Tokens, imports, inside, items, split, tokenize


def text(tokens: Tokens) -> str:
    """Leaves out the modules in paths and trailing commas, which depend on imports and line breaks."""
    joined = re.sub(r"\b[a-z_0-9]+ :: |, (?=[)>}])| ,$", "", " ".join(tokens))
    return re.sub(r"(?<=[(\[<&]) | (?=[)\]<>,:;])|(?<=::) |(?<=\w) (?=\()", "", joined)


def signature(item: Item) -> str:
    tokens = item.tokens[:-1]
    tokens.remove(item.name)
    if item.kind != "fn":
        return text(tokens if item.kind == "type" else split(tokens, "=")[0])
    for index, token in enumerate(tokens):
        if token[0] == "(":
            types = [text(split(part, ":")[-1]).removeprefix("mut ") for part in split(inside(token))]
            tokens[index] = f"({', '.join(types)})"
    return text(tokens)


def fields(path: str, item: Item) -> Iterator[str]:
    body = next((token for token in reversed(item.tokens) if token[0] in "({"), "()")
    found = [Item(part) for part in split(inside(body))]
    names = []
    for index, field in enumerate(found):
        if field.public or item.kind != "struct":
            name, type_ = (field.name, field.tokens[2:]) if body[0] == "{" else (str(index), field.tokens)
            names.append(name)
            yield f"{path}.{name} {text(type_)}"
    if item.exhaustive and len(names) == len(found):
        yield f"{path} has exactly the fields [{', '.join(sorted(names))}]"


class Module:
    def __init__(self, tokens: Tokens, folder: Path, parent: "Module | None") -> None:
        self.parent = parent or self
        self.root: Module = parent.root if parent else self
        self.defined: dict[str, Module | Item] = {}
        self.imported: dict[str, Tokens] = {}
        self.public: set[str] = set()
        self.globs: list[tuple[bool, Tokens]] = []
        self.impls: list[Item] = []
        self.folder = folder
        self.macros: dict[str, str] = parent.macros if parent else {}
        self.calls: list[Tokens] = []
        for item in items(tokens):
            self.add(item)

    def add(self, item: Item) -> None:
        if item.kind == "use":
            for found in imports(item.tokens[1:-1], []):
                if found.name == "*":
                    self.globs.append((item.public, found.path[:-1]))
                else:
                    self.imported[found.name] = found.path
                    self.public |= {found.name} if item.public else set()
        elif item.kind == "impl":
            self.impls.append(item)
        elif item.kind == "macro_rules":
            self.macros[item.tokens[2]] = item.tokens[3]
        elif item.kind:
            self.defined[item.name] = self.child(item, self.folder / item.name) if item.kind == "mod" else item
            self.public |= {item.name} if item.public else set()
        elif "!" in item.tokens:
            self.calls.append(item.tokens[item.tokens.index("!") - 1 :])

    def walk(self) -> Iterator["Module"]:
        yield self
        for child in self.defined.values():
            if isinstance(child, Module):
                yield from child.walk()

    def child(self, item: Item, folder: Path) -> "Module":
        if item.tokens[-1] != ";":
            return Module(inside(item.tokens[-1]), folder, self)
        file = folder / "mod.rs" if (folder / "mod.rs").exists() else folder.with_suffix(".rs")
        return Module(tokenize(file.read_text("utf-8")), folder, self)


class Api:
    def __init__(self, roots: dict[str, Path]) -> None:
        """`roots` has the `lib.rs` of each crate."""
        self.crates = {name: Module(tokenize(lib.read_text("utf-8")), lib.parent, None) for name, lib in roots.items()}
        self.impls: dict[Module | Item | None, list[tuple[Tokens, Item]]] = defaultdict(list)
        self.aliases: dict[Item, Module | Item | None] = {}
        macros = {name: rule for crate in self.crates.values() for name, rule in crate.macros.items()}
        modules = [module for crate in self.crates.values() for module in crate.walk()]
        for module in modules:
            for name, _, arguments, *_ in module.calls:
                for item in items(expand(macros[name], arguments) if name in macros else []):
                    module.add(item)
        for module in modules:
            self.link(module)

    def link(self, module: Module) -> None:
        for item in module.impls:
            head = split(item.tokens[1:-1], "where")[0]
            if head[0] == "<":
                head = head[len(split(head, ">")[0]) + 1 :]
            *trait, target = split(head, "for")
            self.impls[self.resolve(module, target)].append((trait[0] if trait else [], item))
        for child in module.defined.values():
            if isinstance(child, Item) and child.kind == "type":
                self.aliases[child] = self.resolve(module, split(child.tokens[:-1], "=")[1])

    def resolve(self, module: Module, path: Tokens) -> Module | Item | None:
        """Returns None for the items of other projects and for generated ones."""
        found: Module | Item | None = module
        for name in path[: path.index("<")] if "<" in path else path:
            if name != "::":
                found = self.lookup(found, name) if isinstance(found, Module) else None
        return found

    def lookup(self, module: Module, name: str) -> Module | Item | None:
        known = {"crate": module.root, "super": module.parent, **self.crates, **module.defined}
        if name in known:
            return known[name]
        if path := module.imported.get(name):
            return None if path[0] == name else self.resolve(module, path)
        for public, path in module.globs:
            source = None if path[0] == name else self.resolve(module, path)
            if isinstance(source, Module) and (name in self.exports(source) if public else path == ["super"]):
                return self.lookup(source, name)
        return None

    def exports(self, module: Module) -> set[str]:
        sources = [self.resolve(module, path) for public, path in module.globs if public]
        return module.public.union(*(self.exports(source) for source in sources if isinstance(source, Module)))

    def lines(self) -> set[str]:
        return {line for name, crate in self.crates.items() for line in self.describe(name, crate)}

    def describe(self, path: str, item: Module | Item | None) -> Iterator[str]:
        if isinstance(item, Module):
            for name in self.exports(item):
                yield from self.describe(f"{path}::{name}", self.lookup(item, name))
        elif item is None:
            yield path
        elif self.aliases.get(item):
            yield from self.describe(path, self.aliases[item])
        elif item.kind == "trait":
            members = list(items(inside(item.tokens[-1])))
            required = [each.name for each in members if each.tokens[-1] == ";" and len(split(each.tokens, "=")) == 1]
            yield f"{path} {signature(item)} requires exactly [{', '.join(sorted(required))}]"
            yield from (f"{path}::{member.name} {signature(member)}" for member in members)
        elif item.kind in ("struct", "enum"):
            yield from self.describe_type(path, item)
        else:
            yield f"{path} {signature(item)}"

    def describe_type(self, path: str, item: Item) -> Iterator[str]:
        yield f"{path} {item.kind}"
        if item.kind == "struct":
            yield from fields(path, item)
        else:
            variants = [Item(part) for part in split(inside(item.tokens[-1]))]
            if item.exhaustive:
                yield f"{path} has exactly the variants [{', '.join(sorted(each.name for each in variants))}]"
            for variant in variants:
                # Programs neither see it nor have to match it.
                if "[doc(hidden)]" in variant.attributes and not item.exhaustive:
                    continue
                yield from list(fields(f"{path}::{variant.name}", variant)) or [f"{path}::{variant.name}"]
        for derived in re.findall(r"\[derive\((.*?)\)", item.attributes):
            yield from (f"{path} implements {text(trait)}" for trait in split(tokenize(derived)))
        for trait, block in self.impls[item]:
            if trait:
                yield f"{path} implements {text(trait)}"
            for member in items(inside(block.tokens[-1])):
                if member.public:
                    yield f"{path}::{member.name} {signature(member)}"
