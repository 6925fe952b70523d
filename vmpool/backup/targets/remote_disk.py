"""Reads a backed-up disk whose images stay in a restic repository.

A restore streams the images (image_streams.py). File restore, `backup serve` and the salvage of a
damaged backup need random access, so QEMU reads the images through `restic mount`. restic
authenticates each read, and answers a read of damaged data with an I/O error. On a machine without
FUSE, the images are downloaded instead, if they fit above the space reserve.
"""

import errno
import os
import shutil
import subprocess
import time
from array import array
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir, mkdtemp
from typing import Final

from shared.images.formats.blocks import BLOCK_BYTES
from shared.images.options import ImageOptions
from vmpool.backup.errors import BackupError
from vmpool.backup.store.checked_disk import CheckedDisk
from vmpool.backup.store.checksums import SEGMENT_BLOCKS, ZERO_SEGMENT, ChecksumTable
from vmpool.backup.store.damage import RESTORE_ADVICE, Damage, DamagedBackup
from vmpool.backup.store.directory import SCRATCH_PREFIX
from vmpool.backup.store.image_content import Content, UnreadableImage, open_content, open_reader
from vmpool.backup.store.images import layer_options
from vmpool.backup.store.space import claim_directory
from vmpool.backup.targets.image_chains import Layer
from vmpool.backup.targets.image_streams import MISSING, DamagedImage, read_chain
from vmpool.backup.targets.restic import (
    CHECK_INTERVAL_S,
    FAILED_DOWNLOAD,
    STOP_TIMEOUT_S,
    ResticFailed,
    ResticProcess,
    is_transient,
    open_restic,
    run_restic,
)
from vmpool.client.input_file import stream_input
from vmpool.client.transfers import TRANSFER_CHUNK_BYTES, Source

# Mount points are in the temporary directory. In the staging directory, the mount of a killed process
# would make every prune fail.
MOUNT_PREFIX: Final = "vmpool-restic-"
# The length of a snapshot's ID in the names of a mounted repository.
_SHORT_ID_CHARACTERS: Final = 8


