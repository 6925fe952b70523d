"""A folder with backups of VMs, which is complete in itself: it can be copied, moved, and read without vmpool.

    README.txt                        how to restore without vmpool
    store.json, store.json.bak        what identifies the folder to pools
    VM's uuid/2026-12-20T02-00-00Z/   one backup
        backup.json                   the VM's settings and devices
        DISK's uuid.qcow2             an image of each disk, built on that of the backup before
        sequence-N, pinned            marker files: see layout.py

Rules: a backup exists from the moment when its folder gets its name until its description is renamed to `deleted.json`.
So neither a backup nor a deletion that breaks off harms another backup; what it leaves, the next one deletes.
"""

import fcntl
import os
import shutil
import socket
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, TypeVar

import msgspec
from msgspec import Struct

from cli.backup.description import SEQUENCE_MAX, Backup, Disk, backup_of, is_made, unproven_of
from cli.backup.images import build_on, chain_of, image_below, merge_down
from cli.backup.layout import (
    DELETED,
    DESCRIPTION,
    DRAFT,
    PINNED,
    SEQUENCE,
    is_deleted,
    read_file,
    read_listing,
)
from cli.backup.listing import Item, Listing, Problem
from cli.backup.space import guard_download
from cli.disks.contents import EXPORT_PATH
from cli.engine.parallel import Watch
from cli.engine.rate_limit import RateLimit
from cli.engine.resume_point import NOTHING, ResumePoint
from cli.engine.run import Mode
from cli.engine.snapshots import Snapshot, SnapshotDisk
from client.errors import Failed, NotFound, failing_as
from client.output.render import Terminal
from client.pool_client import PoolClient
from client.transfers import download
from shared.protocol.disk_images import QCOW2
from shared.protocol.settings import BACKUP_RATE
from shared.protocol.sr_places import LVM
from shared.xenapi.vm_keys import BACKUP_SNAPSHOT, MADE

T = TypeVar("T")

IDENTITY: Final = "store.json"
IDENTITY_COPY: Final = "store.json.bak"
IDENTITY_BYTES_MAX: Final = 4_096
SCRATCH: Final = ".scratch-"
INTRODUCTION: Final = "README.txt"
# What a new folder may hold: a file system's own folder, and what a process that was killed here has begun with.
NEW: Final = ("lost+found", INTRODUCTION, f".{IDENTITY}")
NAME_S: Final = 0.1
SNAPSHOT: Final = BACKUP_SNAPSHOT
HELPER_VM_STOP_TIMEOUT_S: Final = 30.0
LOCK_POLL_INTERVAL_S: Final = 0.1
# Every image that is opened needs a file descriptor; so many are only without `vmpool backup prune`.
LAYERS_MAX: Final = 100
README: Final = """\
Backups of VMs, made by vmpool. They can be restored without it:

Each folder is a VM, named by its uuid, and each folder in it a backup. backup.json says what the VM is called and which
disks it has. An image holds what has changed since the backup before, and finds that by itself. Write one as a whole disk:

    grep -H '"name"' */*/backup.json
    qemu-img convert -O raw VM/BACKUP/DISK.qcow2 disk.raw

Never write to the images here, as a VM that starts from one would: later backups are built on them. Do not delete single
backups by hand, but with `vmpool backup prune`; the whole folder of a VM can be deleted.
"""


class Busy(Failed):
    """Another process is at work in the folder."""


