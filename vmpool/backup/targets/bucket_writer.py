"""Writes one backup of one VM to a store on S3, and chooses the repository for it."""

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from typing import Protocol

from shared.alerts import catalog
from shared.backup.resume_point import NO_RESUME_POINT, ResumePoint
from shared.storage.disk_images import QCOW2
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.store.description import Backup, Disk
from vmpool.backup.store.directory import NAME_RETRY_DELAY_S, DirectoryWriter
from vmpool.backup.store.listing import Item
from vmpool.backup.store.ownership import Takeover, last_takeover
from vmpool.backup.store.records import is_leader_updated
from vmpool.backup.targets.bucket import Base, Bucket
from vmpool.backup.targets.image_chains import ImageRef
from vmpool.backup.targets.vm_repository import CreationFailed
from vmpool.backup.transfer.parallel import MonitorFactory
from vmpool.backup.transfer.snapshots import Snapshot, SnapshotDisk
from vmpool.client.alerts import create_alert
from vmpool.client.lookup import find_by_uuid
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Notice, Progress
from vmpool.client.transfers import EXPORT_PATH, receive


class Repositories(Protocol):
    """The part of `S3Store` that a writer needs. That module imports this one."""

    identity: str
    shared: Bucket

    def earlier_items(self, vm: str) -> Sequence[Item]:
        """Return the backups on which a VM's next backup may be based, the oldest first."""
        ...

    def current_repository(self, vm: str) -> Bucket:
        """Return the repository that gets the VM's new backups, unless the VM moves now."""
        ...

    def repository_of(self, backup: Item) -> Bucket:
        """Return the repository that has a listed backup."""
        ...

    def prepare_own_repository(self, backup: Backup) -> Bucket:
        """Return the own repository of a new backup's VM, or raise CreationFailed."""
        ...


class BucketWriter(DirectoryWriter):
    """Streams the disks of one VM into a repository, and then uploads the backup's description."""

    def __init__(self, client: PoolClient, progress: Progress, target: Repositories) -> None:
        super().__init__(client, progress, target.identity, target.shared.staging_store())
        self._target = target
        self._bucket: Bucket = target.shared
        self._earlier: Sequence[Item] = ()
        # All by the UUID of the snapshot's disk.
        self._disks: dict[str, Disk] = {}
        self._previous: dict[str, Base] = {}
        self._uploaded: dict[str, ImageRef] = {}

    def begin(self, snapshot: Snapshot, cleanup: ExitStack) -> None:
        """Describe the backup in a staging store, and find the base image for each disk.

        If the previous backup is damaged, an alert is raised and the new backup is a full one.
        """
        self._earlier = self._target.earlier_items(vm := snapshot.vm["uuid"])
        self._bucket = self._target.current_repository(vm)
        names = {item.made for item in self._earlier}
        while f"{datetime.now(UTC):{RESTORE_POINT_FORMAT}}" in names:
            time.sleep(NAME_RETRY_DELAY_S)
        super().begin(snapshot, cleanup)
        disks, last = self._backup.disks, self._last_own(self._earlier)
        holder = self._target.repository_of(last) if last else self._bucket
        bases, damage = holder.find_bases(last, disks) if last else ({}, [])
        self._choose_repository(bases)
        bases = bases if holder is self._bucket else {}
        self._disks = {disk.snapshot: disk for disk in disks}
        self._previous = {disk.snapshot: bases[disk.vdi] for disk in disks if disk.vdi in bases}
        self._report_damaged_base(damage)

    def _choose_repository(self, bases: Mapping[str, Base]) -> None:
        """Move the VM to its own repository if its largest disk gets a full image anyway.

        The chains of a VM's disks end on different days, so the others must end early.
        """
        backup, is_shared = self._backup, self._bucket is self._target.shared
        largest = max(backup.disks, key=lambda disk: disk.size, default=None)
        base = bases.get(largest.vdi) if largest else None
        if is_shared and (self._can_extend(base) or not is_leader_updated(self._client)):
            return
        try:
            self._bucket = self._target.prepare_own_repository(backup)
        except CreationFailed as error:
            if not is_shared:
                raise
            text = f"{backup.name} stays in the shared repository, which is slower. {error}."
            self._progress.notify(text, Notice.WARNING)
            create_alert(self._client, catalog.VM_BACKUP_ITEM_SKIPPED, text, vm=backup.vm)

    def _can_extend(self, base: Base | None) -> bool:
        """Return whether a chain may continue, and the pool still has the snapshot of its base."""
        snapshot = base.ref.snapshot if base and base.is_extensible else ""
        return bool(snapshot and find_by_uuid(self._client, "VDI", snapshot))

    def _last_takeover(self) -> Takeover:
        return last_takeover((self._target.shared.takeover, self._bucket.takeover))

    def _next_sequence_number(self, vm: str, earlier: Sequence[Item]) -> int:
        return super()._next_sequence_number(vm, [*earlier, *self._earlier])

    def resume_point(self, disk: SnapshotDisk) -> ResumePoint:
        """Return a resume point at the disk's base image, or NO_RESUME_POINT for a full backup."""
        base = self._previous.get(disk.uuid)
        return (
            ResumePoint(base=base.ref.snapshot) if base and base.is_extensible else NO_RESUME_POINT
        )

    def write(self, disk: SnapshotDisk, point: ResumePoint, new_monitor: MonitorFactory) -> None:
        """Stream a disk, or its changes since the base, from its host into the repository."""
        query = {"vdi": disk.uuid, "format": QCOW2, **point.export_parameters}
        previous = self._previous.get(disk.uuid)
        self._uploaded[disk.uuid] = self._bucket.add_image(
            self._backup,
            self._disks[disk.uuid],
            send=lambda sink: receive(self._client, EXPORT_PATH, sink, new_monitor(), **query),
            previous=previous.ref if previous else None,
            is_incremental=bool(point.base),
        )

    def complete(self) -> Backup:
        """Publish the backup in the repository, and return its description.

        If the previous backup is damaged, the new backup is also read back and verified.
        """
        backup = super().complete()
        images = {disk.vdi: self._uploaded[disk.snapshot] for disk in backup.disks}
        self._bucket.upload(self._store, backup, images)
        self._bucket.verify_new_backup(backup)
        return backup
