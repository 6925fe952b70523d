"""Admission control for bulk writes to a directory.

Problem: QEMU pauses a guest whose write fails with ENOSPC. A merge, copy, import or backup that
fills a file system therefore stops every VM that has a thin disk there.

Mechanism: a job claims the bytes that it expects to write. The claim is granted if those bytes fit
into the free space, less the reserve and less the outstanding claims of other jobs. Each claim is a
small file in the directory, so jobs in other processes and on other hosts see it. While the job
runs, `SpaceClaim.check` fails as soon as the rest of the job would no longer fit above the reserve.

Safety: a claim counts only while its owner holds a lock on the file, so a crash leaves no claim in
force and no clock is involved. A job that cannot see another job's claim (a mount without locks, or
another directory of the same file system) is still stopped by the check of the actual free space.

See docs/design/storage.md#free-space.
"""

import fcntl
import os
import random
import secrets
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import RLock
from typing import Final

from shared.process.mounts import mounts_by_path, share_space
from shared.storage.space_reserve import Space, reserve_bytes
from shared.xenapi.errors import SrFull

CLAIM_PREFIX: Final = ".vmpool-claim-"
_CLAIM_DIGITS: Final = 20
_ADMISSION_ATTEMPTS: Final = 4
_RETRY_DELAY_S_MAX: Final = 0.1
_PUBLISH_INTERVAL_S: Final = 0.5
_CHECK_INTERVAL_S_MAX: Final = 0.5
# The assumed top speed of all writers together. It sets how soon the next check is due.
_FILL_BYTES_PER_S_MAX: Final = 8 << 30
_SECTOR_BYTES: Final = 512
# A job that releases this many times its need may use this share of the free space, even inside
# the reserve. Otherwise deleting snapshots could not free space on an SR that is nearly full.
_RELEASE_FACTOR_MIN: Final = 2
_BORROWED_FRACTION_MAX: Final = 0.25
# Twice the space at which guests on the system disk are paused (`Space.system_reserve`).
SYSTEM_RESERVE_BYTES: Final = 4 << 30
_SYSTEM_DIVISOR: Final = 8
_SYSTEM_DIRECTORIES: Final = ("/", "/var/lib", "/var/lib/vmpool")


@dataclass(frozen=True, slots=True, kw_only=True)
class SpaceRequest:
    """The space that one job needs.

    Attributes:
        directory: The root of the SR or backup store. Jobs with the same root see each other.
        needed: The estimated number of bytes to allocate; 0 if none, or if the amount is unknown.
        paths: The files, or directories of files, that the job writes. They may not exist yet.
            Their growth measures the job's progress.
        reserve: The reserve in bytes; 0 selects the default for the file system's size.
        needed_max: The amount to report as needed if a job without an estimate is stopped.
        released: The bytes that are freed after the job has succeeded.
    """

    directory: Path
    needed: int
    paths: tuple[Path, ...]
    reserve: int = 0
    needed_max: int = 0
    released: int = 0


@contextmanager
def claim_space(request: SpaceRequest) -> Iterator[SpaceClaim]:
    """Hold a claim while the block runs. The block must call `check` between its writes.

    Raises:
        SrFull: The job does not fit. The parameters are the needed and the available bytes.
    """
    claim = SpaceClaim(request)
    try:
        claim.acquire()
        yield claim
    finally:
        claim.release()


