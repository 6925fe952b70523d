"""Mounts the NFS shares that contain SRs.

Whether a share is mounted is read from the kernel's mount table, because accessing the mount point
can block indefinitely if the server is unreachable. The shares with disks are recorded in a file,
so that they are mounted after a boot before any guest starts. A failed mount is retried until it
succeeds.
"""

import asyncio
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread
import msgspec
import structlog

from shared.limits.names import Share, is_share
from shared.process.files import write_atomically
from shared.process.mounts import read_mounts
from shared.process.programs import run_program
from shared.process.threads import in_sr_thread
from shared.protocol.storage import StorageConfig
from shared.storage.drivers.directory import mount_point_of
from shared.xenapi.errors import SrBackendFailure

# With `hard`, guests wait while the server is unreachable. With `soft`, they would get I/O errors,
# and remount their file systems read-only. In NFS version 4, the server releases the locks of a
# dead host, whereas version 3 retains them until that host returns. Directory attributes are not
# cached, so a disk that another host has just created is visible immediately. The remaining options
# disable features that disks do not need, and that an attacker could use to redirect this host.
DISK_MOUNT_OPTIONS: Final = (
    "vers=4,hard,retry=0,acdirmin=0,acdirmax=0,nosymfollow,nodev,nosuid,noexec"
)
# Part of the package nfs-common. mount looks for it in this directory, whatever PATH is.
MOUNT_HELPER: Final = Path("/sbin/mount.nfs")
MOUNT_TIMEOUT_S: Final = 30.0
# How long the host's first report after a boot may be delayed by NFS servers.
BOOT_TIMEOUT_S: Final = 15.0
RETRY_INTERVAL_S: Final = 10.0

log = structlog.get_logger(__name__)


class NfsMounts:
    """Maintains the mounts of the NFS shares that contain this host's disks.

    These are the `configured` share and the shares of plugged SRs. The latter are persisted in
    `file`, if it is given. A damaged file is ignored. The next scan of an SR then mounts and
    records its share again.
    """

    def __init__(self, file: Path | None = None, configured: str = "") -> None:
        self._file, self._configured = file, configured
        # The share of each plugged SR, by the SR's UUID.
        self._plugged = _read_shares(file) if file is not None else {}
        self._file_lock = anyio.Lock()
        self._is_configured_released = False

    async def plug(self, storage: StorageConfig) -> None:
        """Mount and record the NFS share that contains the SR's disks, if there is one.

        Raises:
            SrBackendFailure: The share cannot be mounted.
        """
        if share := _disk_share(storage):
            await in_sr_thread(share, mount, share, Path(mount_point_of(share)), DISK_MOUNT_OPTIONS)
            self._is_configured_released &= share != self._configured
        former = self._plugged.get(storage.sr_uuid)
        await self._record(storage.sr_uuid, share)
        # The SR was relocated while this host was offline.
        if former and former not in self._known_shares:
            await _unmount_lazily(mount_point_of(former))

    async def release(self, storage: StorageConfig) -> None:
        """Unplug a share without contacting its server, even if it is the configured share.

        Raises:
            SrBackendFailure: The share cannot be unmounted.
        """
        await self._record(storage.sr_uuid, None)
        if share := _disk_share(storage):
            self._is_configured_released |= share == self._configured
            if share not in self._known_shares:
                await _unmount_lazily(mount_point_of(share))
        elif storage.parsed.share:
            await _unmount_lazily(storage.location)

    async def unplug(self, storage: StorageConfig) -> str:
        """Forget the SR's share, and unmount it unless it is configured or another SR uses it.

        Returns the reason why unmounting has failed, or "".
        """
        await self._record(storage.sr_uuid, None)
        share = _disk_share(storage)
        if share and share not in self._known_shares:
            return await in_sr_thread(share, unmount, Path(mount_point_of(share)))
        return ""

    async def mount_after_boot(self) -> None:
        """Mount all known shares, waiting at most BOOT_TIMEOUT_S for their servers.

        A failed mount is logged, not raised. `run` retries it.
        """
        with anyio.move_on_after(BOOT_TIMEOUT_S):
            await self._mount_all()

    async def run(self, on_mounted: Callable[[], None]) -> None:
        """Periodically mount the missing shares, and call `on_mounted` if any mount succeeded."""
        while True:
            await anyio.sleep(RETRY_INTERVAL_S)
            if await self._mount_all():
                on_mounted()

    def further_mount_points(self) -> list[str]:
        """Return the mount points of the plugged shares, except that of the `configured` share."""
        return [mount_point_of(x) for x in self._known_shares if x != self._configured]

    @property
    def _known_shares(self) -> list[Share]:
        found = ["" if self._is_configured_released else self._configured, *self._plugged.values()]
        return [share for share in dict.fromkeys(found) if is_share(share)]

    async def _mount_all(self) -> bool:
        """Try to mount the missing shares concurrently, and return whether any was mounted.

        A failed mount is logged, not raised.
        """
        missing = [x for x in self._known_shares if not is_mounted(Path(mount_point_of(x)))]
        return any(await asyncio.gather(*map(_try_mount, missing))) if missing else False

    async def _record(self, sr_uuid: str, share: str | None) -> None:
        """Store the share of an SR, or remove it if `share` is None."""
        if self._plugged.get(sr_uuid) == share:
            return
        async with self._file_lock:
            plugged = {uuid: x for uuid, x in (self._plugged | {sr_uuid: share}).items() if x}
            if self._file is not None:
                content = msgspec.json.encode(plugged)
                await anyio.to_thread.run_sync(write_atomically, self._file, content)
            self._plugged = plugged


