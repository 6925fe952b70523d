"""Synchronizes the pool's VM_backup records with a target, and raises alerts about damage.

Several processes update the records concurrently, each from its own listing. An update is therefore
repeated, up to UPDATES_MAX times, until the records match a listing that was read after them. An
outdated listing thus cannot hide a new backup.

A backup that disappears raises an alert, unless the pool has deleted it
(docs/design/backups.md#s3). A job therefore marks a backup in the record before it deletes the
backup. Other jobs see that mark, and so does the next leader. A pin likewise stays in the record
until the pool unpins the backup.

On S3, a run lists the shared repository only at its start and its end, unless a record shows that it
has changed. The run only adds each new backup to its record, and updates the records at its end.
"""

import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.backup.restore_points import (
    DAMAGE_CHARACTERS_MAX,
    SEQUENCE_MAX,
    RestorePoint,
    restore_points_of,
)
from shared.limits.names import is_uuid
from shared.xenapi.enums import AlertStatus, BackupState
from shared.xenapi.vm_keys import backup_schedule_label
from vmpool.backup.store.damage import abbreviate, report_damage
from vmpool.backup.store.description import Backup
from vmpool.backup.store.listing import (
    Item,
    Listing,
    Problem,
    foreign_items,
    join_listings,
    vm_name_of,
)
from vmpool.backup.store.ownership import TAKEOVER_ADVICE, Owner
from vmpool.backup.store.records import fetch_backup_records
from vmpool.backup.targets.s3_store import S3Store
from vmpool.backup.targets.states import list_with_owners, restore_points
from vmpool.backup.targets.target import BackupTarget
from vmpool.backup.targets.view import StoreView
from vmpool.client.alerts import create_alert
from vmpool.client.api import api
from vmpool.client.api_records import BackupState as StateName
from vmpool.client.api_records import VmBackupRecord
from vmpool.client.errors import ApiError, is_leader_unavailable
from vmpool.client.lookup import backup_owner_id
from vmpool.client.output.dates import to_iso_date
from vmpool.client.pool_client import PoolClient

UPDATES_MAX: Final = 3
# Limits the alerts of one scan or prune. `vmpool backup list --from` shows all problems.
ALERTS_MAX: Final = 20
# Less than a day, so that each run of a daily schedule repeats an alert.
REPEAT_INTERVAL: Final = timedelta(hours=20)
_EMPTY_RECORD: Final = VmBackupRecord(
    uuid="",
    VM_uuid="",
    schedule="",
    name_label="",
    backups={},
    details={},
    scrubbed="",
    scrub_due="",
    VM_destroyed=False,
)


class _Alert(NamedTuple):
    """An alert about a VM. `about` identifies a repetition whose text may differ."""

    text: str
    vm: str
    about: str = ""


