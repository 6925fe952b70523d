"""Keeps guests from using the last space of the system disk.

Problem: by default, thin disks share a file system with the event log and the command journal. A
guest that fills it would stop the services that an operator needs to free space.

Mechanism: the free space is polled, and more often the less there is. Below the system reserve,
each guest whose images on that file system grow is paused, as if its write had failed. Below a
quarter of the reserve, every guest that has a writable image there is paused. None of these guests
is resumed until the shortage has ended.

Safety: a guest without a writable image on that file system is never paused. ZFS datasets that share
its space count as part of it. No other file system is accessed, so stalled storage cannot delay the
guard.

See docs/design/placement.md#the-system-disk.
"""

import asyncio
import contextlib
import os
import stat
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

import anyio.to_thread
import structlog

from host_agent.core.metrics.shortages import system_disk_shortage
from host_agent.shell.lease.watchdog_guests import GONE_OR_HIDDEN
from host_agent.shell.qemu.processes import find_guests
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.images.space_claims import measure_space
from shared.process.mounts import mounts_by_path, share_space
from shared.storage.space_reserve import Space

POLL_INTERVAL_S_MIN: Final = 0.25
POLL_INTERVAL_S_MAX: Final = 5.0
POLL_RETRY_DELAY_S: Final = 1.0
# The assumed top speed of all guests together. It sets how soon the next poll is due.
FILL_BYTES_PER_S_MAX: Final = 4 << 30
PAUSE_ALL_DIVISOR: Final = 4
INSTALLED_STATE_DIRECTORY: Final = Path("/var/lib/vmpool")
LIBVIRT_DIRECTORIES: Final = tuple(Path(x, "libvirt") for x in ("/etc", "/var/lib", "/var/log"))

log = structlog.get_logger(__name__)


def state_directories(data_directory: Path) -> tuple[Path, ...]:
    """Return the directories in which a machine may keep state, given that of one of its services.

    Each of them may be a file system of its own.
    """
    parent = data_directory.absolute().parent
    siblings = (parent / name for name in ("master", "nats", "nats-arbiter"))
    # libvirt writes a domain's definition, log and UEFI variables before it starts the guest.
    libvirt = LIBVIRT_DIRECTORIES if parent == INSTALLED_STATE_DIRECTORY else ()
    return tuple(dict.fromkeys((data_directory.absolute(), *siblings, *libvirt)))


class SystemDisks:
    """The file systems that hold the state of the pool's services on this machine.

    Attributes:
        shortages: the last measurement of each file system that is LOW or FULL, by its first
            directory.
    """

    def __init__(
        self, directories: Iterable[Path], measure: Callable[[Path], Space] = measure_space
    ) -> None:
        self._directories, self._measure = tuple(directories), measure
        self.shortages: dict[Path, tuple[Failure, Space]] = {}
        self._inherited: Failure | None = None

    def inherit(self, failure: Failure) -> None:
        """Make the next measurement continue a shortage that an earlier process has found."""
        self._inherited = failure

    def measure(self) -> float:
        """Update `shortages`, and return the seconds until guests could reach a system reserve.

        The call blocks. Directories that do not exist are skipped.
        """
        shortages, delay_s, devices = {}, POLL_INTERVAL_S_MAX, set()
        inherited, self._inherited = self._inherited, None
        for directory in self._directories:
            with contextlib.suppress(OSError):
                if (device := directory.stat().st_dev) in devices:
                    continue
                devices.add(device)
                space = self._measure(directory)
                previous, _ = self.shortages.get(directory, (None, None))
                if failure := system_disk_shortage(space, inherited or previous):
                    shortages[directory] = failure, space
                if space.size:  # Some FUSE file systems report no size.
                    margin = space.free - space.system_reserve
                    delay_s = min(delay_s, margin / FILL_BYTES_PER_S_MAX)
        self.shortages = shortages
        return max(POLL_INTERVAL_S_MIN, delay_s)

    def worst_shortage(self) -> HostCondition | None:
        """Return the condition of the fullest file system at the last measurement, or None."""
        conditions = [
            HostCondition(
                dependency=Dependency.SYSTEM_DISK,
                failure=failure,
                detail=f"{space.describe()} on the file system of {directory}",
            )
            for directory, (failure, space) in self.shortages.items()
        ]
        return max(conditions, key=lambda x: x.failure is Failure.FULL, default=None)


