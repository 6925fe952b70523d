"""A folder with backups of VMs, which is complete in itself: it can be copied, moved, and read without vmpool.

    README.txt                        how to restore without vmpool
    store.json                        what identifies the folder to pools
    VM's uuid/2026-12-20T02-00-00Z/   one backup
        backup.json                   the VM's settings and devices
        DISK's uuid.qcow2             an image of each disk, built on that of the backup before

Rules: a backup exists from the moment when its folder gets its name until its description is deleted. So neither a backup
nor a deletion that breaks off harms another backup; what it leaves, the next one deletes.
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
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, TypeVar

import msgspec
from msgspec import Struct

from cli.backup.description import Backup, Disk, backup_of, unproven_of
from cli.backup.images import build_on, chain_of, image_below, merge_down
from cli.disks.contents import EXPORT_PATH
from cli.engine.parallel import Watch
from cli.engine.rate_limit import RateLimit
from cli.engine.resume_point import NOTHING, ResumePoint
from cli.engine.run import Mode
from cli.engine.snapshots import Snapshot, SnapshotDisk
from client.errors import Failed, NotFound
from client.output.render import Terminal
from client.pool_client import PoolClient
from client.transfers import download
from shared.protocol.disk_images import QCOW2
from shared.protocol.settings import BACKUP_RATE
from shared.xenapi.vm_keys import MADE

T = TypeVar("T")

IDENTITY: Final = "store.json"
DESCRIPTION: Final = "backup.json"
DRAFT: Final = ".part"
SCRATCH: Final = ".scratch-"
INTRODUCTION: Final = "README.txt"
# What a new folder may hold: a file system's own folder, and what a process that was killed here has begun with.
NEW: Final = ("lost+found", INTRODUCTION, f".{IDENTITY}")
NAME_S: Final = 0.1
SNAPSHOT: Final = "backup for store {}"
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
        try:
            return msgspec.json.decode((self.folder / IDENTITY).read_bytes(), type=_Identity).id
        except FileNotFoundError:
            raise NotFound(
                f"there are no backups in {self.folder}: is it mounted?"
                f" `vmpool backup run --to {self.folder} --new` begins them"
            ) from None
        except (OSError, msgspec.DecodeError) as error:
            raise Failed(f"{self.folder / IDENTITY} cannot be read: {error}") from error

    @property
    def exists(self) -> bool:
        """Whether the folder is one for backups."""
        return (self.folder / IDENTITY).exists()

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
                shutil.rmtree(draft)
            yield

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
    def _locked(self, name: str, kind: int) -> Iterator[None]:
        assert self.identity
        # NFS gives exclusive locks only on what is open for writing.
        with (self.folder / name).open("ab+") as file:
            try:
                fcntl.flock(file, kind | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Busy(f"another vmpool is at work in {self.folder}: try later") from None
            yield

    def backups(self, vm: str = "*") -> list[Backup]:
        """Return the backups of all VMs, or of one, the oldest first.

        Raises:
            Failed: one of them cannot be read.
        """
        assert self.identity
        found = []
        for path in sorted(self.folder.glob(f"{vm}/*Z/{DESCRIPTION}")):
            try:
                backup = msgspec.json.decode(path.read_bytes(), type=Backup)
            except (OSError, msgspec.DecodeError) as error:
                raise Failed(f"{path} cannot be read: {error}") from error
            if self.path(backup) != path.parent:
                raise Failed(f"{path} describes another backup")
            found.append(backup)
        return sorted(found, key=lambda backup: (backup.made, backup.name))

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

    def path(self, backup: Backup) -> Path:
        """Return a backup's folder."""
        return self.folder / backup.vm / backup.made

    def image(self, backup: Backup, disk: Disk) -> Path:
        """Return the image of a disk."""
        return self.path(backup) / disk.file

    def bytes_used(self, backup: Backup) -> int:
        """Return how much space its images need."""
        return sum(image.stat().st_blocks * 512 for image in self.path(backup).glob("*.qcow2"))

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
        for image in draft.glob("*.qcow2"):
            _sync(image)
        _sync(draft)
        draft.rename(self.path(backup))
        _sync(draft.parent)

    def describe(self, backup: Backup) -> None:
        """Replace the description of a backup."""
        _write(self.path(backup) / DESCRIPTION, _encoded(backup))

    def remove(self, backups: Sequence[Backup]) -> None:
        """Delete backups; what later ones need of them goes into those. Then delete what processes that died have left.

        Raises:
            Failed: another process reads or writes.
        """
        with self._locked(".reading", fcntl.LOCK_EX):
            for backup in backups:
                (self.path(backup) / DESCRIPTION).unlink()
            for folder in sorted(self.folder.glob("*/*Z")):
                if not (folder / DESCRIPTION).exists():
                    for image in folder.glob("*.qcow2"):
                        self._drop(image)
                    shutil.rmtree(folder)
                    _sync(folder.parent)
            for folder in self.folder.glob(f"{SCRATCH}*"):
                shutil.rmtree(folder)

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
        self._backup = backup_of(self._client, snapshot, store.next_name(vm))
        self._draft = cleanup.enter_context(store.draft(vm, self._backup.made))
        old = {
            disk.vdi: (store.image(last, disk), disk.snapshot)
            for last in store.backups(vm)[-1:]
            for disk in last.disks
        }
        for disk in self._backup.disks:
            self._images[disk.snapshot] = self._draft / disk.file
            if disk.vdi in old and _can_be_built_on(old[disk.vdi][0]):
                self._bases[disk.snapshot] = old[disk.vdi]

    def held(self, disk: SnapshotDisk) -> ResumePoint:
        """Return the snapshot that the last image of a disk equals."""
        return ResumePoint(base=self._bases[disk.uuid][1]) if disk.uuid in self._bases else NOTHING

    def write(self, disk: SnapshotDisk, held: ResumePoint, watch: Watch) -> None:
        """Write the image of a disk."""
        image, asked = self._images[disk.uuid], {"vdi": disk.uuid, "format": QCOW2, **held.known}
        download(self._client, EXPORT_PATH, image, watch(), **asked)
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
