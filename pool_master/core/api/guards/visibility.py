"""Tracks the objects that a scoped user can see, for event.from (I10, I32).

An object that becomes visible is reported as added, and an object that becomes hidden as deleted.
The visible objects that refer to it are then reported as modified. So are the tasks and alerts
that name a hidden object when it is deleted, because only the IDs of existing objects are masked.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.api.event_from import (
    CANDIDATES_MAX,
    FINGERPRINT_MIN,
    Change,
    Subscription,
    change_batches,
    tombstones_since,
)
from pool_master.core.rules.access.rights import Rights, find_object, ids_in
from pool_master.core.schema.streaming import RECORDS_PER_PART, Steps, batches, record_cost
from pool_master.core.state.pool import TOMBSTONES_MAX, Pool
from pool_master.core.state.subject import Grant
from shared.xenapi.enums import EventOperation

_EVERYTHING: Final = Subscription(True, frozenset(), frozenset())
# The visibility of other objects depends on objects of these classes.
_SCOPE_CLASSES: Final = ("VM", "VDI")
# Objects of these classes refer to a VM, and remain when it is deleted.
_CLASSES_OUTLIVING_VMS: Final = ("message", "VM_backup", "task")
# Objects of these classes name other objects in texts, which a deletion does not change.
_CLASSES_WITH_TEXTS: Final = ("message", "task")
_ROLES_PER_STEP: Final = 500
# More differences than this are not applied one by one.
_DIFFERENCES_MAX: Final = 10_000


class VisibleObjects(NamedTuple):
    """The objects that a user can see after the event `sequence`.

    `classes` maps the reference of each object to its class name, and must not be modified.
    """

    sequence: int
    classes: dict[str, str]


def grants_fingerprint(user: str, grants: tuple[Grant, ...]) -> int:
    """Return a nonzero hash of a user's name and scoped roles.

    The hash is part of the user's event.from tokens, so that they become invalid when the grants
    change.
    """
    digest = hashlib.sha256(repr((user, grants)).encode()).digest()
    return FINGERPRINT_MIN + int.from_bytes(digest[:7], "big")


def visible_objects(rights: Rights, earlier: VisibleObjects | None = None) -> Steps[VisibleObjects]:
    """Compute the objects that the user can see in `rights.pool`, which must be a view.

    If an `earlier` result is given, it is updated incrementally where possible.
    """
    pool = rights.pool
    classes = None if earlier is None else (yield from _update_incrementally(rights, earlier))
    if classes is None:
        classes = yield from _visibility_changes(rights, {}, _objects_of(pool, pool.tables))
    return VisibleObjects(pool.sequence, classes)


def _objects_of(pool: Pool, class_names: Iterable[str]) -> Iterator[tuple[str, str]]:
    return ((ref, name) for name in class_names for ref in list(pool.tables[name]))


def _update_incrementally(rights: Rights, earlier: VisibleObjects) -> Steps[dict[str, str] | None]:
    """Compute the visible objects, with their classes, from the changes since `earlier`.

    The result is None if a full scan is needed, because changes may have been missed or the
    visibility of unchanged objects may differ.
    """
    pool, classes = rights.pool, earlier.classes
    tombstones = (pool.origin or pool).tombstones
    is_full = len(tombstones) == TOMBSTONES_MAX
    if earlier.sequence > pool.sequence or (is_full and tombstones[0].destroyed > earlier.sequence):
        return None
    differing: dict[str, str] = {}
    for changes in change_batches(pool, _EVERYTHING, earlier.sequence):
        changed = ((each.ref, each.object_class) for each in changes)
        differing |= yield from _visibility_changes(rights, classes, changed)
        yield
    if not differing:
        return classes
    if len(differing) > _DIFFERENCES_MAX:
        return None
    scope_refs = [ref for ref, name in differing.items() if name in _SCOPE_CLASSES]
    appeared = [ref for ref in scope_refs if ref not in classes]
    if any(pool.stamps[ref].created <= earlier.sequence for ref in appeared):
        return None
    # If a VM or disk has disappeared, other objects may disappear with it. A new VM may have the
    # UUID of a deleted one, and so make that VM's objects visible.
    if len(appeared) < len(scope_refs):
        differing |= yield from _visibility_changes(rights, classes, classes.items())
    if any(ref in pool.vms and not pool.tables["VM"][ref].is_a_snapshot for ref in appeared):
        outliving = _objects_of(pool, _CLASSES_OUTLIVING_VMS)
        differing |= yield from _visibility_changes(rights, classes, outliving)
    updated = classes.copy()
    for ref, name in differing.items():
        if updated.pop(ref, None) is None:
            updated[ref] = name
    return updated


def _visibility_changes(
    rights: Rights, visible: Mapping[str, str], candidates: Iterable[tuple[str, str]]
) -> Steps[dict[str, str]]:
    """Compute the `candidates` (reference, class) whose visibility differs from `visible`."""
    tables, found = rights.pool.tables, dict[str, str]()
    for number, (ref, name) in enumerate(candidates, 1):
        record = tables[name].get(ref)
        if (record is not None and bool(rights.role_for(name, record))) != (ref in visible):
            found[ref] = name
        if number % _ROLES_PER_STEP == 0:
            yield
    return found


def visible_changes(
    rights: Rights, subscription: Subscription, before: VisibleObjects, now: VisibleObjects
) -> Iterator[list[Change]]:
    """Yield the changes that the user sees between two states, in the order add, mod, del.

    `now` must belong to the state of `rights.pool`, which must be a view. An object that has become
    visible counts as added, and one that has become hidden as deleted. The objects that refer to
    them count as modified. Each batch is quick to find, and may be empty.
    """
    pool, old, new = rights.pool, before.classes, now.classes
    moved: set[str] = set()  # The IDs of the existing objects that entered or left the scope.

    def only_in(
        one: Mapping[str, str], other: Mapping[str, str], operation: EventOperation
    ) -> Iterator[list[Change]]:
        for refs in () if old is new else batches(one, CANDIDATES_MAX):
            yield [Change(now.sequence, one[x], operation, x) for x in refs if x not in other]

    def subscribed(changes: Iterable[Change]) -> list[Change]:
        return [each for each in changes if subscription.covers(each.object_class, each.ref)]

    for added in only_in(new, old, EventOperation.ADD):
        moved.update(_ids_of_existing(pool, added, before.sequence))
        yield subscribed(added)
    for deleted in only_in(old, new, EventOperation.DEL):
        moved.update(_ids_of_existing(pool, deleted, before.sequence))
        yield []
    referrers: set[str] = set()
    for refs in batches(new, RECORDS_PER_PART) if moved else ():
        found = [x for x in refs if x in old and subscription.covers(new[x], x)]
        for ref in found:
            referrers.update([ref] if _refers_to(pool, new[ref], ref, moved) else ())
            if record_cost(new[ref]) > 1:
                yield []
        yield [Change(now.sequence, new[x], EventOperation.MOD, x) for x in found if x in referrers]
    for refs in _unmasked_records(pool, subscription, before, now):
        found = [x for x in refs if x not in referrers]
        referrers.update(found)
        yield [Change(now.sequence, new[x], EventOperation.MOD, x) for x in found]
    for changes in change_batches(pool, subscription, before.sequence) if old else ():
        kept = (x for x in changes if x.ref in old and x.ref in new and x.ref not in referrers)
        yield [Change(x.sequence, new[x.ref], EventOperation.MOD, x.ref) for x in kept]
    yield from map(subscribed, only_in(old, new, EventOperation.DEL))


def _unmasked_records(
    pool: Pool, subscription: Subscription, before: VisibleObjects, now: VisibleObjects
) -> Iterator[list[str]]:
    """Yield batches of the visible tasks and alerts that may name a hidden, newly deleted object.

    A tombstone has no UUID. After the deletion of a VM or disk, any ID without an object counts.
    """
    deleted, has_lost_uuids = set[str](), False
    for gone in batches(tombstones_since(pool, before.sequence), CANDIDATES_MAX):
        existed = (x for x in gone if x.created <= before.sequence and x.destroyed <= now.sequence)
        hidden = [x for x in existed if x.ref not in before.classes]
        deleted.update(ids_in([x.ref for x in hidden]))
        has_lost_uuids |= any(x.object_class in _SCOPE_CLASSES for x in hidden)
        yield []

    def is_unmasked(ref: str, name: str) -> bool:
        if not (ref in before.classes and ref in now.classes and subscription.covers(name, ref)):
            return False
        ids = ids_in(repr(RECORD_BUILDERS[name](pool, pool.tables[name][ref])))
        return any(x in deleted or (has_lost_uuids and not find_object(pool, x)) for x in ids)

    for objects in batches(
        _objects_of(pool, _CLASSES_WITH_TEXTS if deleted else ()), RECORDS_PER_PART
    ):
        yield [ref for ref, name in objects if is_unmasked(ref, name)]


def _ids_of_existing(pool: Pool, changes: list[Change], sequence: int) -> Iterator[str]:
    """Yield the IDs of these objects, if they existed at `sequence` and still do."""
    for change in changes:
        if (stamp := pool.stamps.get(change.ref)) and stamp.created <= sequence:
            yield from ids_in((change.ref, pool.tables[stamp.object_class][change.ref].uuid))


def _refers_to(pool: Pool, class_name: str, ref: str, ids: set[str]) -> bool:
    """Return whether an object's wire record contains one of these UUIDs."""
    record = RECORD_BUILDERS[class_name](pool, pool.tables[class_name][ref])
    return not ids.isdisjoint(ids_in(repr(record)))  # As one text, it is searched much faster.
