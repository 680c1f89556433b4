"""Draws a sequence of events from a seed. The timing of a run is not part of it."""

import random
from dataclasses import dataclass

PRODUCTS = ("postgres", "mariadb", "mysql")
EVENTS = 3
# The kinds of events, and the ways in which each can happen.
WAYS = {
    "switchover": ["planned"],
    "restart": ["clean", "crash"],
    "failover": ["the former stops", "the former keeps running", "the former restarts"],
    "return": ["listed first", "by mistake", "on purpose"],
    "disk": ["as copied", "written past"],
    "dump": ["in place", "after a drop", "long after a drop", "into another server"],
    "point": ["in place", "into other servers"],
}


@dataclass
class Event:
    kind: str
    way: str
    databases: tuple
    leader: str
    """It "stays", "moves" or "dies"."""
    leader_delay: float | None
    """The seconds from the end of the event until that happens. With None it happens just before the event."""
    is_repaired: bool
    """Whether a repair follows before the next event."""
    copied_before: int
    """The index of the event before which the backup is taken. An early backup can undo a repair, or a restore."""

    @property
    def loses(self):
        return self.kind in ("failover", "disk", "dump", "point") or self.way == "on purpose"

    @property
    def drops(self):
        return self.way.endswith("a drop")

    def __str__(self):
        parts = [f"{self.kind} of {' and '.join(self.databases)} ({self.way})"]
        if self.kind in ("disk", "dump", "point"):
            parts.append(f"copied before event {self.copied_before}")
        if self.leader != "stays":
            moment = "just before" if self.leader_delay is None else f"{self.leader_delay} s later"
            parts.append(f"the leader {self.leader} {moment}")
        return ", ".join([*parts, "then a repair" if self.is_repaired else "no repair"])


def draw(seed):
    """Returns the product of `bank`, and the events."""
    chance, product, events = random.Random(seed), PRODUCTS[seed % len(PRODUCTS)], []
    for index in range(EVENTS):
        has_former = events and events[-1].way in WAYS["failover"][1:]
        kinds = [
            "switchover",
            "restart",
            "disk",
            "point",
            *["failover", "dump"] * 2,
            *["return"] * 24 * bool(has_former),
        ]
        kind = chance.choice(kinds)
        event = Event(
            kind,
            way=chance.choice([way for way in WAYS[kind] if way != "written past" or product == "postgres"]),
            databases=chance.choice([("bank", "shop"), ("bank",), ("shop",)]) if kind == "point" else ("bank",),
            leader=chance.choice(["stays", "stays", "moves", "dies"]),
            leader_delay=chance.choice([None, None, 0, 0.3, 1]),
            is_repaired=chance.random() < 0.5 or index == EVENTS - 1,
            copied_before=index - (chance.random() < 0.4 and can_copy_early(kind, events)),
        )
        # A point is refused while losses are not repaired.
        while kind == "point" and has_open_losses(events[: event.copied_before]):
            event.copied_before -= 1
        # The return needs a confirmation, which would also declare the losses before the failover repaired.
        if event.way == "on purpose" and has_open_losses(events[:-1]):
            events[-2].is_repaired = True
        events.append(event)
    return product, events


def can_copy_early(kind, earlier):
    # After other events the copied disk would be a former server, which is the subject of "return".
    return bool(earlier) and (kind in ("dump", "point") or kind == "disk" and earlier[-1].kind in ("restart", "disk"))


def has_open_losses(events):
    return bool(events) and not events[-1].is_repaired and (events[-1].loses or has_open_losses(events[:-1]))


def describe(seed):
    product, events = draw(seed)
    return "\n".join([f"VERDICT_TEST_SEED={seed} on {product}", *(f"  {at}. {it}" for at, it in enumerate(events))])


def list_features(seed):
    """What the fixed sequences must cover together."""
    product, events = draw(seed)
    features = set()
    for index, event in enumerate(events):
        features |= {(event.kind, event.way), ("leader", event.leader)}
        if event.kind in ("failover", "disk", "dump", "point"):
            features.add((event.kind, product))
        # Only PostgreSQL has no row for each commit, so the leader needs other evidence for each way.
        if event.kind in ("disk", "dump") and product == "postgres":
            features.add((event.kind, event.way, product))
        if event.kind == "point":
            features.add(("restored databases", len(event.databases)))
        if index and event.loses and events[index - 1].loses:
            features.add(("early backup and repair", event.copied_before < index, events[index - 1].is_repaired))
    return features