class Incomplete(Failed):
    """Some items were skipped or have failed; all others are done."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        super().__init__("; ".join(problem.text for problem in problems))
        self.problems = problems


class _Identity(Struct, frozen=True, kw_only=True):
    id: str


class Store:
    """The backups in `folder`, which may be new in one that is there already, its `home`."""

    def __init__(self, folder: Path, *, home: Path | None = None, share: str = "") -> None:
        self.folder = folder.absolute()
        self.name = str(self.folder)
        self._home = home or self.folder
        self._share = share

    @property
    def identity(self) -> str:
        """What identifies the folder to pools, wherever it is.

        Raises:
            NotFound: there are no backups in it.
        """
        if not self.exists:
            raise NotFound(
                f"there are no backups in {self.folder}: is it mounted?"
                f" `vmpool backup run --to {self.folder} --new` begins them"
            )
        stored = (_identity_in(self.folder / name) for name in (IDENTITY, IDENTITY_COPY))
        return next(filter(None, stored), "") or str(uuid.uuid5(uuid.NAMESPACE_URL, self.name))

    @property
    def claims_directory(self) -> Path:
        """The directory for space claims, which all staging stores in one directory share."""
        return self.folder.parent if self.folder.name.startswith(SCRATCH) else self.folder

    @property
    def exists(self) -> bool:
        """Whether the folder is one for backups, even if it has lost its identity."""
        files = (self.folder / IDENTITY, self.folder / IDENTITY_COPY)
        return any(map(os.path.lexists, files)) or any(self.folder.glob(f"*/*Z/{DESCRIPTION}"))

    def assert_there(self) -> None:
        """Check that the folder is mounted, as far as that can be seen.

        Raises:
            Failed: it is not.
        """
        if not self._home.is_dir():
            raise Failed(f"{self._home} is not there: every master needs it")

    def begin(self, identity: str = "") -> None:
        """Make the folder one for backups, unless it is.

        Raises:
            Failed: it holds something else, or cannot be written to.
        """
        try:
            self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            if self.exists:
                return
            if any(
                path.name not in NEW and not Store(path).exists for path in self.folder.iterdir()
            ):
                raise Failed(f"{self.folder} holds something else: name a folder that is empty")
            (self.folder / INTRODUCTION).write_text(README)
            identified = _Identity(id=identity or str(uuid.uuid4()))
            _write(self.folder / IDENTITY, msgspec.json.encode(identified))
        except OSError as error:
            raise Failed(f"{self.folder} cannot be written to: {error.strerror}") from error

    @contextmanager
    def adding(self) -> Iterator[None]:
        """Let this process alone add backups during the block; what an earlier one has left unfinished is deleted.

        Raises:
            Failed: another process adds or deletes some.
        """
        with self._locked(".adding", fcntl.LOCK_EX), self.reading():
            for draft in self.folder.glob(f"*/*{DRAFT}"):
                shutil.rmtree(draft, ignore_errors=True)
            self._repair_identity()
            yield

    def _repair_identity(self) -> None:
        """Rewrite the copies of the identity that are missing or damaged. `listing` reports a failure."""
        identity = self.identity
        for path in (self.folder / IDENTITY, self.folder / IDENTITY_COPY):
            if _identity_in(path) != identity:
                with suppress(OSError):
                    _remove_unless_regular(path)
                    _write(path, msgspec.json.encode(_Identity(id=identity)))

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Let this process alone check backups during the block.

        Raises:
            Failed: another process checks or deletes some.
        """
        with self._locked(".checking", fcntl.LOCK_EX), self.reading():
            yield

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Let no process delete backups during the block.

        Raises:
            Failed: one does.
        """
        with self._locked(".reading", fcntl.LOCK_SH):
            yield

    @contextmanager
    def browsing(self) -> Iterator[Callable[[], bool]]:
        """Like `reading`, for a helper VM; yield a function that reports a waiting prune.

        The caller must poll that function while it is idle, and leave the block if it returns True.
        """

        def is_prune_waiting() -> bool:
            with suppress(Busy), self._locked(".pruning", fcntl.LOCK_SH):
                return False
            return True

        with self._locked(".browsing", fcntl.LOCK_SH), self.reading():
            yield is_prune_waiting

    def stop_helper_vms(self) -> None:
        """Ask the helper VMs of all machines to exit, and wait for a limited time until they have.

        The request is a lock rather than a file, so it ends with this process and is not delayed by
        the attribute cache of NFS.
        """
        if not (self.folder / ".browsing").exists():
            return
        deadline, wanted = time.monotonic() + HELPER_VM_STOP_TIMEOUT_S, [".pruning", ".browsing"]
        with ExitStack() as locks:
            while wanted and time.monotonic() < deadline:
                try:
                    locks.enter_context(self._locked(wanted[0], fcntl.LOCK_EX))
                    del wanted[0]
                except Busy:
                    time.sleep(LOCK_POLL_INTERVAL_S)

    @contextmanager
    def _locked(self, name: str, kind: int) -> Iterator[None]:
        assert self.identity
        path = self.folder / name
        with ExitStack() as stack:
            try:
                _remove_unless_regular(path)
                # NFS gives exclusive locks only on what is open for writing.
                mode = os.O_RDWR if kind == fcntl.LOCK_EX else os.O_RDONLY
                lock = os.open(path, mode | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666)
                stack.callback(os.close, lock)
                fcntl.flock(lock, kind | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Busy(f"another vmpool is at work in {self.folder}: try later") from None
            except OSError as error:
                # Backups on read-only media can be restored: they cannot be deleted meanwhile either.
                if kind == fcntl.LOCK_EX:
                    raise Failed(f"{path} cannot be locked: {error.strerror}") from error
            yield

    def listing(self, vm: str = "*") -> Listing:
        """Return the backups of all VMs, or of one, including those that cannot be read.

        Raises:
            CliError: the folder is not a store, or is unreadable as a whole.
        """
        assert self.identity
        found, path = read_listing(self.folder, vm), self.folder / IDENTITY
        if vm != "*" or _identity_in(path):
            return found
        problem = Problem(text=f"{path} is missing or damaged: the next backup rewrites it")
        return Listing(found.items, (*found.strays, problem))

    def backups(self, vm: str = "*") -> list[Backup]:
        """Return the readable backups of all VMs, or of one, with each VM's oldest first."""
        return self.listing(vm).backups

    def unproven(self) -> list[Backup]:
        """Return the last backup of each VM unless it has booted; first of those that were never tried, or longest ago."""
        return unproven_of(self.backups())

    def where(self, backup: Backup) -> str:
        """Return where a backup is, for people."""
        return self._share or f"{socket.gethostname()}:{self.path(backup)}"

    def writer(self, client: PoolClient, _terminal: Terminal) -> "FolderWriter":
        """Return what writes the backup of one VM here."""
        return FolderWriter(client, self.identity, nullcontext(self))

    def using(self, backup: Backup, use: Callable[["Store", Backup], T]) -> T:
        """Return what `use` makes of a backup."""
        return use(self, backup)

    def path(self, backup: Backup | Item) -> Path:
        """Return a backup's folder."""
        return self.folder / backup.vm / backup.made

    def image(self, backup: Backup, disk: Disk) -> Path:
        """Return the image of a disk."""
        return self.path(backup) / disk.file

    def bytes_used(self, backup: Backup) -> int:
        """Return how much space its images need."""
        used = 0
        for disk in backup.disks:
            with suppress(OSError):
                used += self.image(backup, disk).stat().st_blocks * 512
        return used

    @contextmanager
    def scratch(self) -> Iterator[Path]:
        """Yield a folder for files that are needed during the block."""
        with TemporaryDirectory(dir=self.folder, prefix=SCRATCH) as folder:
            yield Path(folder)

    def next_name(self, vm: str) -> str:
        """Return the name of a backup of the VM that is made now: no other has it."""
        while (self.folder / vm / (made := datetime.now(UTC).strftime(MADE))).exists():
            time.sleep(NAME_S)
        return made

    @contextmanager
    def draft(self, vm: str, made: str) -> Iterator[Path]:
        """Yield a folder for a new backup's images; it is deleted unless `publish` was called."""
        folder = self.folder / vm / f"{made}{DRAFT}"
        folder.mkdir(parents=True)
        try:
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def publish(self, draft: Path, backup: Backup) -> None:
        """Add the backup whose images are in `draft`, once all of it is on the disk."""
        _write(draft / DESCRIPTION, _encoded(backup))
        if backup.sequence:
            (draft / SEQUENCE.format(backup.sequence)).touch()
        for image in draft.glob("*.qcow2"):
            _sync(image)
        _sync(draft)
        draft.rename(self.path(backup))
        _sync(draft.parent)

    def describe(self, backup: Backup) -> None:
        """Replace the description of a backup."""
        _write(self.path(backup) / DESCRIPTION, _encoded(backup))

    def pin(self, item: Item, *, is_pinned: bool) -> None:
        """Make retention keep a backup, or release it.

        Raises:
            Failed: a prune is running, or the backup's directory is not writable.
        """
        marker = self.path(item) / PINNED
        with self.reading(), failing_as(f"{marker} cannot be changed"):
            if is_deleted(marker.parent) or marker.parent.is_symlink():
                raise Failed(f"{marker.parent} is not a backup: see `vmpool backup list`")
            if not is_pinned:
                marker.unlink(missing_ok=True)
            elif not os.path.lexists(marker):
                marker.touch(exist_ok=False)
            _sync(marker.parent)

    def remove(self, backups: Sequence[Backup | Item]) -> None:
        """Delete backups; what later ones need of them goes into those. Then delete what processes that died have left.

        Raises:
            Busy: another process reads or writes.
            Incomplete: the backups of some VMs could not be deleted; those of the other VMs are deleted.
        """
        self.stop_helper_vms()
        problems = []
        with self._locked(".reading", fcntl.LOCK_EX):
            begun = {path.parent.parent.name for path in self.folder.glob(f"*/*Z/{DELETED}")}
            for vm in sorted(begun | {backup.vm for backup in backups}):
                try:
                    self._remove_of(vm, {backup.made for backup in backups if backup.vm == vm})
                except (OSError, Failed) as error:
                    text = f"backups in {self.folder / vm} cannot be deleted: {error}"
                    problems.append(Problem(text=text, vm=vm))
            for folder in self.folder.glob(f"{SCRATCH}*"):
                shutil.rmtree(folder, ignore_errors=True)
        if problems:
            raise Incomplete(problems)

    def _remove_of(self, vm: str, names: set[str]) -> None:
        """Delete these backups of one VM, and finish its interrupted deletions.

        Raises:
            Failed: one of them is pinned, a skipped item may depend on one of them, or a merge has failed.
        """
        listing = self.listing(vm)
        if listing.strays:
            raise Failed(listing.strays[0].text)
        doomed: list[Item] = []
        for item in listing.items:
            if item.made in names and item.is_pinned:
                raise Failed(f"{item.made} is pinned: run `vmpool backup unpin` first")
            if item.made in names:
                doomed.append(item)
            elif doomed and item.backup is None:
                raise Failed(f"an unreadable backup may depend on them: {item.problem}")
        for item in doomed:
            _mark_deleted(self.path(item))
        for folder in sorted((self.folder / vm).glob("*Z")):
            if is_made(folder.name) and is_deleted(folder):
                for image in folder.glob("*.qcow2"):
                    self._drop(image)
                # Without its marker, the rest of the directory would look like a damaged backup.
                shutil.rmtree(folder.rename(folder.with_name(f"{uuid.uuid4()}{DRAFT}")))
                _sync(folder.parent)

    @staticmethod
    def _drop(image: Path) -> None:
        """Delete an image that is no backup's any more. The one that is built on it takes its place, and its content."""
        for above in image.parent.parent.glob(f"*Z/{image.name}"):
            if image_below(above) == image:
                merge_down(above)
                _sync(image)
                # In one step: whoever is built on `above` finds the same content before and after it.
                image.replace(above)
                return
        image.unlink()


