"""The backup store: a self-contained directory of incremental VM backups.

Backups, restores, scrubs and prunes are separate processes, which may run on different machines and
may be killed at any time. An incremental backup depends on earlier images, so a prune changes files
that the other processes read. The store must also remain usable after it is copied or moved, and
without vmpool.

All state is therefore in the directory itself:

    README.txt                      how to restore without vmpool
    store.json, store.json.bak      the UUID that identifies the store to pools
    takeover.*                      marker files that change the owner of backups (ownership.py)
    VM_UUID/2026-12-20T02-00-00Z/   one backup
        backup.json                 the VM's settings and devices
        DISK_UUID.qcow2             each disk's image, backed by that of the previous backup
        DISK_UUID.sums              each disk's checksum table (checksums.py)
        checksums.json              the checksums of those tables and of backup.json
        scrub.json                  the time of the last scrub, and known damage (damage.py)
        sequence-N, pinned, ...     marker files (layout.py)

The processes coordinate through locks (lock_files.py).

Safety:
- A backup is written to a draft directory, flushed, and then renamed. It exists from that rename
  until its description is renamed to `deleted.json`. An interrupted backup or deletion therefore
  harms no other backup (see also prune.py).
- Only a prune modifies or deletes the images of a published backup, and it excludes the readers of
  that VM.
- Garbage collection needs no state: the VM's next backup deletes its abandoned drafts. The next
  prune does so too, completes interrupted deletions, and removes scratch directories.
"""

import os
import shutil
import socket
import time
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec
from msgspec import Struct

from shared.backup.managed_state import WorkingSnapshot
from shared.backup.restore_points import SEQUENCE_MAX, restore_points_of
from shared.backup.resume_point import NO_RESUME_POINT, ResumePoint
from shared.limits.names import is_uuid
from shared.process.files import (
    PRIVATE_DIRECTORY,
    PRIVATE_FILE,
    fsync_path,
    make_private,
    rename_durably,
    write_atomically,
)
from shared.schedules.time_zones import UTC_NAME, utc_offset_s
from shared.settings.definitions import BACKUP_RATE
from shared.storage.disk_images import QCOW2
from shared.storage.sr_types import type_or_default
from shared.storage.system_entries import is_system_entry
from shared.xenapi.enums import BackupCompression, SnapshotPurpose
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from vmpool.backup.errors import BackupError, BackupNotFound, TargetBusy
from vmpool.backup.store.checksums import DiskChecksums, write_manifest
from vmpool.backup.store.damage import (
    Damage,
    describe_damage,
    read_scrub_result,
    report_damage,
    take_inventory,
)
from vmpool.backup.store.description import (
    DESCRIPTION,
    Backup,
    Disk,
    describe_backup,
)
from vmpool.backup.store.file_io import discard_page_cache, read_file
from vmpool.backup.store.images import set_backing_image
from vmpool.backup.store.layout import (
    DELETED,
    DRAFT_SUFFIX,
    PINNED,
    SEQUENCE,
    VM_DELETED,
    is_deleted,
    read_listing,
    read_takeover,
    takeover_file,
)
from vmpool.backup.store.listing import Item, Listing, Problem
from vmpool.backup.store.lock_files import LockFiles, PruneLock, remove_unless_regular
from vmpool.backup.store.locks import wait_for_lock
from vmpool.backup.store.ownership import Owner, Takeover, next_takeover
from vmpool.backup.store.permissions import make_backup_private
from vmpool.backup.store.recording import Base, find_bases, record_checksums
from vmpool.backup.store.records import fetch_backup_records
from vmpool.backup.store.space import guard_download
from vmpool.backup.transfer.parallel import MonitorFactory
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.backup.transfer.run import Mode
from vmpool.backup.transfer.snapshots import Snapshot, SnapshotDisk
from vmpool.client.api import api
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Notice, Progress
from vmpool.client.transfers import EXPORT_PATH, receive

# These modules import asyncio, which would slow down the start of other commands.
if TYPE_CHECKING:
    from vmpool.backup.store.checked_disk import CheckedDisk
    from vmpool.backup.store.prune import Pruning

T = TypeVar("T")

