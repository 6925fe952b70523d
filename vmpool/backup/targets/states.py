"""Derives the restore points of a target from its listing."""

from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from shared.backup.restore_points import (
    DAMAGE_CHARACTERS_MAX,
    DETAIL_CHARACTERS_MAX,
    SEQUENCE_MAX,
    RestorePoint,
)
from shared.xenapi.enums import Quiescence
from vmpool.backup.store.damage import Damage
from vmpool.backup.store.description import Backup, is_safe_name
from vmpool.backup.store.directory import Store
from vmpool.backup.store.layout import find_vms_named
from vmpool.backup.store.listing import Item, Listing, join_listings
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.target import BackupTarget

# Limits the downloads that identify the owners of older backups on S3 before a deletion.
IDENTIFY_TIMEOUT_S: Final = 600.0


def restore_points(
    items: Sequence[Item], damage: Sequence[Damage], reader: str = ""
) -> list[RestorePoint]:
    """Convert the items of one VM to `RestorePoint` records, in the same order.

    `reader` is the ID of the pool from whose point of view the writers and owners are named.

    A restore point has the reason from `damage` that affects it, or else the item's own problem. An
    item without a sequence number that follows a numbered item gets a number, so that sorting
    preserves its position.
    """
    reasons = {
        made: f"{each.backup}/{each.file}: {each.reason}"
        for each in damage
        for made in each.affected
    }
    points, last = [], 0
    for item in items:
        last = item.sequence or last
        point = RestorePoint(
            made=item.made,
            sequence=item.sequence or (last and min(last + 1, SEQUENCE_MAX)),
            utc_offset_s=item.backup.utc_offset_s if item.backup else 0,
            checksums=item.backup is not None and item.backup.has_checksums,
            pinned=item.is_pinned,
            damage=reasons.get(item.made, item.error)[-DAMAGE_CHARACTERS_MAX:],
            unreadable=item.backup is None,
            quiescence=item.backup.quiescence if item.backup else Quiescence.UNKNOWN,
        )
        point = replace(
            point,
            writer=_unless(reader, item.writer),
            owner=_unless(reader, item.owner.pool if item.owner else ""),
        )
        points.append(_with_disks(point, item.backup) if item.backup else point)
    return points


def _unless(reader: str, pool: str) -> str:
    return "" if pool == reader else pool[:DETAIL_CHARACTERS_MAX]


def _with_disks(point: RestorePoint, backup: Backup) -> RestorePoint:
    return replace(
        point,
        excluded=backup.excluded_names,
        devices=",".join(backup.devices)[:DETAIL_CHARACTERS_MAX],
        diskless=not (backup.disks or backup.excluded_names),
        lost_devices=",".join(backup.lost_disks())[:DETAIL_CHARACTERS_MAX],
        lost=backup.lost_names,
    )


def list_vms(target: BackupTarget, vms: Collection[str]) -> Listing:
    """Return a listing with all backups of each VM that has one of these UUIDs or names.

    It covers the whole target if `vms` is empty, or if one is not found.
    """
    if vms and isinstance(target, S3Store):
        return target.listing_by_name(vms)
    if not vms or not isinstance(target, Store):
        return target.listing()
    listings: dict[str, Listing] = {}
    for vm in vms:
        own = target.listing(vm) if is_safe_name(vm) else Listing()
        uuids = [] if own.items else find_vms_named(target.directory, vm)
        found = {vm: own} if own.items else {uuid: target.listing(uuid) for uuid in uuids}
        if not any(listing.items for listing in found.values()):
            return target.listing()  # Its problems may explain why.
        listings |= found
    return join_listings(listings.values())


def list_with_owners(target: BackupTarget, vm: str = "*") -> Listing:
    """Return a target's listing for a deletion, after identifying the owners that it lacks."""
    listing = target.listing(vm)
    shared = target.shared if isinstance(target, S3Store) else None
    if shared and shared.identify_owners(vm, timeout_s=IDENTIFY_TIMEOUT_S):
        return target.listing(vm)
    return listing
