"""Tracks the objects that a scoped user can see, for event.from (I10, I32).

An object that becomes visible is reported as added, and an object that becomes hidden as deleted.
The visible objects that refer to it are then reported as modified.
"""

import hashlib
from collections.abc import Mapping
from typing import Final, NamedTuple

from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.api.event_from import FINGERPRINT_MIN, Change, Subscription, changes_since
from pool_master.core.rules.access.rights import Rights, ids_in
from pool_master.core.state.pool import TOMBSTONES_MAX
from pool_master.core.state.subject import Grant
from shared.xenapi.enums import EventOperation

_EVERYTHING: Final = Subscription(True, frozenset(), frozenset())
# The visibility of other objects depends on objects of these classes.
_SCOPE_CLASSES: Final = ("VM", "VDI")
# Objects of these classes refer to a VM, and remain when it is deleted.
_CLASSES_OUTLIVING_VMS: Final = ("message", "VM_backup", "task")


class VisibleObjects(NamedTuple):
    """The objects that a user can see after the event `sequence`.

    `classes` maps the reference of each object to its class name.
    """

    sequence: int
    classes: Mapping[str, str]


def grants_fingerprint(user: str, grants: tuple[Grant, ...]) -> int:
    """Return a nonzero hash of a user's name and scoped roles.

    The hash is part of the user's event.from tokens, so that they become invalid when the grants
    change.
    """
    digest = hashlib.sha256(repr((user, grants)).encode()).digest()
    return FINGERPRINT_MIN + int.from_bytes(digest[:7], "big")


def visible_objects(rights: Rights, earlier: VisibleObjects | None = None) -> VisibleObjects:
    """Return the objects that the user can see now.

    If an `earlier` result is given, it is updated incrementally where possible.
    """
    pool = rights.pool
    classes = None if earlier is None else _update_incrementally(rights, earlier)
    if classes is None:
        classes = {
            ref: name
            for name, table in pool.tables.items()
            for ref, record in table.items()
            if rights.role_for(name, record)
        }
    return VisibleObjects(pool.sequence, classes)


def _update_incrementally(rights: Rights, earlier: VisibleObjects) -> Mapping[str, str] | None:
    """Return the visible objects, with their classes, from the changes since `earlier`.

    The result is None if a full scan is needed, because changes may have been missed or the
    visibility of unchanged objects may differ.
    """
    pool, classes = rights.pool, earlier.classes
    is_full = len(pool.tombstones) == TOMBSTONES_MAX
    if earlier.sequence > pool.sequence or (
        is_full and pool.tombstones[0].destroyed > earlier.sequence
    ):
        return None
    changes = changes_since(pool, _EVERYTHING, earlier.sequence)
    differing = _visibility_changes(
        rights, classes, {each.ref: each.object_class for each in changes}
    )
    if not differing:
        return classes
    scope_refs = [ref for ref, name in differing.items() if name in _SCOPE_CLASSES]
    appeared = [ref for ref in scope_refs if ref not in classes]
    if any(pool.stamps[ref].created <= earlier.sequence for ref in appeared):
        return None
    # If a VM or disk has disappeared, other objects may disappear with it. A new VM may have the
    # UUID of a deleted one, and so make that VM's objects visible.
    recheck = dict(classes) if len(appeared) < len(scope_refs) else {}
    if any(ref in pool.vms and not pool.tables["VM"][ref].is_a_snapshot for ref in appeared):
        recheck |= {ref: name for name in _CLASSES_OUTLIVING_VMS for ref in pool.tables[name]}
    differing |= _visibility_changes(rights, classes, recheck)
    both = {**classes, **differing}
    return {ref: name for ref, name in both.items() if (ref in classes) != (ref in differing)}


def _visibility_changes(
    rights: Rights, visible: Mapping[str, str], candidates: Mapping[str, str]
) -> dict[str, str]:
    """Return the `candidates` (class by reference) whose visibility differs from `visible`."""
    tables = rights.pool.tables
    return {
        ref: name
        for ref, name in candidates.items()
        if (ref in tables[name] and bool(rights.role_for(name, tables[name][ref])))
        != (ref in visible)
    }


def visible_changes(
    rights: Rights, subscription: Subscription, before: VisibleObjects, now: VisibleObjects
) -> list[Change]:
    """Return the changes that the user sees between two states, in the order add, mod, del.

    `now` must belong to the current state of `rights.pool`. An object that has become visible
    counts as added, and one that has become hidden as deleted. The objects that refer to them count
    as modified.
    """
    pool, old, new = rights.pool, before.classes, now.classes
    appeared = [] if old is new else [ref for ref in new if ref not in old]
    disappeared = [] if old is new else [ref for ref in old if ref not in new]
    changed = changes_since(pool, subscription, before.sequence) if old else []
    modified = {each.ref: each.sequence for each in changed if each.ref in old and each.ref in new}
    moved = [
        x
        for x in (*appeared, *disappeared)
        if x in pool.stamps and pool.stamps[x].created <= before.sequence
    ]
    modified |= dict.fromkeys(_referrers(rights, moved, before, now), now.sequence)
    changes = [
        *(Change(now.sequence, new[ref], EventOperation.ADD, ref) for ref in appeared),
        *(Change(at, new[ref], EventOperation.MOD, ref) for ref, at in modified.items()),
        *(Change(now.sequence, old[ref], EventOperation.DEL, ref) for ref in disappeared),
    ]
    return [each for each in changes if subscription.covers(each.object_class, each.ref)]


def _referrers(
    rights: Rights, moved: list[str], before: VisibleObjects, now: VisibleObjects
) -> list[str]:
    """Return the objects that are visible in both states and refer to an object in `moved`.

    `moved` lists the existing objects that have entered or left the user's scope.
    """
    if not moved:
        return []
    pool = rights.pool
    records = [pool.tables[pool.stamps[ref].object_class][ref] for ref in moved]
    uuids = frozenset(ids_in([(record.ref, record.uuid) for record in records]))
    return [
        ref
        for ref, name in now.classes.items()
        if ref in before.classes
        and not uuids.isdisjoint(ids_in(RECORD_BUILDERS[name](pool, pool.tables[name][ref])))
    ]
