"""Derives the restore points of a target, and selects the backups that retention deletes."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

from shared.backup.restore_points import (
    DAMAGE_CHARACTERS_MAX,
    SEQUENCE_MAX,
    RestorePoint,
    expired_restore_points,
)
from shared.backup.retention import Retention
from shared.xenapi.enums import Quiescence
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.store.damage import Damage
from vmpool.backup.store.listing import Item, Listing
from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.targets.target import BackupTarget

# How long a busy target may delay the deletion of an expired backup without an alert.
PRUNE_DELAY_MAX: Final = timedelta(days=2)
# Limits the downloads that identify the owners of older backups on S3 before a deletion.
IDENTIFY_TIMEOUT_S: Final = 600.0


def restore_points(items: Sequence[Item], damage: Sequence[Damage]) -> list[RestorePoint]:
    """Convert the items of one VM to `RestorePoint` records, in the same order.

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
            excluded=item.backup.excluded_names if item.backup else "",
        )
        points.append(point)
    return points


def items_with_restore_points(
    target: BackupTarget, listing: Listing
) -> list[tuple[Item, RestorePoint]]:
    """Return each item of a listing together with its restore point."""
    return [
        pair
        for vm, items in listing.by_vm().items()
        for pair in zip(items, restore_points(items, target.damage(vm)), strict=True)
    ]


def list_with_owners(target: BackupTarget, vm: str = "*") -> Listing:
    """Return a target's listing for a deletion, after identifying the owners that it lacks."""
    listing = target.listing(vm)
    if isinstance(target, Bucket) and target.identify_owners(vm, timeout_s=IDENTIFY_TIMEOUT_S):
        return target.listing(vm)
    return listing


def expired_backups(
    target: BackupTarget, listing: Listing, retention: Retention, *, trusts_clock: bool
) -> list[Item]:
    """Return the backups of all VMs in `listing` that `retention` no longer retains.

    `listing` must contain only the backups of the retention's owner (`Listing.owned_by`).
    `trusts_clock` is False if nothing else detects clock jumps. More backups are then retained
    after an unusually long interval; see `expired_restore_points`.
    """
    found, now = [], datetime.now(UTC)
    for vm, items in listing.by_vm().items():
        points = restore_points(items, target.damage(vm))
        names = {
            x.made
            for x in expired_restore_points(points, retention, now, trusts_clock=trusts_clock)
        }
        found += [item for item in items if item.made in names]
    return found


def deletable_backups(
    target: BackupTarget, listing: Listing, expired: Sequence[Item]
) -> list[Item]:
    """Return the `expired` backups that may be deleted now.

    In a directory, these are all of them. On S3, each VM's newest verified backup is retained. The
    preview of a retention change still counts that backup as expired, because a scrub can release
    it at any time. A VM without a verified backup loses none until the prune can afford to read one
    back, or a scrub has verified one.
    """
    if not isinstance(target, Bucket):
        return list(expired)
    by_vm, names = listing.by_vm(), {(item.vm, item.made) for item in expired}
    retained = {vm: target.last_verified(items) for vm, items in by_vm.items()}
    unverified = sorted({item.vm for item in expired if not retained[item.vm]})
    waiting = target.over_read_back_limit(
        {vm: [x for x in by_vm[vm] if (vm, x.made) not in names] for vm in unverified}
    )
    return [item for item in expired if item != retained[item.vm] and item.vm not in waiting]


def overdue_backups(target: BackupTarget, listing: Listing, retention: Retention) -> list[Item]:
    """Return the backups that are expired even without those of the last PRUNE_DELAY_MAX.

    Retention is applied to the older backups only. This estimates which deletions have been due for
    at least that long.
    """
    limit = f"{datetime.now(UTC) - PRUNE_DELAY_MAX:{RESTORE_POINT_FORMAT}}"
    earlier = Listing(tuple(item for item in listing.items if item.made < limit))
    return expired_backups(target, earlier, retention, trusts_clock=True)
