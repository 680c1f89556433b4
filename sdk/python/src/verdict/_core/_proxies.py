"""Tracing libraries put proxies around connections.

A proxy has all special methods, such as `__aenter__`, whatever it wraps. So judge the object behind it.
"""

from typing import Any


def unwrap(value: Any) -> Any:
    """The object behind all proxies. Replace methods there: its calls to itself do not pass a proxy."""
    while type(value) is not value.__class__ and hasattr(value, "__wrapped__"):
        value = value.__wrapped__
    return value


def is_for_asyncio(value: object) -> bool:
    return hasattr(unwrap(value), "__aenter__")