IDENTITY_FILE: Final = "store.json"
IDENTITY_COPY_FILE: Final = "store.json.bak"
IDENTITY_BYTES_MAX: Final = 4_096
SCRATCH_PREFIX: Final = ".scratch-"
README_FILE: Final = "README.txt"
NAME_RETRY_DELAY_S: Final = 0.1
README: Final = """\
This directory contains VM backups that were created by vmpool. You can restore them without vmpool.

Each VM has a directory that is named after its UUID, with one subdirectory for each backup. In a
backup, backup.json contains the VM's name and lists its disks. An incremental disk image contains
only the changes since the previous backup, and refers to that backup's image as its backing file.
To find a VM and convert one of its disks to a complete raw image, run:

    grep -H '"name"' */*/backup.json
    qemu-img convert -O raw VM/BACKUP/DISK.qcow2 disk.raw

The .sums files and checksums.json let vmpool detect damage. qemu-img neither needs nor checks them.

Do not modify these images or boot a VM from them, because later backups depend on them. For the
same reason, do not delete individual backups manually. Use `vmpool backup destroy` or
`vmpool backup prune` instead. It is safe to delete the entire directory of a VM.
"""


class IncompletePrune(BackupError):
    """A prune skipped or failed on the items in `problems`, and processed all others."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        super().__init__("; ".join(problem.text for problem in problems))
        self.problems = problems


class _Identity(Struct, frozen=True, kw_only=True):
    """The content of store.json."""

    id: str


class Store(LockFiles):
    """A backup target that stores incremental backups in a directory.

    Args:
        directory: The store's directory, which `initialize` creates if necessary.
        home: The directory that must already exist for the store to count as mounted. The default
            is `directory`.
        share: The address of the NFS share that contains the store, if any. It is used only to
            display the location of backups.
    """

    def __init__(self, directory: Path, *, home: Path | None = None, share: str = "") -> None:
        self.directory = directory.absolute()
        self.name = str(self.directory)
        self._home = home or self.directory
        self._share = share

    @property
    def identity(self) -> str:
        """The UUID that identifies the store to pools, even after it has been moved.

        If both identity files are damaged, the UUID is derived from the path.

        Raises:
            BackupNotFound: The directory is not a backup store.
        """
        self.assert_is_store()
        stored = (
            _read_identity(self.directory / name) for name in (IDENTITY_FILE, IDENTITY_COPY_FILE)
        )
        return next(filter(None, stored), "") or str(uuid.uuid5(uuid.NAMESPACE_URL, self.name))

    @property
    def takeover(self) -> Takeover:
        """The last takeover of the store."""
        return read_takeover(self.directory)

    @property
    def claims_directory(self) -> Path:
        """The directory in which jobs reserve free space for their writes (see space.py).

        This is the store's directory, or its parent directory for a temporary staging store.
        """
        return (
            self.directory.parent
            if self.directory.name.startswith(SCRATCH_PREFIX)
            else self.directory
        )

    @property
    def exists(self) -> bool:
        """Whether the directory is a backup store: it has an identity file or a backup."""
        files = (self.directory / IDENTITY_FILE, self.directory / IDENTITY_COPY_FILE)
        return any(map(os.path.lexists, files)) or any(self._glob_in_vms(f"*Z/{DESCRIPTION}"))

    def assert_available(self) -> None:
        """Check that the store appears to be mounted, which means that `home` exists.

        Raises:
            BackupError: That directory does not exist, or is a file.
        """
        if self._home.is_file():
            raise BackupError(f"{self._home} is a file. Specify a directory for the backups")
        if not self._home.is_dir():
            raise BackupError(f"{self._home} does not exist. Create or mount it on every master")

    def initialize(self, identity: str = "") -> None:
        """Create the store, unless it exists. An empty `identity` selects a random UUID.

        Raises:
            BackupError: The directory contains unrelated files, or is not writable.
        """
        try:
            self.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            if self.exists:
                return
            self._assert_no_other_files()
            write_atomically(self.directory / README_FILE, README.encode())
            content = _Identity(id=identity or str(uuid.uuid4()))
            write_atomically(self.directory / IDENTITY_FILE, msgspec.json.encode(content))
        except OSError as error:
            raise BackupError(f"cannot write to {self.directory}: {error.strerror}") from error

    def _assert_no_other_files(self) -> None:
        for path in self.directory.iterdir():
            # An interrupted initialization leaves the README and hidden files.
            if not (path.name == README_FILE or is_system_entry(path.name) or Store(path).exists):
                raise BackupError(
                    f"{self.directory} contains other files, such as {path.name!r}, and is not a "
                    "backup store. Choose an empty directory"
                )

    def _glob_in_vms(self, pattern: str, vm: str = "*") -> Iterator[Path]:
        """Yield the matches in the VMs' directories, but not in a NAS's recycle bin or index."""
        for directory in self.directory.glob(vm) if vm == "*" else [self.directory / vm]:
            if not is_system_entry(directory.name):
                yield from directory.glob(pattern)

    def assert_usable(self, *, must_exist: bool, allow_read_only: bool) -> None:
        """Check that backups can be written to the directory, and leave it unchanged.

        An existing store may be full, because a scheduled run prunes it first.

        Raises:
            BackupError: The directory is missing, contains unrelated files, or is not writable.
        """
        try:
            self.assert_available()
            exists, is_created = self.exists, os.path.lexists(self.directory)
            if must_exist and not exists:
                raise BackupError(
                    f"the backups in {self.name} are missing. Check that it is mounted"
                )
            if exists and allow_read_only:
                return
            if is_created and not exists:
                self._assert_no_other_files()
            with TemporaryFile(
                dir=self.directory if is_created else self._home, buffering=0
            ) as file:
                file.write(b"" if exists else README.encode())
                os.fsync(file.fileno())
        except OSError as error:
            raise BackupError(f"cannot write to {self.directory}: {error.strerror}") from error

    def assert_is_store(self) -> None:
        """Raise BackupNotFound unless the directory is a backup store."""
        if not self.exists:
            raise BackupNotFound(
                f"there are no backups in {self.directory}. Check that it is mounted, or create a "
                f"backup store with `vmpool backup run --to {self.directory} --new`"
            )

    @contextmanager
    def backup_lock(self, vms: Collection[str] = ("*",)) -> Iterator[None]:
        """Hold the exclusive right to add backups, which also prevents all prunes.

        Entering the context deletes the abandoned drafts of `vms`, which are UUIDs or "*", and
        repairs the identity files.

        Raises:
            TargetBusy: Another process is adding or deleting backups.
        """
        with self._write_lock(prunes=False):
            self._prepare_backups(vms)
            yield

    @contextmanager
    def backup_and_prune_lock(self) -> Iterator[PruneLock]:
        """Like `backup_lock`, and yield the lock with which the holder can `remove` backups.

        Raises:
            TargetBusy: Another process is using the store, or readers would have to wait until the
                end of the block.
        """
        with self._write_lock(prunes=True) as lock:
            if not (lock and lock.admits_readers):
                raise TargetBusy(f"{self.directory} does not support locks on single VMs")
            self._prepare_backups(["*"])
            yield lock

    def _prepare_backups(self, vms: Collection[str]) -> None:
        for vm in vms:
            self._delete_drafts(vm)
        self._repair_identity()

    def _delete_drafts(self, vm: str) -> None:
        """Delete the drafts of dead processes. A live writer has locked its VM."""
        for draft in self._glob_in_vms(f"*{DRAFT_SUFFIX}", vm):
            with self.unused_vm(draft.parent.name) as is_unused, suppress(OSError):
                if is_unused:
                    # A writer that has lost its lock must not publish what is left of its draft.
                    shutil.rmtree(draft.rename(draft.with_name(f"{uuid.uuid4()}{DRAFT_SUFFIX}")))

    def _clean_up_before_prune(self) -> None:
        for scratch in self.directory.glob(f"{SCRATCH_PREFIX}*"):
            shutil.rmtree(scratch, ignore_errors=True)

    def _repair_identity(self) -> None:
        """Rewrite missing or damaged identity files. Errors are left for `listing` to report."""
        identity = self.identity
        for path in (self.directory / IDENTITY_FILE, self.directory / IDENTITY_COPY_FILE):
            if _read_identity(path) != identity:
                with suppress(OSError):
                    remove_unless_regular(path)
                    write_atomically(path, msgspec.json.encode(_Identity(id=identity)))
        make_private(self.directory / IDENTITY_COPY_FILE)

    def listing(self, vm: str = "*") -> Listing:
        """Return the backups of all VMs, or of one VM by UUID, including unreadable ones.

        The listing of all VMs also reports a missing or damaged store.json, as a stray.

        Raises:
            ClientError: The directory is not a store, or is unreadable as a whole.
        """
        self.assert_is_store()
        found, path = read_listing(self.directory, vm), self.directory / IDENTITY_FILE
        if vm != "*" or _read_identity(path):
            return found
        problem = Problem(
            text=f"{path} is missing or damaged: the next backup rewrites it", may_hide_backup=False
        )
        return Listing(found.items, (*found.strays, problem))

    def backups(self, vm: str = "*") -> list[Backup]:
        """Return the readable backups of all VMs, or of one, with each VM's oldest first."""
        return self.listing(vm).backups

    def location_of(self, backup: Backup) -> str:
        """Return a backup's location for display.

        For a store on NFS, this is only the share, without the backup's path. Otherwise it is
        HOSTNAME:PATH of the backup's directory.
        """
        return self._share or f"{socket.gethostname()}:{self.path(backup)}"

    def create_writer(self, client: PoolClient, progress: Progress) -> DirectoryWriter:
        """Return a writer that adds one backup of one VM to this store."""
        return DirectoryWriter(client, progress, self.identity, nullcontext(self))

    def with_local_backup(
        self, backup: Backup, use: Callable[[Store, Backup], T], *, force: bool = False
    ) -> T:
        """Return `use(self, backup)`, while no prune can change the backups of that VM.

        The backup is already local, so `force` has no effect.

        Raises:
            TargetBusy: The VM's prune has not finished in time.
            BackupNotFound: A prune has deleted the backup.
        """
        with wait_for_lock(partial(self.read_lock, backup.vm)):
            if is_deleted(path := self.path(backup)) or not os.path.lexists(path):
                raise BackupNotFound(
                    f"backup {backup.made} of {backup.name} has been deleted. Choose another backup"
                )
            return use(self, backup)

    def path(self, backup: Backup | Item) -> Path:
        """Return the directory of a backup."""
        return self.directory / backup.vm / backup.made

    def image(self, backup: Backup, disk: Disk) -> Path:
        """Return the path of a backed-up disk's image."""
        return self.path(backup) / disk.file

    def checked_disk(self, backup: Backup, disk: Disk) -> CheckedDisk:
        """Return a `CheckedDisk`, which reads a backed-up disk and verifies its checksums."""
        from vmpool.backup.store.checked_disk import CheckedDisk

        return CheckedDisk(self.path(backup), backup, disk)

    def damage(self, vm: str) -> list[Damage]:
        """Return the known damage of the backups of the VM with this UUID.

        The damage comes from the files' metadata and from stored scrub results. No disk data is
        read.
        """
        return take_inventory(self.directory / vm).damage()

    def discard_cache(self, vm: str) -> None:
        """Evict the backups of the VM with this UUID from this machine's page cache."""
        for file in (self.directory / vm).glob("*Z/*"):
            discard_page_cache(file)

    def scrub(self, vm: str, throttle: Callable[[int], None] = lambda _size: None) -> list[Damage]:
        """Verify all data of a VM's backups, record the result, and return the damage.

        The caller must hold `scrub_lock` or `read_lock`. A failure to record the result is ignored.

        Args:
            vm: The VM's UUID.
            throttle: Called with the size of each read in bytes. It may sleep or raise an error.

        Raises:
            OperationError: QEMU could not run.
        """
        from vmpool.backup.store.scrub import scrub

        self.discard_cache(vm)
        return scrub(self.directory / vm, throttle)

    def last_scrub_time(self, backup: Backup | Item) -> datetime | None:
        """Return when a backup was last scrubbed, or None if it never was."""
        return read_scrub_result(self.path(backup)).scrubbed

    def bytes_used(self, backup: Backup) -> int:
        """Return the disk space that a backup's own images occupy, in bytes.

        A missing or inaccessible image counts as 0.
        """
        used = 0
        for disk in backup.disks:
            with suppress(OSError):
                used += self.image(backup, disk).stat().st_blocks * 512
        return used

    @contextmanager
    def scratch_directory(self) -> Iterator[Path]:
        """Yield a temporary directory inside the store, and delete it afterwards."""
        with TemporaryDirectory(dir=self.directory, prefix=SCRATCH_PREFIX) as directory:
            yield Path(directory)

    def next_backup_name(self, vm: str) -> str:
        """Return the current time as the name of a new backup, waiting until it is unused."""
        while (
            self.directory / vm / (made := datetime.now(UTC).strftime(RESTORE_POINT_FORMAT))
        ).exists():
            time.sleep(NAME_RETRY_DELAY_S)
        return made

    @contextmanager
    def draft_directory(self, vm: str, backup_name: str) -> Iterator[Path]:
        """Create and yield the draft directory for a new backup of the VM with this UUID.

        The directory is deleted on exit, unless `publish` has renamed it.
        """
        directory = self.directory / vm / f"{backup_name}{DRAFT_SUFFIX}"
        directory.mkdir(parents=True, mode=PRIVATE_DIRECTORY)
        try:
            yield directory
        finally:
            shutil.rmtree(directory, ignore_errors=True)

    def publish(self, draft: Path, backup: Backup) -> None:
        """Make a new backup visible, by renaming its `draft` directory to the final path.

        The description (backup.json) is written and all files are flushed to the storage first.
        """
        write_atomically(draft / DESCRIPTION, _encode_description(backup))
        if backup.sequence:
            (draft / SEQUENCE.format(backup.sequence)).touch()
        make_backup_private(draft)
        for file in draft.iterdir():
            if not is_system_entry(file.name):
                fsync_path(file)
        rename_durably(draft, self.path(backup))

    def write_description(self, backup: Backup) -> None:
        """Atomically replace the description (backup.json) of an existing backup."""
        write_atomically(
            self.path(backup) / DESCRIPTION, _encode_description(backup), mode=PRIVATE_FILE
        )

    def pin(self, item: Item, *, is_pinned: bool) -> None:
        """Pin a backup, which protects it from deletion, or unpin it.

        Raises:
            OperationError: The VM is being pruned, the backup is deleted, or the backup's directory
                is not writable.
        """
        self._set_marker(self.path(item) / PINNED, is_set=is_pinned)

    def mark_vm_deleted(self, item: Item, *, is_deleted: bool) -> None:
        """Record whether the VM was deleted after this backup. The errors are those of `pin`."""
        self._set_marker(self.path(item) / VM_DELETED, is_set=is_deleted)

    def _set_marker(self, marker: Path, *, is_set: bool) -> None:
        vm = marker.parent.parent.name
        with self.read_lock(vm), wrap_os_error(f"{marker} cannot be changed"):
            if is_deleted(marker.parent) or marker.parent.is_symlink():
                raise BackupError(f"{marker.parent} is not a backup: see `vmpool backup list`")
            if not is_set:
                marker.unlink(missing_ok=True)
            elif not os.path.lexists(marker):
                marker.touch(exist_ok=False)
            fsync_path(marker.parent)

    def take_over(self, owner: Owner) -> None:
        """Make `owner` the owner of all existing backups.

        Raises:
            OperationError: A prune is running, or the store is not writable.
        """
        with self.read_lock("*"), wrap_os_error(f"{self.directory} cannot be taken over"):
            generations = (backup.generation for backup in self.backups())
            takeover = next_takeover(owner, self.takeover, generations)
            write_atomically(self.directory / takeover_file(takeover), b"")

    def remove(
        self,
        backups: Sequence[Backup | Item],
        owner: Owner | None = None,
        *,
        vm: str = "*",
        lock: PruneLock | None = None,
    ) -> None:
        """Delete backups, and merge the data that later backups need into those backups.

        This method also performs garbage collection, even if `backups` is empty: it completes
        interrupted deletions, and removes the drafts of dead processes. A VM is skipped if it is
        being read or scrubbed, or if one of its backups in `backups` is pinned. A backup that cannot
        be deleted safely is retained (see prune.py).

        Args:
            owner: The backups of other owners are retained too.
            vm: Limits the garbage collection to the VM with this UUID.
            lock: The lock, if the caller holds it. No backup of `vm` may be in progress.

        Raises:
            TargetBusy: Another process is reading or writing the store.
            IncompletePrune: Some VMs' backups could not be deleted or merged. The backups of the
                other VMs were deleted.
        """
        with nullcontext(lock) if lock else self.prune_lock() as held:
            self._delete_drafts(vm)
            interrupted = self._glob_in_vms(f"*Z/{DELETED}", vm)
            names = {path.parent.parent.name: set[str]() for path in interrupted}
            for backup in backups:
                names.setdefault(backup.vm, set()).add(backup.made)
            if problems := self._prune(names, owner, held):
                raise IncompletePrune(problems)

    def _prune(
        self, names: dict[str, set[str]], owner: Owner | None, lock: PruneLock
    ) -> list[Problem]:
        """Delete the backups with these names, by the UUID of their VM, and return the problems."""
        problems: list[Problem] = []
        prunings: dict[str, Pruning] = {}

        def run_locked(vm: str, step: Callable[[], object]) -> None:
            try:
                with lock.exclude_readers(vm):
                    step()
            except TargetBusy as error:
                problems.append(Problem(text=str(error), vm=vm, is_postponed=True))
            except (OSError, OperationError) as error:
                text = f"backups in {self.directory / vm} cannot be deleted: {error}"
                problems.append(Problem(text=text, vm=vm))

        def delete(vm: str) -> None:
            prunings[vm] = self._delete(vm, names[vm], owner)
            if len(names) == 1:  # Another master may change the VM as soon as it is unlocked.
                prunings[vm].merge()

        for vm in sorted(names):
            run_locked(vm, partial(delete, vm))
        # Merges need space, so they follow all deletions.
        for vm, pruning in prunings.items():
            if len(names) > 1:
                run_locked(vm, pruning.merge)
            problems += [Problem(text=text, vm=vm) for text in pruning.skipped]
        return problems

    def _delete(self, vm: str, names: set[str], owner: Owner | None) -> Pruning:
        """Delete the named backups of one VM. The caller must call `merge` on the result.

        Raises:
            OperationError: A named backup is pinned, or the VM's listing has any skipped entry,
                which may depend on the named backups.
        """
        from vmpool.backup.store.prune import Pruning

        listing = self.listing(vm)
        if listing.strays:
            raise BackupError(listing.strays[0].text)
        # The store may have been taken over since the caller chose the backups.
        foreign = {x.made for x in listing.items} - {x.made for x in listing.owned_by(owner).items}
        for item in listing.items:
            if item.made in names and item.is_pinned:
                raise BackupError(f"{item.made} is pinned: run `vmpool backup unpin` first")
        pruning = Pruning(self.directory / vm, names - foreign, foreign)
        pruning.delete()
        return pruning


