"""The logger `verdict`. A text in its records can neither add a line nor control a terminal."""

from __future__ import annotations

import logging
import traceback


def _escape(text: str) -> str:
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def _escape_record(record: logging.LogRecord) -> bool:
    try:
        message = record.getMessage()
    except Exception:
        # An argument has no text. Clean-up that logs must go on.
        message, record.args = str(record.msg), ()
    if not message.isprintable():
        record.msg, record.args = _escape(message), ()
    if record.exc_info:
        lines = []
        for part in traceback.format_exception(*record.exc_info):
            lines += part.splitlines() if part.startswith('  File "') else [part.strip("\n")]
        # Formatters use this text if it is set.
        record.exc_text = "\n".join(f"  {_escape(line)}" for line in lines)
    return True


log = logging.getLogger("verdict")
log.addFilter(_escape_record)
