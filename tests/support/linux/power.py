"""Disks that simulate power failures. Both kinds require root.

A `LoggedDisk` can be rewound to any point in time, without the writes that were not flushed by
then. dm-log-writes logs each write once a flush has made it durable, along with the test's marks.
This needs a kernel with that driver, which machine.py provides.

A `PluggedDisk` loses power while it is in use, which discards the data that is only in the page
cache. It works with any kernel that has loop devices.

A copy of a `PluggedDisk`'s backing file has only what was flushed, also by other processes such as
`qemu-img`. The tests mount such a copy from the end of each operation. For most operations, they
also mount one from before each flush, rename, link and deletion. The mount options
`data=writeback,noauto_da_alloc` keep ext4 from hiding a missing flush of a file. The tests cannot
show the following:

- A missing flush of a directory, if a later flush on the same file system follows. That flush
  commits all earlier changes of names. XFS and Btrfs do the same. vmpool relies on this for the new
  parent directories of a flushed file.
- A missing flush after a merge or a raw import, because QEMU's tools also flush when they exit.
- A power failure in the middle of a program such as `qemu-img`, or of a SQLite transaction.
- Data that reaches the disk early, in part or in another order. Direct I/O counts as flushed.
"""

import errno
import fcntl
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

SIZE: Final = 4 << 30
SECTOR: Final = 512
_HEAD: Final = Struct("<QQQQ")
_SUPER: Final = Struct("<QQQI")
_MAGIC: Final = 0x6A736677736872
_DISCARD, _MARK = 1 << 2, 1 << 3
# ext4's EXT4_IOC_SHUTDOWN, and its flag that skips flushing even the journal.
_SHUTDOWN: Final = 0x8004587D
_NO_FLUSH: Final = b"\2\0\0\0"
# Few blocks are written, so that an image is copied quickly.
_SMALL_METADATA: Final = ("-N", "16384", "-J", "size=4", "-O", "^resize_inode")
# By default, ext4 writes a file's data along with its rename, which hides a missing fsync. It also
# commits its journal every five seconds, and initializes inode tables in the background.
_STRICT_OPTIONS: Final = "data=writeback,noauto_da_alloc,commit=3600,noinit_itable"


class _Entry(NamedTuple):
    """An entry of the write log: `data` written at byte offset `at`, or a `mark`."""

    at: int
    data: bytes
    mark: str