class SpaceClaim:
    """One job's claim on free space. The methods are thread-safe, and do blocking I/O."""

    def __init__(self, request: SpaceRequest) -> None:
        self._request, self.directory = request, request.directory
        self._needed = request.needed
        self._path = request.directory / CLAIM_PREFIX
        self._lock = RLock()
        self._descriptor: int | None = None
        self._is_released = self._is_on_system_disk = False
        self._allocated_before = self._written = self._claimed_by_others = 0
        self._check_at = self._publish_at = 0.0
        self._borrowed = 0

    @property
    def check_delay_s(self) -> float:
        """The time until the next check is due. It is shorter when less space is left."""
        return max(0.0, self._check_at - time.monotonic())

    def acquire(self) -> None:
        """Claim the space. A job that needs no space is always admitted, even on full storage.

        A job that will release at least twice its need may use up to a quarter of the free space,
        even inside the reserve.

        Raises:
            SrFull: The job does not fit.
        """
        self._allocated_before = allocated_bytes(*self._request.paths)
        self._is_on_system_disk = _is_on_system_disk(self.directory)
        if 0 < _RELEASE_FACTOR_MIN * self._needed <= self._request.released:
            status = os.statvfs(self.directory)
            usable = int(status.f_bavail * status.f_frsize * _BORROWED_FRACTION_MAX)
            self._borrowed = max(0, usable - self._headroom())
        self.expect(self._request.needed)

    def expect(self, needed: int) -> None:
        """Set the whole job's estimate in bytes, for a job that learns its size after the start.

        The call does nothing if `needed` is 0 or the claim has been released. Otherwise it replaces
        the claim file. If the new estimate does not fit, the previous claim is withdrawn too.

        Raises:
            SrFull: The job does not fit.
        """
        with self._lock:
            if not needed or self._is_released:
                return
            available = 0
            for _ in range(_ADMISSION_ATTEMPTS):
                self._remove_file()
                if needed > (available := self._available()):
                    break
                self._create_file(max(0, needed - self._measure_written()))
                # If two jobs passed the first test concurrently, at least one sees the other now.
                if needed <= (available := self._available()):
                    self._needed = needed
                    return
                self._remove_file()
                time.sleep(random.SystemRandom().uniform(0, _RETRY_DELAY_S_MAX))
            raise SrFull(str(needed), str(max(0, available)))

    def check(self) -> None:
        """Verify that the job may continue. This is cheap enough to call before every write.

        The call does nothing until the next check is due (`check_delay_s`). A check also updates
        the outstanding bytes in the claim file, at most twice a second.

        Raises:
            SrFull: The rest of the job no longer fits above the reserve, or the job has exceeded
                its estimate and reached the reserve or another job's claim. Both amounts refer to
                the whole job, including the bytes already written.
        """
        with self._lock:
            now = time.monotonic()
            if now < self._check_at or self._is_released:
                return
            # In this order, a write between the two measurements cannot cause a false alarm.
            headroom, written = self._headroom(), self._measure_written()
            outstanding = max(0, self._needed - written)
            if now >= self._publish_at:
                self._publish_at = now + _PUBLISH_INTERVAL_S
                with suppress(OSError):  # The previous, larger claim stays in force.
                    self._publish(outstanding)
                self._claimed_by_others = 0 if outstanding else self._read_other_claims()
            if not outstanding and headroom < self._claimed_by_others:
                self._claimed_by_others = self._read_other_claims()
            margin = headroom - (outstanding or self._claimed_by_others)
            if margin < 0 and (outstanding or written > self._written):
                needed = written + outstanding
                reported = needed if self._needed else max(needed, self._request.needed_max)
                raise SrFull(str(reported), str(max(0, needed + margin)))
            self._written = written
            delay_s = max(0, margin) / _FILL_BYTES_PER_S_MAX
            self._check_at = now + min(delay_s, _CHECK_INTERVAL_S_MAX)

    def release(self) -> None:
        """Withdraw the claim. Later checks do nothing."""
        with self._lock:
            self._is_released = True
            self._remove_file()

    def _measure_written(self) -> int:
        """Return by how many bytes the job's files have grown since the claim was acquired."""
        return max(0, allocated_bytes(*self._request.paths) - self._allocated_before)

    def _headroom(self) -> int:
        """Return the free bytes above the reserve, plus any that the job may borrow from it.

        The result is negative if the job is over its limit, and huge if the file system reports no
        size. Other jobs' claims are not deducted.
        """
        status = os.statvfs(self.directory)
        size, free = (blocks * status.f_frsize for blocks in (status.f_blocks, status.f_bavail))
        if not size:  # Some FUSE file systems report no size.
            return 1 << 62
        reserve = reserve_bytes(size, self._request.reserve)
        if self._is_on_system_disk and not self._request.reserve:
            reserve = max(reserve, min(SYSTEM_RESERVE_BYTES, size // _SYSTEM_DIVISOR))
        return free - reserve + self._borrowed

    def _available(self) -> int:
        """Return the bytes that the whole job may allocate, including those it has already written.

        The reserve and other jobs' claims are deducted.
        """
        return self._headroom() + self._measure_written() - self._read_other_claims()

    def _read_other_claims(self) -> int:
        """Return the total outstanding bytes of other jobs, and delete stale claim files."""
        claims = self.directory.glob(f"{CLAIM_PREFIX}*")
        return sum(_claimed_bytes(path) for path in claims if path != self._path)

    def _remove_file(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            # Close first, because NFS would retain an open, deleted file under another name.
            with suppress(OSError):
                os.close(descriptor)
            with suppress(OSError):  # The next job removes a file that is not locked.
                self._path.unlink()

    def _create_file(self, outstanding: int) -> None:
        """Create and lock a new claim file for `outstanding` bytes.

        If the file system does not support locks, the file stays unlocked, and other jobs ignore
        it.
        """
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        # Use a new name, because another job may be about to delete the previous file as stale.
        self._path = self._path.with_name(f"{CLAIM_PREFIX}{secrets.token_hex(8)}")
        self._descriptor = os.open(self._path, flags, 0o644)
        with suppress(OSError):  # The file system has no locks, so other jobs ignore the claim.
            fcntl.flock(self._descriptor, fcntl.LOCK_EX)
        self._publish(outstanding)

    def _publish(self, outstanding: int) -> None:
        """Write the outstanding bytes to the claim file, where other jobs read them."""
        if self._descriptor is not None:
            os.pwrite(self._descriptor, b"%0*d" % (_CLAIM_DIGITS, outstanding), 0)
            # Closing a descriptor makes an NFS client send the data. fsync would also work, but on
            # a local file system it can wait for the job's own bulk data.
            os.close(os.dup(self._descriptor))


def _is_on_system_disk(directory: Path) -> bool:
    mounts, own = mounts_by_path(), os.path.realpath(directory)
    return any(share_space(own, os.path.realpath(x), mounts) for x in _SYSTEM_DIRECTORIES)


def _claimed_bytes(path: Path) -> int:
    """Return the outstanding bytes of another job's claim, and delete the claim of a dead job.

    The result is 0 for a dead job, and for a file that is not a readable claim.
    """
    with suppress(OSError, ValueError):
        if not stat.S_ISREG(path.lstat().st_mode):
            return 0
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            # An empty file belongs to a job that may be about to lock it. int() fails on it, so the
            # file is skipped.
            claimed = max(0, int(os.pread(descriptor, _CLAIM_DIGITS, 0)))
            try:
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return claimed
        finally:
            os.close(descriptor)
        path.unlink()
    return 0


def allocated_bytes(*paths: Path) -> int:
    """Return the bytes allocated to these files, and to the files directly in these directories.

    Missing paths count as 0.
    """
    total = 0
    for path in paths:
        with suppress(FileNotFoundError):
            for file in list(path.iterdir()) if path.is_dir() else [path]:
                with suppress(FileNotFoundError):
                    total += file.stat().st_blocks * _SECTOR_BYTES
    return total


def measure_space(directory: str | os.PathLike[str]) -> Space:
    """Return the space of the directory's file system, without the blocks reserved for root.

    Raises:
        OSError: the directory cannot be accessed.
    """
    status = os.statvfs(directory)
    blocks = status.f_blocks - status.f_bfree + status.f_bavail
    # Some file systems have no fixed number of inodes.
    has_inodes = status.f_favail > 0 or status.f_files == 0
    return Space(blocks * status.f_frsize, status.f_bavail * status.f_frsize, has_inodes)
