"""Prints the public names of the Python package `verdict`, and the calls that they accept, one fact on each line."""

import importlib
import inspect
import sys
from collections.abc import Iterator
from typing import Any

# A release promises what its public modules define. Later they may import it from another module.
IMPORTED = "--imported" in sys.argv


def describe_call(path: str, function: Any) -> Iterator[str]:
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:
        return
    yield f"{path} is async: {inspect.iscoroutinefunction(function)}"
    for position, parameter in enumerate(parameters):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield f"{path} takes {parameter.kind.name}"
            continue
        if parameter.kind != parameter.POSITIONAL_ONLY:
            yield f"{path} takes {parameter.name}="
        if parameter.kind != parameter.KEYWORD_ONLY:
            yield f"{path} takes {parameter.name} at {position}"
        if parameter.default is parameter.empty:
            yield f"{path} requires {parameter.name}"


def describe(path: str, value: Any) -> Iterator[str]:
    yield path
    if callable(value):
        yield from describe_call(path, value)
    if inspect.isclass(value):
        yield from (f"{path} is a {base.__name__}" for base in value.__mro__ if IMPORTED or "._" not in base.__module__)
        own = [base for base in value.__mro__ if base.__module__.startswith("verdict")]
        for name in {name for base in own for name in [*vars(base), *inspect.get_annotations(base)]}:
            member = getattr(value, name, None)
            if not name.startswith("_"):
                yield from describe(f"{path}.{name}", member)
            elif name.endswith("__") and inspect.isfunction(member):
                yield f"{path}.{name}"


def describe_module(name: str) -> Iterator[str]:
    module = importlib.import_module(name)
    for member, value in vars(module).items():
        origin = getattr(value, "__module__", "")
        if member in getattr(module, "__all__", []) or (origin.startswith("verdict") and member[0] != "_"):
            if IMPORTED or origin == name or name == "verdict":
                yield from describe(f"{name}.{member}", value)


if __name__ == "__main__":
    print(*{fact for name in sys.argv[1:] if name != "--imported" for fact in describe_module(name)}, sep="\n")
