"""Probes whether the installed version of a library has the private parts that its adapter uses."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any


class Internals:
    """`probe` gets an object of the library and names what is missing. It runs once, and sends no statement.

    `versions` names the tested versions. Any other that passes the probe is accepted.
    """

    def __init__(self, package: str, versions: str, probe: Callable[[Any], Iterable[str]]):
        self._package, self._versions, self._probe = package, versions, probe
        self._missing: list[str] | None = None

    def exist(self, sample: object) -> bool:
        if self._missing is None:
            try:
                self._missing = list(self._probe(sample))
            except (AttributeError, ImportError) as error:
                self._missing = [str(error)]
        return not self._missing

    def require(self, sample: object) -> None:
        if not self.exist(sample):
            installed = getattr(sys.modules.get(self._package), "__version__", "in this version")
            raise RuntimeError(
                f"{self._package} {installed} is not supported, because it has changed what verdict-client uses "
                f"({', '.join(self._missing or ())}): install {self._package} {self._versions}, "
                "or upgrade verdict-client"
            )


def missing(owner: object, *attributes: str, **methods: int) -> Iterator[str]:
    """Each method comes with the number of arguments that it has to accept."""
    yield from (name for name in attributes if not hasattr(owner, name))
    for name, count in methods.items():
        try:
            inspect.signature(getattr(owner, name)).bind(*range(count))
        except AttributeError, TypeError:
            yield name
        except ValueError:
            # A compiled function may have no signature.
            continue