class LoggedDisk:
    """A disk whose writes are logged, mounted at `mount_point`, with its files in `work`."""

    def __init__(self, mount_point: Path, work: Path) -> None:
        self.mount_point = mount_point
        self._name = f"logged-{mount_point.name}"
        self._image, self._log = (
            work / f"{mount_point.name}.image",
            work / f"{mount_point.name}.log",
        )
        mount_point.mkdir(parents=True)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Format and mount the disk, and log its writes during the block."""
        devices = []
        for file in (self._image, self._log):
            with file.open("wb") as opened:
                opened.truncate(SIZE)
            devices.append(_run("losetup", "--find", "--show", str(file)))
        table = f"0 {SIZE // SECTOR} log-writes {' '.join(devices)}"
        _run("dmsetup", "create", self._name, "--table", table)
        device = f"/dev/mapper/{self._name}"
        try:
            _run("mkfs.ext4", "-q", "-E", "nodiscard,lazy_itable_init=1", device)
            _run("mount", device, str(self.mount_point))
            try:
                yield
            finally:
                _run("umount", str(self.mount_point))
        finally:
            _run("dmsetup", "remove", "--retry", self._name)
            for each in devices:
                _run("losetup", "--detach", each)

    def mark(self, text: str) -> None:
        """Add a named mark to the write log."""
        _run("dmsetup", "message", self._name, "0", "mark", text)

    @contextmanager
    def mounted_after_power_failure(self, mark: str, writes: int) -> Iterator[None]:
        """Mount the disk during the block as it would be after a power failure.

        The failure occurs `writes` writes after `mark`, or at the next mark if that is earlier.
        """
        self._replay(mark, writes)
        _run("mount", "-o", "loop", str(self._image), str(self.mount_point))
        try:
            yield
        finally:
            _run("umount", str(self.mount_point))

    def _replay(self, mark: str, writes: int) -> None:
        is_found = False
        with self._image.open("wb") as image:
            image.truncate(SIZE)
            for entry in self._entries():
                if entry.mark:
                    if is_found:
                        return
                    is_found = entry.mark == mark
                    continue
                if is_found:
                    if not writes:
                        return
                    writes -= 1
                image.seek(entry.at)
                image.write(entry.data)
        assert is_found, f"{self._log} has no mark {mark}"

    def _entries(self) -> Iterator[_Entry]:
        with self._log.open("rb") as log:
            magic, _, count, size = _SUPER.unpack(log.read(_SUPER.size))
            assert (magic, size) == (_MAGIC, SECTOR)
            at = SECTOR
            for _ in range(count):
                log.seek(at)
                sector, sectors, flags, length = _HEAD.unpack(log.read(_HEAD.size))
                text = log.read(length).decode() if flags & _MARK else ""
                log.seek(at := at + SECTOR)
                has_data = not flags & _DISCARD
                data = log.read(sectors * SECTOR) if has_data else b""
                at += len(data)
                yield _Entry(sector * SECTOR, data, text)


class PluggedDisk:
    """A disk that can lose power, mounted at `mount_point`, with its images in `work`."""

    def __init__(self, mount_point: Path, work: Path) -> None:
        self.mount_point = mount_point
        self._paths = (work / f"{mount_point.name}.{number}.image" for number in count())
        self._image = next(self._paths)
        mount_point.mkdir(parents=True)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Format the disk, and mount it during the block."""
        with self._image.open("wb") as opened:
            opened.truncate(SIZE)
        lazy = "nodiscard,lazy_itable_init=1,lazy_journal_init=1"
        _run("mkfs.ext4", "-q", *_SMALL_METADATA, "-E", lazy, str(self._image))
        self._mount()
        try:
            yield
        finally:
            # A failed test may have left a file open. The loop device goes with the last user.
            if self.mount_point.is_mount():
                _run("umount", "--lazy", str(self.mount_point))

    def flush(self) -> None:
        """Flush all pending writes to the disk."""
        _run("sync", "--file-system", str(self.mount_point))

    def cut(self) -> None:
        """Cut the power. Unflushed writes are lost, and further writes fail."""
        descriptor = os.open(self.mount_point, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _SHUTDOWN, _NO_FLUSH)
        finally:
            os.close(descriptor)

    def capture(self) -> Path:
        """Return an image of what a power cut would leave now, and keep the disk running."""
        copy = next(self._paths)
        _copy_sparse(self._image, copy)
        return copy

    def restart(self, image: Path | None = None) -> None:
        """Mount the disk again, or an `image` from `capture`. No process may be using the disk."""
        _run("umount", str(self.mount_point))
        # Mount a copy, because the kernel retains the failed file system while any older mount
        # namespace contains it.
        old_image, self._image = self._image, image or self.capture()
        old_image.unlink()
        self._mount()

    def _mount(self) -> None:
        options = f"loop,{_STRICT_OPTIONS}"
        _run("mount", "-t", "ext4", "-o", options, str(self._image), str(self.mount_point))


def _copy_sparse(source: Path, target: Path) -> None:
    with source.open("rb", buffering=0) as old, target.open("wb") as new:
        new.truncate(SIZE)
        end = 0
        while True:
            try:
                start = old.seek(end, os.SEEK_DATA)
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return
                raise
            end = old.seek(start, os.SEEK_HOLE)
            new.seek(start)
            new.write(os.pread(old.fileno(), end - start, start))


def _run(*argv: str) -> str:
    # Otherwise dmsetup waits for udev, which is not running here.
    environment = os.environ | {"DM_DISABLE_UDEV": "1"}
    done = subprocess.run(
        argv, env=environment, check=False, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, f"{' '.join(argv)}: {done.stderr}"
    return done.stdout.strip()
