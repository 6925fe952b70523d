"""event.from: which objects have changed since a token.

Rules: as in XenAPI, several changes of an object are one event with its latest state. A token is a position in the log, so
that it stays valid across sessions and masters (I10). It has two zero-padded numbers joined by a comma: the log's sequence,
and 0, because clients compare tokens as strings of this form. For who sees only some VMs, the second is a mark (seen.py).
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from pool_master.core.api.accessors import table_of
from pool_master.core.api.classes import CLASSES
from pool_master.core.state.pool import Pool, Stamp
from shared.xenapi.enums import EventOperation
from shared.xenapi.errors import (
    EventFromTokenParseFailure,
    EventsLost,
    EventSubscriptionParseFailure,
)

TOKEN: Final = re.compile(r"(\d{1,20}),(\d{1,20})")
MARK_MIN: Final = 10**19


@dataclass(frozen=True, slots=True)
class Subscription:
    """What a client has subscribed to: everything, classes, or single objects."""

    is_everything: bool
    classes: frozenset[str]
    objects: frozenset[tuple[str, str]]

    @property
    def names_only_objects(self) -> bool:
        """Whether it includes no whole class."""
        return not (self.is_everything or self.classes)

    def covers(self, object_class: str, ref: str) -> bool:
        """Whether the subscription includes this object."""
        if self.is_everything:
            return True
        name = object_class.lower()
        return name in self.classes or (name, ref) in self.objects


@dataclass(frozen=True, slots=True)
class Change:
    """The change of one object, as in an event record."""

    sequence: int
    object_class: str
    operation: EventOperation
    ref: str


def parse_subscription(names: Sequence[str]) -> Subscription:
    """Parse the classes of event.from: "*", a class name (case is ignored), or "class/ref".

    Raises:
        EventSubscriptionParseFailure: a name has none of these forms.
    """
    classes, objects = set(), set()
    for name in names:
        match name.split("/"):
            case ["*"]:
                return Subscription(True, frozenset(), frozenset())
            case [object_class] if object_class:
                classes.add(object_class.lower())
            case [object_class, ref] if object_class and ref:
                objects.add((object_class.lower(), ref))
            case _:
                raise EventSubscriptionParseFailure(name)
    return Subscription(False, frozenset(classes), frozenset(objects))


def token_of(sequence: int, mark: int = 0) -> str:
    """Return the token for a position of the log."""
    return f"{sequence:020d},{mark:020d}"


def sequence_of(token: str, mark: int = 0) -> int:
    """Return the log position of a token; -1 for "", the beginning.

    Raises:
        EventFromTokenParseFailure: the text is not a token.
        EventsLost: it was given to somebody who saw other VMs.
    """
    if token == "":
        return -1
    found = TOKEN.fullmatch(token)
    if found is None:
        raise EventFromTokenParseFailure(token)
    if int(found[2]) != mark and max(int(found[2]), mark) >= MARK_MIN:
        raise EventsLost()
    return int(found[1])


def changes_since(pool: Pool, subscription: Subscription, since: int) -> list[Change]:
    """Return what changed after the position `since`: adds, then mods, then dels. For -1 every object is an add.

    A position that the log has not reached counts as -1: the token is from another pool, or from records that were lost.
    """
    if since > pool.sequence:
        since = -1
    found = []
    for ref, stamp in _latest_first(pool, subscription):
        if stamp.changed <= since:
            break
        if subscription.covers(stamp.object_class, ref):
            is_new = stamp.created > since
            operation = EventOperation.ADD if is_new else EventOperation.MOD
            found.append(Change(stamp.changed, stamp.object_class, operation, ref))
    found.reverse()
    found.sort(key=lambda change: (change.operation is EventOperation.MOD, change.sequence))
    if since >= 0:
        found += _deletions(pool, subscription, since)
    return found


def _latest_first(pool: Pool, subscription: Subscription) -> Iterable[tuple[str, Stamp]]:
    """Return the objects of which the subscription may include some; where it names single ones, only these."""
    if not subscription.names_only_objects:
        return reversed(pool.stamps.items())
    refs = dict.fromkeys(ref for _, ref in sorted(subscription.objects))
    named = [(ref, pool.stamps[ref]) for ref in refs if ref in pool.stamps]
    return sorted(named, key=lambda item: item[1].changed, reverse=True)


def _deletions(pool: Pool, subscription: Subscription, since: int) -> list[Change]:
    gone = []
    for tombstone in reversed(pool.tombstones):
        if tombstone.destroyed <= since:
            break
        # No del for an object that was created and destroyed between two calls: the client never knew it. Nor for one that
        # exists again under its old reference, as a host that has rejoined: the client gets its current state.
        is_known = tombstone.created <= since and tombstone.ref not in pool.stamps
        if is_known and subscription.covers(tombstone.object_class, tombstone.ref):
            change = Change(
                tombstone.destroyed, tombstone.object_class, EventOperation.DEL, tombstone.ref
            )
            gone.append(change)
    return gone[::-1]


def valid_ref_counts(pool: Pool) -> dict[str, int]:
    """Return the number of objects of each class, by which clients can detect missed events.

    Constants are not counted, because there are no events of them.
    """
    return {
        model.name.lower(): 0 if model.constants else len(table_of(pool, model))
        for model in CLASSES
        if model.has_get_all
    }