class FolderWriter:
    """Writes the backup of one VM to a store: of each disk an image with what has changed, built on that of the last one."""

    mode = Mode.INCREMENTAL
    _store: Store
    _backup: Backup
    _draft: Path

    def __init__(
        self, client: PoolClient, identity: str, opened: AbstractContextManager[Store]
    ) -> None:
        self.label, self.rate_limit = SNAPSHOT.format(identity), RateLimit(BACKUP_RATE)
        self._client, self._opened = client, opened
        # By the uuid of the snapshot's disk: its new image; the last one, and the snapshot that this equals.
        self._images: dict[str, Path] = {}
        self._bases: dict[str, tuple[Path, str]] = {}

    def begin(self, snapshot: Snapshot, cleanup: ExitStack) -> None:
        """Make a draft, and find the images to build on."""
        store = self._store = cleanup.enter_context(self._opened)
        vm = snapshot.vm["uuid"]
        earlier = store.listing(vm).items
        sequence = min(self._last_sequence(vm, earlier) + 1, SEQUENCE_MAX)
        self._backup = backup_of(self._client, snapshot, store.next_name(vm), sequence)
        self._draft = cleanup.enter_context(store.draft(vm, self._backup.made))
        old = {
            disk.vdi: (store.image(last.backup, disk), disk.snapshot)
            for last in earlier[-1:]
            if last.backup
            for disk in last.backup.disks
        }
        for disk in self._backup.disks:
            self._images[disk.snapshot] = self._draft / disk.file
            if disk.vdi in old and _can_be_built_on(old[disk.vdi][0]):
                self._bases[disk.snapshot] = old[disk.vdi]

    def _last_sequence(self, vm: str, earlier: Sequence[Item]) -> int:
        """Return the highest sequence number among the VM's backups."""
        return max((item.sequence for item in earlier), default=0)

    def held(self, disk: SnapshotDisk) -> ResumePoint:
        """Return the snapshot that the last image of a disk equals."""
        return ResumePoint(base=self._bases[disk.uuid][1]) if disk.uuid in self._bases else NOTHING

    def write(self, disk: SnapshotDisk, held: ResumePoint, watch: Watch) -> None:
        """Write the image of a disk."""
        image, asked = self._images[disk.uuid], {"vdi": disk.uuid, "format": QCOW2, **held.known}
        root, draft = self._store.claims_directory, image.with_name(f"{image.name}{DRAFT}")
        is_thick = partial(_is_thick, self._client, disk)
        with guard_download(root, draft, on_moved=watch(), is_thick=is_thick) as on_moved:
            download(self._client, EXPORT_PATH, image, on_moved, **asked)
        if held.base:
            build_on(image, self._bases[disk.uuid][0])

    def complete(self) -> Backup:
        """Publish the draft."""
        self._store.publish(self._draft, self._backup)
        return self._backup