async def _unmount_lazily(directory: str) -> None:
    """Remove a mount from the mount table, even if threads are waiting for its server.

    `--force` would also fail the I/O of guests on other shares of the same file system.
    """

    def detach() -> None:
        if is_mounted(Path(directory)):
            options = ("--lazy", "--no-canonicalize", "--internal-only")
            reason = _run_for_stderr("umount", *options, directory)
            if is_mounted(Path(directory)):
                raise SrBackendFailure("", "", f"{directory} cannot be unmounted: {reason}")

    # All of the SR's own threads may be blocked.
    await in_sr_thread(f"umount {directory}", detach)


async def _try_mount(share: Share) -> bool:
    try:
        await in_sr_thread(share, mount, share, Path(mount_point_of(share)), DISK_MOUNT_OPTIONS)
    except SrBackendFailure as error:
        log.warning("share.not_mounted", share=share, why=str(error))
        return False
    log.info("share.mounted", share=share)
    return True


def _read_shares(file: Path) -> dict[str, str]:
    """Return the recorded share of each SR, or nothing if the file is missing or damaged."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=dict[str, str])
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, msgspec.DecodeError) as error:
        log.warning("share.list_damaged", file=str(file), why=str(error))
        return {}


def _disk_share(storage: StorageConfig) -> Share | None:
    """Return the NFS share that contains the SR's disks, or None.

    An ISO library that is a whole share has its own mount point, so the result for it is None.
    """
    share = storage.parsed.share
    location = storage.location
    return share if share and location.startswith(mount_point_of(share)) else None


def is_mounted(directory: Path) -> bool:
    """Return whether the directory is a mount point, without accessing it."""
    return any(each.mount_point == str(directory) for each in read_mounts())


def mount(share: Share, directory: Path, options: str) -> None:
    """Mount an NFS share on a directory, unless something is already mounted there.

    The directory is created if necessary.

    Raises:
        SrBackendFailure: The mount has failed.
    """
    if is_mounted(directory):
        return
    directory.mkdir(parents=True, exist_ok=True)
    reason = _run_for_stderr("mount", "-t", "nfs", "-o", options, share, str(directory))
    if not MOUNT_HELPER.exists():
        reason = "the package nfs-common is missing"
    reason = reason.partition(" dmesg(1)")[0]  # Drop the generic advice to read the kernel log.
    # Check the mount table, because another agent on this machine may have mounted it concurrently.
    if not is_mounted(directory):
        raise SrBackendFailure("", "", f"{share} cannot be mounted: {reason}")


def unmount(directory: Path) -> str:
    """Unmount a directory if it is mounted, and return the reason for a failure, or ""."""
    if is_mounted(directory) and (reason := _run_for_stderr("umount", str(directory))):
        log.warning("share.not_unmounted", folder=str(directory), why=reason)
        return reason
    return ""


def run_nfs_command(*command: str) -> subprocess.CompletedProcess[str]:
    """Run a command that contacts an NFS server, with a timeout and in the C locale."""
    return run_program(command, timeout_s=MOUNT_TIMEOUT_S, env={**os.environ, "LC_ALL": "C"})


def _run_for_stderr(*command: str) -> str:
    """Run an NFS command, and return its standard error as one line."""
    return " ".join(run_nfs_command(*command).stderr.split())