class SystemDiskGuard:
    """Pauses the guests that would fill a system disk.

    Args:
        images: returns, for a directory, the allocated blocks of each guest's writable images on
            its file system, by VM UUID. It may block, and raises OSError if it cannot see all guests.
        pause: pauses a guest if it is running.

    Attributes:
        blocked: the VMs whose guests must not be resumed, because their system disk is full.
    """

    def __init__(
        self,
        disks: SystemDisks,
        *,
        images: Callable[[Path], Mapping[str, int]],
        pause: Callable[[str], Awaitable[None]],
    ) -> None:
        self._disks, self._images, self._pause = disks, images, pause
        self._blocks: dict[tuple[Path, str], int] = {}
        self._pausing: set[str] = set()
        self.blocked: frozenset[str] = frozenset()

    async def run(self) -> None:
        """Poll until cancelled. Each pause has its own task, because it waits for the guest's I/O."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                try:
                    delay_s, vm_uuids = await anyio.to_thread.run_sync(
                        self.poll, abandon_on_cancel=True
                    )
                except OSError as error:
                    # `blocked` is unchanged, and the pauses in progress continue.
                    log.warning("system_disk.guests_not_read", why=str(error))
                    delay_s, vm_uuids = POLL_RETRY_DELAY_S, set()
                for vm_uuid in vm_uuids - self._pausing:
                    self._pausing.add(vm_uuid)
                    tasks.create_task(self._pause_guest(vm_uuid))
                await asyncio.sleep(delay_s)

    def poll(self) -> tuple[float, set[str]]:
        """Update `blocked`, and return the delay until the next poll, and the VMs to pause."""
        delay_s, blocks, to_pause = self._disks.measure(), {}, set()
        for directory, (failure, space) in self._disks.shortages.items():
            # A running guest takes no inodes, so only a lack of bytes is a reason to pause it.
            if system_disk_shortage(space._replace(has_inodes=True), failure) is not Failure.FULL:
                continue
            is_critical = space.free < space.system_reserve // PAUSE_ALL_DIVISOR
            for vm_uuid, count in self._images(directory).items():
                # Compare with the first count, so that a pause that has failed is repeated.
                first = blocks[directory, vm_uuid] = min(
                    count, self._blocks.get((directory, vm_uuid), count)
                )
                if is_critical or count > first:
                    to_pause.add(vm_uuid)
        self._blocks, self.blocked = blocks, frozenset(vm_uuid for _, vm_uuid in blocks)
        return delay_s, to_pause

    async def _pause_guest(self, vm_uuid: str) -> None:
        try:
            await self._pause(vm_uuid)
        finally:
            self._pausing.discard(vm_uuid)


def writable_image_blocks(
    uri: str, disk_sources: Callable[[str], Collection[str]], directory: Path
) -> dict[str, int]:
    """Return the allocated blocks of each guest's writable images on the directory's file system.

    `disk_sources` returns the paths of a VM's disks. Other files that QEMU writes, such as UEFI
    variables, do not grow.

    Raises:
        OSError: the result would be incomplete, for example for lack of file descriptors.
    """
    mounts, system = mounts_by_path(), os.path.realpath(directory)
    blocks: dict[str, int] = {}
    for vm_uuid, pid in find_guests(uri).items():
        # A source may contain symbolic links, and resolving them could block.
        names = {Path(source).name for source in disk_sources(vm_uuid)}
        descriptors: list[Path] = []
        with contextlib.suppress(*GONE_OR_HIDDEN):
            descriptors = list(Path(f"/proc/{pid}/fd").iterdir()) if names else []
        for descriptor in descriptors:
            with contextlib.suppress(*GONE_OR_HIDDEN):  # The file may have been closed.
                file = descriptor.readlink()
                is_here = file.name in names and share_space(str(file), system, mounts)
                # The link's own mode shows whether the file is open for writing.
                if is_here and descriptor.lstat().st_mode & stat.S_IWUSR:
                    blocks[vm_uuid] = blocks.get(vm_uuid, 0) + descriptor.stat().st_blocks
    return blocks