@dataclass(frozen=True, slots=True)
class PoolRecords:
    """The pool's VM_backup records for one schedule and its target.

    `known_owner` saves the queries of `owner`. Only a restore of the pool changes the owner.
    """

    client: PoolClient
    target: BackupTarget
    schedule: str
    known_owner: Owner | None = None

    @property
    def owner(self) -> Owner:
        """The pool and the schedule, as the owner of backups."""
        return self.known_owner or Owner(backup_owner_id(self.client), self.schedule)

    def fetch(self, vm: str = "*") -> dict[str, VmBackupRecord]:
        """Return the schedule's records of all VMs, or of one, keyed by the VM's UUID."""
        if vm == "*":
            where = f'field "schedule" = "{self.schedule}"'
            found = api(self.client).VM_backup.get_all_records_where(where)
        else:
            found = fetch_backup_records(self.client, vm)
        return {x["VM_uuid"]: x for x in found.values() if x["schedule"] == self.schedule}

    def update(self, vm: str = "*") -> Listing:
        """Update the records of all VMs, or of one VM by UUID, and return the target's listing.

        Alerts are raised for new and cleared damage, for backups and pins that have disappeared, and
        for skipped entries. If the pool rejects the record of a VM, that raises an alert instead of
        an error.

        Raises:
            ClientError: The target is unreadable as a whole, or the pool is unreachable.
        """
        return self._update([vm])

    def _update(self, vms: Collection[str]) -> Listing:
        owner, listing = self.owner, Listing(())
        for _ in range(UPDATES_MAX):
            known = {uuid: x for vm in vms for uuid, x in self.fetch(vm).items()}
            listing = self._list(vms, known)
            if "*" in vms and (foreign := foreign_items(listing.items, owner)):
                self._report_foreign(len(foreign), known.values())
            groups, problems, is_changed = listing.by_vm(), list(listing.strays), False
            for uuid in sorted({*known, *groups}):
                record, vm_items = known.get(uuid, _EMPTY_RECORD), groups.get(uuid, [])
                try:
                    vm_listing = Listing(tuple(vm_items), listing.strays)
                    is_changed |= self._update_vm(uuid, record, vm_listing, owner)
                except ApiError as api_error:
                    if is_leader_unavailable(api_error):
                        raise
                    text = f"the pool cannot record the backups of {uuid} in {self.target.name}"
                    problems.append(Problem(text=f"{text}: {api_error}", vm=uuid))
            report_problems(self.client, problems)
            if not is_changed:
                break
        return listing

    def update_vms(self, vms: Collection[str]) -> Listing:
        """Like `update`, for the VMs with these UUIDs. An empty collection selects all VMs."""
        if vms and not isinstance(self.target, S3Store):
            return join_listings(map(self.update, vms))
        return self._update(vms or ["*"])

    def _list(self, vms: Collection[str], known: Mapping[str, VmBackupRecord]) -> Listing:
        """Return a listing of `vms` (UUIDs or "*") that is not older than their `known` records."""
        if not isinstance(target := self.target, S3Store):
            return join_listings(map(target.listing, vms))
        uuids = [] if "*" in vms else vms
        listing = target.listing_of(uuids)
        records = ((vm, known.get(vm, _EMPTY_RECORD)) for vm in uuids or known)
        if target.is_shared_cached and any(_has_shared_changed(target, *x) for x in records):
            target.list_shared(uuids)
            return target.listing_of(uuids)
        return listing

    @contextmanager
    def deleting(self, items: Sequence[Item], vm: str = "*") -> Iterator[None]:
        """Mark backups while the block deletes them, and then update the records of `vm`."""
        self._set_flags(items, deleting=True)
        try:
            yield
        finally:
            self.update(vm)
            self._set_flags(items, deleting=False)

    def unpin(self, item: Item) -> None:
        """Remove the pin of a backup from the pool's record."""
        self._set_flags([item], pinned=False)

    def view(self, vm: str = "*") -> StoreView:
        """Read the backups of all VMs, or of one by UUID, as the schedule sees them."""
        listing = list_with_owners(self.target, vm)
        return StoreView(self.target, listing, self.owner, self.fetch(vm).values())

    def _set_flags(self, items: Sequence[Item], **flags: bool) -> None:
        """Set fields of the `RestorePoint` of each item that the pool's records contain."""
        for vm, vm_items in Listing(tuple(items)).by_vm().items():
            record, names = self.fetch(vm).get(vm, _EMPTY_RECORD), {x.made for x in vm_items}
            points = (x for x in restore_points_of(record) if x.made in names)
            details = record["details"] | {x.made: replace(x, **flags).details for x in points}
            if details != record["details"]:
                api(self.client).VM_backup.introduce(
                    vm, record["name_label"], record["backups"], self.schedule, details
                )

    def _report_foreign(self, count: int, known: Iterable[VmBackupRecord]) -> None:
        """Raise an alert about `count` backups of other owners, unless the pool knows any."""
        if not any(point.foreign for record in known for point in restore_points_of(record)):
            text = (
                f"{self.target.name} contains backups of another pool or schedule ({count}), which"
                f" retention does not delete. {TAKEOVER_ADVICE}"
            )
            report_problems(self.client, [Problem(text=text)])

    def update_if_changed(self, vm: str) -> None:
        """Like `update`, but list S3 again only if the VM's record differs from the last listing.

        Other jobs record deletions and damage in the pool, so this also detects an outdated listing.
        """
        if isinstance(self.target, S3Store):
            listed = restore_points(self.target.cached_items(vm), self.target.damage(vm))
            known = restore_points_of(self.fetch(vm).get(vm, _EMPTY_RECORD))
            if {x.made: x.damage for x in listed} == {x.made: x.damage for x in known}:
                return
        self.update(vm)

    def add(self, backup: Backup) -> None:
        """Record a backup that this process has just completed. S3 is not listed for that."""
        if not isinstance(self.target, S3Store):
            self.update(backup.vm)
            return
        items = [x for x in self.target.cached_items(backup.vm) if x.made == backup.made]
        record = self.fetch(backup.vm).get(backup.vm, _EMPTY_RECORD)
        states, details = {**record["backups"]}, {**record["details"]}
        for point in restore_points(items, (), backup.pool):
            states[point.made] = BackupState.UNTESTED.value
            details[point.made] = replace(point, stored=self.target.bytes_used(backup)).details
        try:
            api(self.client).VM_backup.introduce(
                backup.vm, backup.name, states, self.schedule, details
            )
        except ApiError:
            self.update(backup.vm)  # This raises an alert if the pool rejects the record.

    def _update_vm(self, vm: str, record: VmBackupRecord, listing: Listing, owner: Owner) -> bool:
        """Update the VM_backup `record` of the VM with this UUID, and return whether it changed.

        Alerts are raised for new damage, for cleared damage, and for backups and pins that have
        disappeared. `listing` contains this VM's backups. If another job has changed the record since
        it was fetched, nothing is done, and the result is True.
        """
        name = vm_name_of(listing.items) or record["name_label"]
        damage = self.target.damage(vm) if listing.items else []
        view = StoreView(self.target, listing)
        points = [
            replace(
                point,
                stored=self.target.bytes_used(item.backup) if item.backup else 0,
                may_be_outdated=view.may_be_outdated(item),
            )
            for item, point in zip(
                listing.items, restore_points(listing.items, damage, owner.pool), strict=True
            )
        ]
        old = restore_points_of(record)
        points = _complete_points(points, listing.items, old, owner)
        tested = {item.made: _boot_state(item) for item in listing.items}
        known = [*old, *points]
        missing = [x for x in old if x.made not in tested and not _may_disappear(x, known)]
        points += _hidden_points(vm, missing, listing.strays)
        states: dict[str, StateName] = {
            x.made: tested.get(x.made, BackupState.UNTESTED).value for x in points
        }
        details = {point.made: point.details for point in points}
        is_current = (states, details) == _content(record) and name == record["name_label"]
        pinned = {point.made for point in points if point.pinned}
        unpinned = [x.made for x in listing.items if x.made in pinned and not x.is_pinned]
        if is_current and not unpinned:
            return False
        if _content(self.fetch(vm).get(vm, _EMPTY_RECORD)) != _content(record):
            return True
        # Alerts come first: after a crash they are repeated, but not lost.
        self._report_losses(vm, name or vm, missing, unpinned)
        newly_damaged = {x.made for x in points if x.damage} - {x.made for x in old if x.damage}
        if found := [each for each in damage if not newly_damaged.isdisjoint(each.affected)]:
            report_damage(self.client, vm, name or vm, found)
        unexplained = newly_damaged.difference(*(each.affected for each in damage))
        items = (item for item in listing.items if item.made in unexplained)
        report_problems(self.client, (Problem(text=item.error, vm=vm) for item in items))
        if any(x.damage for x in old) and not any(x.damage for x in points):
            self._report_cleared(vm, name or vm)
        api(self.client).VM_backup.introduce(vm, name, states, self.schedule, details)
        return not is_current

    def _report_losses(
        self, vm: str, name: str, missing: Sequence[RestorePoint], unpinned: Sequence[str]
    ) -> None:
        """Raise alerts for a VM's `missing` backups, and for the backups that have lost their pin."""
        texts = []
        if missing:
            names = abbreviate(f"{x.made} (pinned)" if x.pinned else x.made for x in missing)
            texts.append(
                f"backups of {name} have disappeared from {self.target.name}, although the pool has"
                f" not deleted them: {names}. Check the storage, and who else deletes from it"
            )
        if unpinned:
            texts.append(
                f"backups of {name} have lost their pin in {self.target.name}:"
                f" {abbreviate(unpinned)}. The pool still keeps them. Run `vmpool backup pin` or"
                " `vmpool backup unpin` for each"
            )
        report_problems(self.client, (Problem(text=text, vm=vm) for text in texts))

    def _report_cleared(self, vm: str, name: str) -> None:
        """Raise a VM_BACKUP_DAMAGE_CLEARED alert for the VM with this UUID and name.

        No alert is raised if another schedule still has a damaged backup of the VM.
        """
        found = fetch_backup_records(self.client, vm)
        others = (x for x in found.values() if x["schedule"] != self.schedule)
        if not any(point.damage for record in others for point in restore_points_of(record)):
            text = f"{name}: the damaged backups were deleted or repaired."
            create_alert(self.client, catalog.VM_BACKUP_DAMAGE_CLEARED, text, vm=vm)

    def report_unreadable(self) -> None:
        """Raise a daily alert for each VM whose retention is stopped by an unreadable backup."""
        alerts = []
        for vm, record in self.fetch().items():
            if unreadable := [point for point in restore_points_of(record) if point.unreadable]:
                last = unreadable[-1]
                text = (
                    f"{record['name_label'] or vm}: backup {last.made} in {self.target.name} cannot be"
                    " read, so retention keeps it and all older backups of this VM. Repair it, or run"
                    f" `vmpool backup destroy {vm} --damaged`. The cause: {last.damage}."
                )
                alerts.append(_Alert(text, vm))
        _report_daily(self.client, catalog.VM_BACKUP_DAMAGED, alerts)


