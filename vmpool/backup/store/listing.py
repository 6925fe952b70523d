"""The contents of a backup target, including the items that cannot be read.

Listing a target never fails because of a single item. A backup whose description is unreadable
stays in the listing, at its position, so that a restore cannot mistake an older backup for the
newest.

The backups of a VM are ordered by their sequence numbers, which do not depend on any clock. Only a
backup without a number, which an earlier build has written, is positioned by its timestamp.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from shared.backup.restore_points import CLOCK_TOLERANCE
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.errors import BackupError
from vmpool.backup.store.description import Backup
from vmpool.backup.store.ownership import Owner


@dataclass(frozen=True, slots=True, kw_only=True)
class Item:
    """One backup in a target's listing, readable or not.

    Attributes:
        vm: The VM's UUID.
        made: The backup's name, which is its creation time.
        sequence: The backup's sequence number, or 0 if it has none.
        backup: The description, or None if it is unreadable or damaged.
        error: The reason why `backup` is None.
        unverified: A description that can be parsed but does not match its checksum.
        is_vm_deleted: Whether the backup's pool has recorded that it no longer has the VM.
        owner: The pool and schedule whose retention applies, or None if they are unknown.
    """

    vm: str
    made: str
    sequence: int = 0
    backup: Backup | None = None
    error: str = ""
    unverified: Backup | None = None
    is_pinned: bool = False
    is_vm_deleted: bool = False
    owner: Owner | None = None

    @property
    def writer(self) -> str:
        """The ID of the pool that made the backup, or "" if it is unknown."""
        return (self.backup.pool if self.backup else "") or (self.owner.pool if self.owner else "")

    @property
    def has_unknown_position(self) -> bool:
        """Whether neither the description nor a sequence number can be read."""
        return self.backup is None and not self.sequence

    def require_description(self, *, force: bool = False) -> Backup:
        """Return the backup's description. `force` accepts one with a wrong checksum.

        Raises:
            BackupError: The description is unreadable.
        """
        if force and self.unverified:
            return self.unverified
        if self.backup is None:
            raise BackupError(
                f"{self.error}. Choose another backup with --restore-point, or delete this one with"
                f" `vmpool backup destroy {self.vm} --restore-point {self.made}`"
            )
        return self.backup


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """An entry of a target that a listing, prune or scrub had to skip.

    Attributes:
        text: A message that names the entry and the reason.
        vm: The UUID of the entry's VM, or "" if it is unknown.
        may_hide_backup: Whether the entry may be a backup that is missing from the listing.
        is_postponed: Whether this is a deletion that only has to wait for a scrub.
    """

    text: str
    vm: str = ""
    may_hide_backup: bool = True
    is_postponed: bool = False


@dataclass(frozen=True, slots=True)
class Listing:
    """The contents of a backup target.

    Attributes:
        items: The backups, with each VM's oldest first.
        strays: The problems that do not belong to an item, such as a misnamed directory.
    """

    items: tuple[Item, ...] = ()
    strays: tuple[Problem, ...] = ()

    @property
    def backups(self) -> list[Backup]:
        """The readable backups."""
        return [item.backup for item in self.items if item.backup]

    @property
    def problems(self) -> list[Problem]:
        """A problem for each unreadable item, followed by the strays."""
        unreadable = (Problem(text=x.error, vm=x.vm) for x in self.items if x.backup is None)
        return [*unreadable, *self.strays]

    def by_vm(self) -> dict[str, list[Item]]:
        """Return the items of each VM, keyed by the VM's UUID."""
        return _by_vm(self.items)

    def owned_by(self, owner: Owner | None) -> Listing:
        """Return the listing that the retention of `owner` applies to; everything for None.

        It includes the unreadable items without a known owner, which retention never deletes.
        """
        if owner is None:
            return self
        foreign = {(x.vm, x.made) for x in foreign_items(self.items, owner)}
        known = (x for x in self.items if x.owner or x.backup is None)
        return Listing(tuple(x for x in known if (x.vm, x.made) not in foreign), self.strays)


def foreign_items(items: Sequence[Item], owner: Owner) -> list[Item]:
    """Return the items that are known to belong to another pool or schedule than `owner`.

    A backup without a schedule belongs to its pool's schedule for this store. If `items` shows that
    another schedule of that pool uses the store too, such a backup belongs to neither.
    """
    others = {x.owner for x in items if x.owner and owner.conflicts_with(x.owner)}
    if any(other.pool == owner.pool for other in others):
        others.add(Owner(owner.pool))
    return [item for item in items if item.owner in others]


def build_listing(items: Iterable[Item], strays: Iterable[Problem] = ()) -> Listing:
    """Return a listing in which the items of each VM are sorted in order of creation."""
    horizon = f"{datetime.now(UTC) + CLOCK_TOLERANCE:{RESTORE_POINT_FORMAT}}"
    groups = _by_vm(sorted(items, key=lambda item: (item.made, item.vm))).values()
    return Listing(tuple(x for group in groups for x in _sort_items(group, horizon)), tuple(strays))


def join_listings(listings: Iterable[Listing]) -> Listing:
    """Return one listing for the listings of different VMs."""
    parts = list(listings)
    strays = dict.fromkeys(stray for part in parts for stray in part.strays)
    return Listing(tuple(item for part in parts for item in part.items), tuple(strays))


def _by_vm(items: Iterable[Item]) -> dict[str, list[Item]]:
    groups: dict[str, list[Item]] = {}
    for item in items:
        groups.setdefault(item.vm, []).append(item)
    return groups


def _sort_items(items: list[Item], horizon: str) -> list[Item]:
    """Return one VM's items oldest first: by sequence number, or by timestamp if they lack one.

    `horizon` is the latest plausible timestamp, in the format of a backup's name. Later timestamps
    are in the future, so they are not trusted.
    """
    credible = [item for item in items if item.sequence and item.made <= horizon]

    def position(item: Item) -> tuple[float, str]:
        if item.sequence:
            return item.sequence, item.made
        if credible and item.backup and item.made > horizon:
            return 0, item.made
        later = (each.sequence - 0.5 for each in credible if each.made > item.made)
        return min(later, default=float("inf")), item.made

    return sorted(items, key=position)


def vm_name_of(items: Iterable[Item]) -> str:
    """Return the VM name in the newest readable backup of `items`, or "" if there is none."""
    return next((item.backup.name for item in reversed([*items]) if item.backup), "")
