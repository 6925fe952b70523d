"""A backup store as one pool sees it, which is the input of each selection and deletion (I48).

The job worker and the commands with --from both work through a `StoreView`. It combines the store's
listing with what only the pool knows, and leaves the decisions to shared/backup.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property
from typing import Final

from msgspec import structs

from shared.backup.deletion import ChangeRefused, assert_owned, select_deletions
from shared.backup.restore_points import RestorePoint, restore_points_of
from shared.backup.retention import Retention
from shared.backup.selection import (
    AmbiguousRestorePoint,
    NoRestorePoint,
    rivals_of_newest,
    select_restore_point,
)
from vmpool.backup.errors import BackupError, BackupNotFound
from vmpool.backup.store.listing import Item, Listing, Problem, foreign_items, vm_name_of
from vmpool.backup.store.ownership import NO_OWNER, Owner
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.states import restore_points
from vmpool.backup.targets.target import BackupTarget
from vmpool.client.api_records import VmBackupRecord

LISTED_PROBLEMS_MAX: Final = 10


@dataclass(frozen=True)
class StoreView:
    """The `listing` of a target, from the point of view of `reader`.

    `records` are the VM_backup records of the reader's pool. They keep a pin that the store has
    lost, and name the VMs that the pool has destroyed.
    """

    target: BackupTarget
    listing: Listing
    reader: Owner = NO_OWNER
    records: Collection[VmBackupRecord] = ()

    @cached_property
    def items(self) -> dict[str, list[Item]]:
        """The items of each VM by UUID, oldest first."""
        return self.listing.by_vm()

    @cached_property
    def _foreign(self) -> set[tuple[str, str]]:
        return {(x.vm, x.made) for x in foreign_items(self.listing.items, self.reader)}

    @cached_property
    def _owned(self) -> set[tuple[str, str]]:
        return {(x.vm, x.made) for x in self.listing.owned_by(self.reader).items}

    @cached_property
    def _pins(self) -> set[tuple[str, str]]:
        points = ((x["VM_uuid"], point) for x in self.records for point in restore_points_of(x))
        return {(vm, point.made) for vm, point in points if point.pinned and not point.foreign}

    @cached_property
    def _destroyed(self) -> set[str]:
        return {x["VM_uuid"] for x in self.records if x.get("VM_destroyed")}

    def points(self, vm: str) -> list[RestorePoint]:
        """Return the restore point of each item of the VM with this UUID, in the same order."""
        points = restore_points(self.items.get(vm, ()), self.target.damage(vm), self.reader.pool)
        return [
            structs.replace(
                x,
                foreign=(vm, x.made) in self._foreign,
                pinned=x.pinned or (vm, x.made) in self._pins,
            )
            for x in points
        ]

    def is_pinned_by_pool(self, item: Item) -> bool:
        """Return whether the pool's records pin a backup."""
        return (item.vm, item.made) in self._pins

    def find_vm(self, vm: str) -> str:
        """Return the UUID of the VM with this name or UUID.

        Raises:
            BackupNotFound: The VM has no backup, or several VMs have this name.
        """
        if vm in self.items:
            return vm
        items, problems = self.listing.items, self.listing.problems[:LISTED_PROBLEMS_MAX]
        vms = sorted({x.vm for x in items if x.backup and x.backup.name == vm})
        vms = vms or sorted({x.vm for x in items if x.unverified and x.unverified.name == vm})
        if not vms:
            skipped = "".join(f"; {problem.text}" for problem in problems)
            raise BackupNotFound(
                f"there is no backup of {vm} in {self.target.name}: see `vmpool backup list`"
                f"{skipped}"
            )
        if len(vms) > 1:
            raise BackupNotFound(
                f"{len(vms)} VMs are named {vm}. Specify one by its UUID: {', '.join(vms)}"
            )
        return vms[0]

    def select(self, vm: str, time_prefix: str = "") -> Item:
        """Return the item, readable or not, that a command uses for a VM's name or UUID.

        Raises:
            BackupNotFound: There is no such item, or several VMs have this name.
            BackupError: The choice is ambiguous, or a skipped or unreadable item may be newer.
        """
        uuid = self.find_vm(vm)
        items = self.items[uuid]
        name = vm_name_of(items) or vm
        try:
            made = select_restore_point(self.points(uuid), time_prefix).made
        except NoRestorePoint as error:
            raise BackupNotFound(f"{name} has {error}") from None
        except AmbiguousRestorePoint as error:
            raise BackupError(f"{name}: {error} with --restore-point") from None
        item = next(x for x in items if x.made == made)
        # An earlier timestamp does not prove that an item is older: the clock may have been set back.
        unordered = (
            Problem(text=x.error, vm=x.vm)
            for x in items
            if item.sequence and x.has_unknown_position and x.made.startswith(time_prefix)
        )
        for stray in (*self.listing.strays, *unordered):
            if made != time_prefix and self._may_be_newer(stray, item):
                raise BackupError(
                    f"{stray.text}. It may be a newer backup; --restore-point {made} ignores it"
                )
        return item

    def may_be_outdated(self, item: Item) -> bool:
        """Return whether any skipped entry may be a later backup of the item's VM."""
        return any(self._may_be_newer(stray, item) for stray in self.listing.strays)

    def _may_be_newer(self, stray: Problem, item: Item) -> bool:
        """Return whether a skipped entry may be a later backup of the item's VM."""
        if stray.vm or not isinstance(target := self.target, S3Store):
            return stray.vm == item.vm
        # The entry is in the shared repository, to which a VM with its own never returns.
        return target.repository_of(item) is target.shared

    def is_vm_deleted(self, vm: str) -> bool:
        """Return whether the VM with this UUID was deleted, and no other copy of it may live on."""
        return self.items[vm][-1].is_vm_deleted and not rivals_of_newest(self.points(vm))

    def has_reader_deleted(self, item: Item) -> bool:
        """Return whether the reader's pool has deleted the item's VM, given that it lacks the VM.

        If another owner has made the backup, the pool may simply not have restored the VM yet.
        """
        return item.writer == self.reader.pool or item.vm in self._destroyed

    def outdated_deletion_marks(self, existing: Collection[str]) -> list[Item]:
        """Return the reader's items whose `is_vm_deleted` is wrong, given the UUIDs of its VMs."""
        found = []
        for vm, items in self.items.items():
            for last in [x for x in items if (vm, x.made) in self._owned and x.backup][-1:]:
                if vm in existing:
                    found += [last] * last.is_vm_deleted
                elif self.has_reader_deleted(last) and not last.is_vm_deleted:
                    found.append(last)
        return found

    def assert_owned(self, item: Item) -> None:
        """Raise BackupError if another pool or schedule owns a backup."""
        try:
            assert_owned(next(x for x in self.points(item.vm) if x.made == item.made))
        except ChangeRefused as error:
            raise BackupError(str(error)) from None

    def deletions(
        self, vm: str, request: Retention | Collection[str], *, trusts_clock: bool = True
    ) -> list[Item]:
        """Return the backups of the VM with this UUID to delete. See `select_deletions`.

        A backup whose owner is not known yet counts as foreign.

        Raises:
            BackupError: `request` names a backup that may not be deleted.
        """
        points = [
            structs.replace(x, foreign=(vm, x.made) not in self._owned) for x in self.points(vm)
        ]
        try:
            chosen = select_deletions(points, request, datetime.now(UTC), trusts_clock=trusts_clock)
        except ChangeRefused as error:
            raise BackupError(f"nothing was deleted, because {error}") from None
        names = {point.made for point in chosen}
        return [item for item in self.items.get(vm, ()) if item.made in names]

    def expired(self, retention: Retention, *, trusts_clock: bool = True) -> list[Item]:
        """Return the backups of all VMs that `retention` does not keep."""
        found = (self.deletions(vm, retention, trusts_clock=trusts_clock) for vm in self.items)
        return [item for items in found for item in items]

    def deletable(self, expired: Sequence[Item]) -> list[Item]:
        """Return the `expired` backups that can be deleted now.

        In a directory, these are all of them. On S3, each VM's newest verified backup is retained.
        The preview of a retention change still counts that backup as expired, because a scrub can
        release it at any time. A VM without a verified backup loses none until the prune can afford
        to read one back, or a scrub has verified one.
        """
        if not isinstance(target := self.target, S3Store):
            return list(expired)
        by_vm, names = self.listing.owned_by(self.reader).by_vm(), {(x.vm, x.made) for x in expired}
        retained = {vm: target.last_verified(items) for vm, items in by_vm.items()}
        unverified = sorted({item.vm for item in expired if not retained[item.vm]})
        waiting = target.over_read_back_limit(
            {vm: [x for x in by_vm[vm] if (vm, x.made) not in names] for vm in unverified}
        )
        return [item for item in expired if item != retained[item.vm] and item.vm not in waiting]

    def restricted_to(self, items: Sequence[Item]) -> StoreView:
        """Return the view of only these items."""
        return replace(self, listing=Listing(tuple(items), self.listing.strays))