def _has_shared_changed(target: S3Store, vm: str, record: VmBackupRecord) -> bool:
    """Return whether a VM's record differs from the cached listing of the shared repository."""
    own, shared = target.own_repository(vm), target.shared
    listed = restore_points(shared.cached_items(vm), shared.damage(vm))
    known = (x for x in restore_points_of(record) if not (own and x.made in own.names_of(vm)))
    expected = {(x.made, x.damage, x.pinned) for x in known if not x.deleting}
    return expected != {(x.made, x.damage, x.pinned) for x in listed}


def _content(record: VmBackupRecord) -> tuple[object, object]:
    return record["backups"], record["details"]


def _may_disappear(point: RestorePoint, known: Sequence[RestorePoint]) -> bool:
    """Return whether the absence of one of a VM's `known` restore points is expected.

    The retention of another pool deletes foreign backups, but neither pinned ones nor the newest.
    """
    if point.foreign:
        return not point.pinned and any(x.foreign and x.order > point.order for x in known)
    return point.deleting and not point.pinned


def _hidden_points(
    vm: str, missing: Iterable[RestorePoint], strays: Iterable[Problem]
) -> list[RestorePoint]:
    """Return the restore points to retain for a VM's backups that the target no longer lists.

    `strays` are the entries that the listing has skipped. If such an entry may hide the backups,
    they are returned as damaged, so that a restore does not fall back to an older backup.
    """
    if stray := next((x for x in strays if x.may_hide_backup and x.vm in {"", vm}), None):
        reason = stray.text[:DAMAGE_CHARACTERS_MAX]
        return [replace(point, damage=reason, unreadable=True) for point in missing]
    return []