class _AllBlocks(ChecksumTable):
    """A table that lists every block as data and accepts any content, which restic has verified."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.segments = array("Q", range(-(-size // (SEGMENT_BLOCKS * BLOCK_BYTES))))

    def checksums(self, segment: int) -> bytes:
        return b"\1" * len(ZERO_SEGMENT)

    def mismatches(self, offset: int, data: bytes | memoryview) -> Iterator[int]:
        return iter(())


@dataclass(slots=True, kw_only=True)
class RemoteDisk(CheckedDisk):
    """A disk that consists of the images `chain` in `repository`, the newest first.

    Attributes:
        staging: The local directory for downloaded images.
        record: Records a damaged image, and returns the damage with all affected restore points.
    """

    repository: str
    chain: list[Layer]
    staging: Path
    record: Callable[[DamagedImage], list[Damage]]
    _damaged: DamagedImage | None = field(default=None, init=False)
    # The process that serves the mount.
    _server: ResticProcess | None = field(default=None, init=False)
    # Why reads from the mount may have failed although nothing is damaged.
    _outage: str = field(default="", init=False)

    @contextmanager
    def content(self) -> Iterator[Content]:
        """Yield the disk's content. Reading its file fails before its end if an image is damaged.

        Raises:
            DamagedBackup: The backup is damaged.
        """
        size, stored = self.chain[0].ref.size, sum(layer.ref.length for layer in self.chain)
        try:
            with closing(read_chain(self.repository, self.chain)) as chunks:  # type: ignore[type-var]
                file = stream_input("", chunks).file
                yield Content(disk_size=size, size=min(size, stored), is_estimate=True, file=file)
        except DamagedImage as error:
            self._add_damage(error)
            raise DamagedBackup(self.backup.name, self.diagnose(), RESTORE_ADVICE) from error

    @contextmanager
    def open(self) -> Iterator[tuple[ImageOptions, ChecksumTable | None]]:
        """Yield QEMU's options for the chain, and a table that makes readers record read errors.

        Raises:
            DamagedBackup: An image is missing or incomplete.
        """
        with self._image_files() as files:
            if self._damaged:
                raise DamagedBackup(self.backup.name, self.diagnose(), RESTORE_ADVICE)
            yield layer_options(files), _AllBlocks(self.chain[0].ref.size)

    @contextmanager
    def salvage(self) -> Iterator[Content]:
        """Yield the disk's content despite damage, with zeros for the blocks that are unreadable.

        `is_unverified` is set if a whole image is lost, or if the bad blocks cannot be located.
        """
        with self._image_files() as files, ExitStack() as stack:
            for options, table in self._ways_to_read(files):
                try:
                    with self.reading():
                        opened = open_content(options, table, self.add_bad_block)
                        content = stack.enter_context(opened)
                    break
                except UnreadableImage as error:
                    self._add_problem(error)
            else:
                raise AssertionError("a disk without images can always be opened")
            yield replace(content, file=stream_input("", self._read_all(content.file)).file)

    def reading(self) -> AbstractContextManager[None]:
        """Return a context for a read, which fails if the mounted repository stalls."""
        return self._server.waiting() if self._server else nullcontext()

    def _read_all(self, file: Source) -> Iterator[bytes]:
        """Yield the chunks of a file that reads the images, and fail as soon as the mount is lost."""
        while True:
            with self.reading():
                chunk = file.read(TRANSFER_CHUNK_BYTES)
            if self._server:
                self._server.assert_running()
            if not chunk:
                return
            yield bytes(chunk)

    def _ways_to_read(
        self, files: list[Path]
    ) -> Iterator[tuple[ImageOptions | None, ChecksumTable | None]]:
        """Yield the arguments of `open_content` to try, from the most to the least complete."""
        if files:
            yield layer_options(files), None
        # A qcow2 table is unreadable, so it is unknown which blocks contain data.
        readable = []
        for file in files:
            with suppress(UnreadableImage), self.reading(), open_reader(layer_options([file])):
                readable.append(file)
        self.is_unverified |= len(readable) < len(self.chain)
        if readable:
            yield layer_options(readable), _AllBlocks(self.chain[0].ref.size)
        self.is_unverified = True
        yield None, None

    def diagnose(self) -> list[Damage]:
        """Record and return the damage that caused `error`.

        A failed read from the mounted repository is attributed to the top image, until a scrub has
        found the damaged one.

        Raises:
            BackupError: The reads have failed because the repository was unreachable, or because
                restic was killed.
        """
        self._note_outage()
        if self._outage:
            raise BackupError(f"{self.repository} cannot be read: {self._outage}")
        reason = f"this image or an earlier one of its chain is unreadable: {self.error}"
        return self.record(self._damaged or DamagedImage(self.chain[0].ref, reason))

    def _note_outage(self) -> None:
        """Set `_outage` if the mount's process has exited, or a download has failed without damage.

        The mount logs each failed download, but not data that fails authentication.
        """
        if self._server:
            try:
                self._server.assert_running()
            except BackupError as error:
                self._outage = str(error)
            else:
                warnings = self._server.warnings()
                if FAILED_DOWNLOAD in warnings and is_transient(warnings):
                    self._outage = warnings

    def _add_damage(self, error: DamagedImage) -> None:
        """Note the damage of a whole image, whose effect on the disk is unknown."""
        self._damaged, self.error = self._damaged or error, self.error or str(error)
        self.is_unverified = True

    @contextmanager
    def _image_files(self) -> Iterator[list[Path]]:
        """Yield local paths of the images. An image that is missing or incomplete is omitted."""
        with ExitStack() as stack:
            try:
                root = stack.enter_context(self._mount())
            except ResticFailed:
                root = stack.enter_context(self._download())
            files = []
            for layer in self.chain:
                file = _directory_of(root, layer) / layer.ref.file
                with self.reading():
                    length = _length_of(file)
                if not layer.id:
                    self._add_damage(DamagedImage(layer.ref, MISSING))
                elif length != layer.ref.length:
                    self._add_damage(DamagedImage(layer.ref, "the file is unreadable or truncated"))
                else:
                    files.append(file)
            yield files

    @contextmanager
    def _mount(self) -> Iterator[Path]:
        """Mount the chain's snapshots read-only, and yield the mount point.

        Raises:
            ResticFailed: The repository cannot be mounted, for example without FUSE.
        """
        for stale in Path(gettempdir()).glob(f"{MOUNT_PREFIX}*"):
            if _is_disconnected(stale):
                _remove_mount_point(stale)
        root = Path(mkdtemp(prefix=MOUNT_PREFIX))
        tags = (f"--tag=key={layer.ref.key}" for layer in self.chain)
        try:
            with open_restic(self.repository, "mount", "--no-lock", *tags, str(root)) as process:
                with process.waiting():
                    while not os.path.ismount(root):
                        process.assert_running()
                        time.sleep(CHECK_INTERVAL_S)
                self._server = process
                try:
                    yield root
                finally:
                    self._note_outage()
                    self._server = None
        finally:
            _remove_mount_point(root)

    @contextmanager
    def _download(self) -> Iterator[Path]:
        """Download the chain into a temporary directory with the layout of a mount, and yield it.

        Raises:
            NoSpace: The images do not fit.
        """
        with TemporaryDirectory(dir=self.staging, prefix=SCRATCH_PREFIX) as name:
            root, layers = Path(name), [layer for layer in self.chain if layer.id]
            targets = [_directory_of(root, layer) for layer in layers]
            needed = sum(layer.ref.length for layer in layers)
            with claim_directory(self.staging, *targets, needed=needed) as claim:
                for layer, target in zip(layers, targets, strict=True):
                    options = (layer.id, "--no-lock", "--target", str(target))
                    try:
                        run_restic(self.repository, "restore", *options, check=claim.check)
                    except ResticFailed as error:
                        if error.is_transient:
                            raise
                        self._add_damage(DamagedImage(layer.ref, error.reason or str(error)))
            yield root


def _directory_of(root: Path, layer: Layer) -> Path:
    return root / "ids" / layer.id[:_SHORT_ID_CHARACTERS]


def _length_of(file: Path) -> int | None:
    with suppress(OSError):
        return file.stat().st_size
    return None


def _is_disconnected(mount_point: Path) -> bool:
    """Return whether a directory is the mount point of a restic process that was killed."""
    try:
        os.statvfs(mount_point)
    except OSError as error:
        return error.errno == errno.ENOTCONN
    return False


def _remove_mount_point(path: Path) -> None:
    """Unmount a directory if restic has not done so, and delete it. Errors are ignored."""
    program = shutil.which("fusermount3") or shutil.which("fusermount")
    with suppress(OSError, subprocess.TimeoutExpired):
        if program:
            subprocess.run((program, "-quz", path), check=False, timeout=STOP_TIMEOUT_S)
        path.rmdir()
