"""Implements event.from, which returns the objects that have changed since a token.

As in XenAPI, several changes of an object are merged into one event with its latest state.

A token is a position in the event log, so it stays valid across sessions and leader changes (I10).
It consists of two zero-padded numbers joined by a comma, because clients compare tokens as strings
of this form. The first is the event sequence number. The second is 0, or a fingerprint of the
pool's last restore and of the grants of a user with a scoped role (visibility.py).
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice, takewhile
from typing import Final, cast

from pool_master.core.api.accessors import table_of
from pool_master.core.api.classes import CLASSES
from pool_master.core.schema.marshal import assert_storable
from pool_master.core.schema.streaming import batches
from pool_master.core.state.pool import Pool, Stamp, Tombstone
from pool_master.core.state.table import Fork
from shared.xenapi.enums import EventOperation
from shared.xenapi.errors import (
    EventFromTokenParseFailure,
    EventsLost,
    EventSubscriptionParseFailure,
)

TOKEN: Final = re.compile(r"(\d{1,20}),(\d{1,20})")
# The smallest fingerprint. A smaller second number in a token counts as no fingerprint.
FINGERPRINT_MIN: Final = 10**19
# The changed or deleted objects that are examined in one step.
CANDIDATES_MAX: Final = 2_000


@dataclass(frozen=True, slots=True)
class Subscription:
    """A client's subscription to everything, to classes, or to single objects.

    Class names are in lower case. `objects` holds (class name, reference) pairs.
    """

    is_everything: bool
    classes: frozenset[str]
    objects: frozenset[tuple[str, str]]

    @property
    def names_only_objects(self) -> bool:
        """Whether the subscription includes only single objects, and no whole class."""
        return not (self.is_everything or self.classes)

    def covers(self, object_class: str, ref: str) -> bool:
        """Whether the subscription includes this object."""
        if self.is_everything:
            return True
        name = object_class.lower()
        return name in self.classes or (name, ref) in self.objects


@dataclass(frozen=True, slots=True)
class Change:
    """The addition, modification or deletion of one object, as event.from reports it."""

    sequence: int
    object_class: str
    operation: EventOperation
    ref: str


def parse_subscription(names: Sequence[str]) -> Subscription:
    """Parse the classes of event.from: "*", a class name (case is ignored), or "class/ref".

    Raises:
        EventSubscriptionParseFailure: a name has none of these forms.
        ValueNotSupported: there are too many names.
    """
    assert_storable(names, "classes")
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


def token_fingerprint(pool: Pool, grants: int = 0) -> int:
    """Return the second number of the tokens for a user whose grants have this fingerprint.

    A restored log uses the sequence numbers of the lost events again, so each restore changes the
    result.
    """
    restore_id = pool.record.restore_id
    return max(grants, FINGERPRINT_MIN) + restore_id if restore_id else grants


def token_of(sequence: int, fingerprint: int = 0) -> str:
    """Return the event.from token for an event sequence number and a `token_fingerprint`."""
    return f"{sequence:020d},{fingerprint:020d}"


def sequence_of(token: str, fingerprint: int = 0) -> int:
    """Return the event sequence number in a token, or -1 for the empty token.

    `fingerprint` is the caller's `token_fingerprint`.

    Raises:
        EventFromTokenParseFailure: the token is malformed.
        EventsLost: the token was issued before a restore, or for other grants, which may show
            other VMs.
    """
    if token == "":
        return -1
    match = TOKEN.fullmatch(token)
    if match is None:
        raise EventFromTokenParseFailure(token)
    if int(match[2]) != fingerprint and max(int(match[2]), fingerprint) >= FINGERPRINT_MIN:
        raise EventsLost()
    return int(match[1])


def changes_since(pool: Pool, subscription: Subscription, since: int) -> list[Change]:
    """Return the changes after sequence number `since`, in the order add, mod, del.

    With -1, every subscribed object is returned as an add. A number that the event log has not
    reached counts as -1, because the token is then from another pool or from log records that were
    lost. The leader calls this only if `is_recent`.
    """
    if since > pool.sequence:
        since = -1
    changes = _updates(_changed_stamps(pool, subscription, since), subscription, since)
    changes.reverse()
    changes.sort(key=lambda change: (change.operation is EventOperation.MOD, change.sequence))
    return changes + _deletions(pool, tombstones_since(pool, since), subscription, since)


def is_recent(pool: Pool, subscription: Subscription, since: int) -> bool:
    """Return whether `changes_since` examines few enough objects to run in one step."""
    if since > pool.sequence:
        since = -1
    current = pool.origin or pool
    excess = islice(_stamps_since(current, since), CANDIDATES_MAX, None)
    has_few_stamps = subscription.names_only_objects or next(excess, None) is None
    tombstones = current.tombstones
    return has_few_stamps and (
        since < 0
        or len(tombstones) <= CANDIDATES_MAX
        or tombstones[-CANDIDATES_MAX].destroyed <= since
    )


def change_batches(pool: Pool, subscription: Subscription, since: int) -> Iterator[list[Change]]:
    """Return the changes of `changes_since` in batches, each of which is quick to find.

    `pool` must be a view. Unless `is_recent`, its tables are scanned, and the adds and the mods are
    each ordered by class instead of by sequence number. A batch may be empty.
    """
    if is_recent(pool, subscription, since):
        return iter([changes_since(pool, subscription, since)])
    if since > pool.sequence:
        since = -1
    # Copied now, because later deletions displace the oldest ones.
    tombstones = tombstones_since(pool, since)
    return chain(
        _scan_tables(pool, subscription, since),
        (_deletions(pool, x, subscription, since) for x in batches(tombstones, CANDIDATES_MAX)),
    )


def _scan_tables(pool: Pool, subscription: Subscription, since: int) -> Iterator[list[Change]]:
    """Yield the adds and then the mods among all objects of the subscribed classes."""
    stamps, modified = pool.stamps, list[str]()
    names = subscription.classes | {name for name, _ in subscription.objects}
    for name, table in pool.tables.items():
        if subscription.is_everything or name.lower() in names:
            for refs in batches(table, CANDIDATES_MAX):
                changed = [(x, s) for x in refs if (s := stamps.get(x)) and s.changed > since]
                modified += [ref for ref, stamp in changed if stamp.created <= since]
                yield _updates((x for x in changed if x[1].created > since), subscription, since)
    for refs in batches(modified, CANDIDATES_MAX):
        yield _updates(((ref, stamps[ref]) for ref in refs), subscription, since)


def _updates(
    changed: Iterable[tuple[str, Stamp]], subscription: Subscription, since: int
) -> list[Change]:
    """Return an add or a mod for each subscribed object among these (reference, stamp) pairs."""
    return [
        Change(
            stamp.changed,
            stamp.object_class,
            EventOperation.ADD if stamp.created > since else EventOperation.MOD,
            ref,
        )
        for ref, stamp in changed
        if subscription.covers(stamp.object_class, ref)
    ]


def _changed_stamps(
    pool: Pool, subscription: Subscription, since: int
) -> Iterable[tuple[str, Stamp]]:
    """Return (reference, stamp) of the candidates that changed after `since`, the latest first.

    The candidates are all objects, unless the subscription includes only single objects, and
    fewer than have changed.
    """
    current = pool.origin or pool
    latest = _stamps_since(current, since)
    excess = islice(_stamps_since(current, since), len(subscription.objects), None)
    if subscription.names_only_objects and next(excess, None) is not None:
        refs = dict.fromkeys(ref for _, ref in sorted(subscription.objects))
    elif isinstance(stamps := cast("object", pool.stamps), Fork):
        # A view also has the objects that have been deleted since it was opened.
        refs = dict.fromkeys([*(ref for ref, _ in latest), *stamps.changed_keys()])
    else:
        return latest
    found = [(x, stamp) for x in refs if (stamp := pool.stamps.get(x)) and stamp.changed > since]
    return sorted(found, key=lambda item: item[1].changed, reverse=True)


def _stamps_since(pool: Pool, since: int) -> Iterator[tuple[str, Stamp]]:
    return takewhile(lambda item: item[1].changed > since, reversed(pool.stamps.items()))


def tombstones_since(pool: Pool, since: int) -> list[Tombstone]:
    """Return the tombstones after `since`, oldest first, including those that follow a view."""
    if since < 0:
        return []
    tombstones = reversed((pool.origin or pool).tombstones)
    return [*takewhile(lambda tombstone: tombstone.destroyed > since, tombstones)][::-1]


def _deletions(
    pool: Pool, tombstones: list[Tombstone], subscription: Subscription, since: int
) -> list[Change]:
    """Return the deletions that a client with a token for `since` must see.

    An object that was created and destroyed between two calls is omitted, because the client never
    saw it. So is an object that exists again under its old reference, such as a host that has
    rejoined. The client receives its current state instead.
    """
    return [
        Change(gone.destroyed, gone.object_class, EventOperation.DEL, gone.ref)
        for gone in tombstones
        if gone.created <= since and gone.destroyed <= pool.sequence
        if gone.ref not in pool.stamps and subscription.covers(gone.object_class, gone.ref)
    ]


def valid_ref_counts(pool: Pool) -> dict[str, int]:
    """Return the number of objects per class, which lets clients detect missed events.

    Constant objects are not counted, because they generate no events.
    """
    return {
        model.name.lower(): 0 if model.constants else len(table_of(pool, model))
        for model in CLASSES
        if model.has_get_all
    }