def _complete_points(
    points: Sequence[RestorePoint], items: Sequence[Item], old: Sequence[RestorePoint], owner: Owner
) -> list[RestorePoint]:
    """Return the restore points of one VM's `items` with all flags set, the oldest first.

    The pins of the owner's backups and the deletion marks are kept from `old`.

    The timestamp of an item with an unknown position does not order it, because the clock may have
    been set back. Such an item keeps its position in `old`, the pool's record. If it is not there,
    it counts as the newest, so that no client takes an older backup for the newest.
    """
    foreign = {item.made for item in foreign_items(items, owner)}
    unordered = {item.made for item in items if item.has_unknown_position}
    known = {point.made: point.sequence for point in old}
    # Like the number of a new backup, this exceeds those in the other schedules.
    newest = min(max([int(time.time()), *(x.sequence + 1 for x in (*points, *old))]), SEQUENCE_MAX)
    pinned = {point.made for point in old if point.pinned} - foreign
    deleting = {point.made for point in old if point.deleting}
    completed = (
        replace(
            x,
            foreign=x.made in foreign,
            pinned=x.pinned or x.made in pinned,
            deleting=x.made in deleting,
            sequence=known.get(x.made, newest) if x.made in unordered else x.sequence,
        )
        for x in points
    )
    return sorted(completed, key=lambda point: point.order)


