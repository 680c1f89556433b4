"""Payloads, results and diagnostics, as they are sent and stored."""

from __future__ import annotations

import datetime
import json
import os
import re
import uuid
from decimal import Decimal

_MAX_TEXT = 500
_NOT_FINITE = "NaN and infinity can't be written as JSON: use None or a string"
# The module json writes no given digits as a number. So they are written as a text with a mark that no input has.
_MARK = os.urandom(16).hex()
_LONGEST = 65_535
_MARKED_NUMBER = re.compile(f'"{_MARK}([^"]+)"')


def encode(value: object) -> bytes:
    """Bytes stay as they are. Anything else becomes JSON, and a `Decimal` a number with all its digits.

    A UUID becomes its canonical text, and a date or time that of ISO 8601.
    """
    if isinstance(value, bytes):
        return value
    try:
        return _write_json(value)
    except TypeError as error:
        # The module json has no hook for keys.
        if "keys must be" not in str(error):
            raise
    return _write_json(_with_text_keys(value))


def _write_json(value: object) -> bytes:
    try:
        text = json.dumps(value, default=_to_text, allow_nan=False)
    except ValueError as error:
        if "Out of range float" in str(error):
            raise ValueError(_NOT_FINITE) from None
        raise
    # Escapes stay where they fit, because a saga that is repeated after an upgrade must have the same bytes.
    if len(text) > _LONGEST:
        text = json.dumps(value, default=_to_text, ensure_ascii=False)
        return _MARKED_NUMBER.sub(r"\1", text).encode(errors="backslashreplace")
    return _MARKED_NUMBER.sub(r"\1", text).encode()


def _to_text(value: object) -> str:
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise ValueError(_NOT_FINITE)
        return f"{_MARK}{value}"
    if isinstance(value, uuid.UUID):
        return str(value)
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    raise TypeError(f"this {type(value).__name__} can't be written as JSON: convert it to a str, a list or a dict")


def _with_text_keys(value: object) -> object:
    if isinstance(value, list | tuple):
        return [_with_text_keys(each) for each in value]
    if not isinstance(value, dict):
        return value
    converted = {
        key if isinstance(key, str | int | float | None) else _to_text(key).removeprefix(_MARK): _with_text_keys(each)
        for key, each in value.items()
    }
    if len(converted) != len(value):
        raise ValueError("two keys of a dict have the same text in JSON")
    return converted


def parse_json(data: bytes | str) -> object:
    """A number that a float would round becomes a `Decimal`."""
    return json.loads(data, parse_float=_parse_number)


def _parse_number(text: str) -> float | Decimal:
    exact, near = Decimal(text), float(text)
    # Programs print a float in its shortest form, or with 17 digits.
    return near if exact in (Decimal(repr(near)), Decimal(f"{near:.17g}")) else exact


def decode_result(data: bytes) -> object:
    """The value of a JSON result. Any other result stays bytes."""
    try:
        return parse_json(data.decode())
    except ValueError, ArithmeticError, RecursionError:
        return data


def as_text(value: object) -> str:
    """Some drivers and brokers return texts as bytes."""
    return bytes(value).decode() if isinstance(value, bytes | bytearray | memoryview) else str(value)


def describe(cause: object) -> str:
    """A short text that protobuf and every database accept. It never fails, since a rollback may depend on it."""
    try:
        text = str(cause)
    except Exception:
        text = type(cause).__name__
    return text[:_MAX_TEXT].encode(errors="backslashreplace").decode().replace("\0", "\ufffd")[:_MAX_TEXT]
