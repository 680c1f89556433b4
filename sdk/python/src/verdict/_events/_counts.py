"""What an inbox counts in the consumer's process."""

from __future__ import annotations

import threading
from collections import Counter
from dataclasses import dataclass

# One for all inboxes: with a lock of its own, an inbox could not be pickled.
_LOCK = threading.Lock()


@dataclass(frozen=True)
class InboxCounts:
    """An event that is rolled back and comes again counts as applied twice."""

    applied: int
    """Events that a handler has accepted, or that were new to `once`, `newer`, `newer_event` or `begin_effect`."""
    repeated: int
    """Events that were known already, or outdated by a later version."""


class Counters:
    applied = 0
    repeated = 0

    def record(self, is_new: bool) -> bool:
        """Returns `is_new`."""
        with _LOCK:
            self.applied += is_new
            self.repeated += not is_new
        return is_new


def to_prometheus(consumers: list[tuple[str, InboxCounts]]) -> str:
    text = ""
    for name in ("applied", "repeated"):
        sums: Counter[str] = Counter()
        for consumer, counts in consumers:
            sums[consumer] += getattr(counts, name)
        text += f"# TYPE verdict_inbox_{name}_total counter\n"
        for consumer, total in sums.items():
            label = consumer.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
            text += f'verdict_inbox_{name}_total{{consumer="{label}"}} {total}\n'
    return text