def _can_be_built_on(image: Path) -> bool:
    """Return whether an image and all below it exist, and are not too many."""
    with suppress(FileNotFoundError):
        return len([*islice(chain_of(image), LAYERS_MAX)]) < LAYERS_MAX
    return False


def _identity_in(path: Path) -> str:
    """Return the identity in a file; "" if the file is missing or damaged."""
    try:
        return msgspec.json.decode(read_file(path, IDENTITY_BYTES_MAX), type=_Identity).id
    except (OSError, ValueError, RecursionError, msgspec.DecodeError):
        return ""


def _remove_unless_regular(path: Path) -> None:
    """Remove a link, or an empty directory, that has taken the place of one of the store's own files."""
    if path.is_symlink():
        path.unlink(missing_ok=True)
    elif path.is_dir():
        path.rmdir()


def _mark_deleted(directory: Path) -> None:
    """Begin the deletion of a backup, in a way that cannot be mistaken for the loss of its description."""
    if directory.is_symlink() or not directory.is_dir():
        directory.unlink()
        return
    description, marker = directory / DESCRIPTION, directory / DELETED
    if os.path.lexists(description):
        description.replace(marker)
    else:
        marker.touch(exist_ok=False)
    _sync(directory)


def _encoded(backup: Backup) -> bytes:
    return msgspec.json.format(msgspec.json.encode(backup), indent=1)


def _write(path: Path, data: bytes) -> None:
    """Replace a file in one step."""
    draft = path.with_name(f".{path.name}")
    draft.write_bytes(data)
    _sync(draft)
    draft.replace(path)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _is_thick(client: PoolClient, disk: SnapshotDisk) -> bool:
    return bool(client.call("SR.get_type", disk.vdi["SR"]) == LVM)