def _boot_state(item: Item) -> BackupState:
    """Return the result of an item's latest boot test, if any."""
    if item.backup and item.backup.passed_test:
        return BackupState.BOOTED
    return BackupState.FAILED if item.backup and item.backup.failed else BackupState.UNTESTED


def report_problems(client: PoolClient, problems: Iterable[Problem]) -> None:
    """Raise a VM_BACKUP_ITEM_SKIPPED alert for each problem, up to ALERTS_MAX.

    An alert with the same text is raised at most once a day.
    """
    texts = {f"Backups: {problem.text}.": problem.vm for problem in problems}
    _report_daily(
        client, catalog.VM_BACKUP_ITEM_SKIPPED, [_Alert(x, vm) for x, vm in texts.items()]
    )


def report_prune(client: PoolClient, problems: Iterable[Problem], schedule: str) -> None:
    """Raise one VM_BACKUP_ITEM_SKIPPED alert per VM for the problems of an incomplete prune.

    `schedule` is the name of the backup schedule. Each alert is raised at most once a day, even if
    its details change.
    """
    texts: dict[str, list[str]] = {}
    for problem in problems:
        texts.setdefault(problem.vm, []).append(problem.text)
    alerts = []
    for vm, vm_texts in texts.items():
        subject = f"{backup_schedule_label(schedule)}: the prune{vm and f' of {vm}'} is incomplete:"
        text = f"{subject} {abbreviate(vm_texts, '; ')}."
        alerts.append(_Alert(text, vm, about=f"prune/{schedule}/{vm}"))
    _report_daily(client, catalog.VM_BACKUP_ITEM_SKIPPED, alerts)


def _report_daily(client: PoolClient, alert_type: AlertType, alerts: Sequence[_Alert]) -> None:
    """Raise up to ALERTS_MAX alerts of a type, skipping recent duplicates.

    An alert is a duplicate if an active one with the same `about`, or else with the same text, was
    raised within REPEAT_INTERVAL.
    """
    if not alerts:
        return
    now = datetime.now(UTC)
    earliest, latest = (now - REPEAT_INTERVAL).isoformat(), (now + REPEAT_INTERVAL).isoformat()
    raised = api(client).message.get_all_records_where(f'field "name" = "{alert_type}"').values()
    active = (x for x in raised if x["status"] == AlertStatus.ACTIVE.value)
    recent = [x for x in active if earliest < to_iso_date(x["timestamp"]) < latest]
    known = {key for x in recent for key in (x["about"], x["body"])}
    due = [x for x in alerts if (x.about or x.text) not in known]
    for alert in due[:ALERTS_MAX]:
        create_alert(
            client,
            alert_type,
            alert.text,
            vm=alert.vm if is_uuid(alert.vm) else "",
            about=alert.about,
        )