class DirectoryWriter:
    """Writes one backup of one VM to a store, incrementally where a valid base exists.

    Args:
        identity: The target's UUID, which becomes the target of the working snapshots.
        store_context: Yields the store to write to. `begin` enters it.
    """

    mode = Mode.INCREMENTAL
    # The UUID of the pool's task that creates the backup.
    task = ""
    # The name of the schedule that creates the backup, if any.
    schedule: str | None = None
    # The time zone of the schedule that creates the backup.
    time_zone = UTC_NAME
    # Ignored for S3, where restic compresses the data.
    compression = BackupCompression.NONE
    _store: Store
    _backup: Backup
    _draft: Path

    def __init__(
        self,
        client: PoolClient,
        progress: Progress,
        identity: str,
        store_context: AbstractContextManager[Store],
    ) -> None:
        self.working_snapshot = WorkingSnapshot(SnapshotPurpose.BACKUP, identity)
        self.rate_limit = RateLimit(BACKUP_RATE)
        self._client, self._progress, self._store_context = client, progress, store_context
        # The new image and its base, both keyed by the UUID of the snapshot's disk.
        self._images: dict[str, Path] = {}
        self._bases: dict[str, Base] = {}
        self._checksums: dict[str, DiskChecksums] = {}

    def begin(self, snapshot: Snapshot, cleanup: ExitStack) -> None:
        """Create the draft directory, and find the base image for each disk.

        If the previous backup is damaged, an alert is raised and the new backup is a full one. The
        store's context and the draft directory are entered on `cleanup`.
        """
        store = self._store = cleanup.enter_context(self._store_context)
        vm = snapshot.vm["uuid"]
        earlier = store.listing(vm).items
        backup = describe_backup(
            self._client,
            snapshot,
            store.next_backup_name(vm),
            self._next_sequence_number(vm, earlier),
        )
        offset_s = utc_offset_s(backup.created_at, self.time_zone)
        self._backup = msgspec.structs.replace(
            backup,
            task=self.task,
            utc_offset_s=offset_s,
            schedule=self.schedule,
            generation=self._last_takeover().number,
        )
        self._draft = cleanup.enter_context(store.draft_directory(vm, self._backup.made))
        self._bases, damage = find_bases(
            store.directory / vm, self._last_own(earlier), self._backup
        )
        self._images = {disk.snapshot: self._draft / disk.file for disk in self._backup.disks}
        self._report_damaged_base(damage)

    def _last_takeover(self) -> Takeover:
        return self._store.takeover

    def _last_own(self, earlier: Sequence[Item]) -> Item | None:
        """Return the VM's last backup that may be the writer's. No chain spans two owners."""
        writer = self._backup.writer
        return next((x for x in reversed(earlier) if not writer.conflicts_with(x.owner)), None)

    def _report_damaged_base(self, damage: Sequence[Damage]) -> None:
        """Warn and raise an alert if there is damage that forces a full backup."""
        if damage:
            name, action = (
                self._backup.name,
                "A full backup is created instead of an incremental one.",
            )
            self._progress.notify(f"{name}: {describe_damage(damage)}. {action}", Notice.WARNING)
            report_damage(self._client, self._backup.vm, name, damage, action)

    def _next_sequence_number(self, vm: str, earlier: Sequence[Item]) -> int:
        """Return the sequence number for a new backup of the VM with this UUID.

        The number exceeds those in `earlier` and in all schedules of the pool. It is also at least
        the Unix time, like a hybrid logical clock. That orders the backup relative to targets that
        the pool does not currently know. The number is capped at SEQUENCE_MAX.
        """
        records = fetch_backup_records(self._client, vm)
        known = [
            point.sequence for record in records.values() for point in restore_points_of(record)
        ]
        last = max([*known, *(item.sequence for item in earlier)], default=0)
        return min(max(last + 1, int(time.time())), SEQUENCE_MAX)

    def resume_point(self, disk: SnapshotDisk) -> ResumePoint:
        """Return a resume point at the disk's base image, or NO_RESUME_POINT for a full backup."""
        base = self._bases.get(disk.uuid)
        return ResumePoint(base=base.snapshot) if base else NO_RESUME_POINT

    def write(self, disk: SnapshotDisk, point: ResumePoint, new_monitor: MonitorFactory) -> None:
        """Download a disk, or its changes since the base, and write its image and checksums."""
        image, query = (
            self._images[disk.uuid],
            {"vdi": disk.uuid, "format": QCOW2, **point.export_parameters},
        )
        base = self._bases[disk.uuid] if point.base else None
        root, draft = self._store.claims_directory, image.with_name(f"{image.name}{DRAFT_SUFFIX}")

        def may_shrink() -> bool:
            return self.compression is not BackupCompression.NONE or _is_thick(self._client, disk)

        with (
            guard_download(
                root, draft, on_transfer=new_monitor(), may_shrink=may_shrink
            ) as on_transfer,
            record_checksums(image, base, self._checksums, self.compression) as sink,
        ):
            receive(self._client, EXPORT_PATH, sink, on_transfer, **query)
        if (size := self._checksums[image.name].size) < disk.size:
            name = disk.vdi["name_label"]
            raise BackupError(
                f"the host has sent {size} of the {disk.size} bytes of the disk {name}"
            )
        if base:
            set_backing_image(image, base.image)

    def complete(self) -> Backup:
        """Write the manifest, publish the draft, and return the backup's description."""
        with wrap_os_error(f"{self._draft} cannot be written"):
            write_manifest(self._draft, self._backup, self._checksums)
            self._store.publish(self._draft, self._backup)
        return self._backup


def _read_identity(path: Path) -> str:
    """Return the store UUID in an identity file, or "" if the file is missing or damaged."""
    try:
        found = msgspec.json.decode(read_file(path, IDENTITY_BYTES_MAX), type=_Identity).id
    except OSError, ValueError, RecursionError, msgspec.DecodeError:
        return ""
    return found if is_uuid(found) else ""


def _encode_description(backup: Backup) -> bytes:
    return msgspec.json.format(msgspec.json.encode(backup), indent=1)


def _is_thick(client: PoolClient, disk: SnapshotDisk) -> bool:
    """Return whether a disk is in an SR whose volumes are thick-provisioned."""
    return type_or_default(api(client).SR.get_type(disk.vdi["SR"])).is_thick
