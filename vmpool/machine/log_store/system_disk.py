"""Keeps the pool's services able to write when the system disk is full.

Problem: the agent stops guests before they fill the system disk, but any other program can fill it.
The master and nats-server then exit, and nothing can be deleted through the API.

Mechanism: while there is space, the machine service allocates a ballast of several files. When the
disk is full, it deletes one file at a time. The delay doubles each time, so that a program that is
still writing does not get all of them within seconds. The ballast is restored before guests may
use the disk again.

The machine service also raises the alert for a master without an agent, which has no conditions.

See docs/design/placement.md#the-system-disk.
"""

import asyncio
import contextlib
import copy
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from host_agent.shell.qemu.system_disk import SystemDisks
from shared.alerts import catalog
from shared.hardware.host_conditions import Failure
from shared.images.space_claims import measure_space
from shared.process.backoff import backoff_delay_s
from shared.process.periodic_jobs import periodic
from shared.storage.space_reserve import Space
from vmpool.machine.log_store.monitor import PoolAlerts

BALLAST: Final = "ballast"
BALLAST_FILES: Final = 8
# All files together are a quarter of the system reserve.
FILE_DIVISOR: Final = 4 * BALLAST_FILES
RELEASE_DELAY_S_INITIAL: Final = 2.0
RELEASE_DELAY_S_MAX: Final = 120.0
POLL_INTERVAL_S: Final = 5.0
SHORTAGE_POLL_INTERVAL_S: Final = 1.0
_WRITE_BYTES: Final = 1 << 20
_BLOCK_BYTES: Final = 512

log = structlog.get_logger(__name__)


class Ballast:
    """The files that hold space for the pool's services on the file system of `directory`."""

    def __init__(self, directory: Path, measure: Callable[[Path], Space] = measure_space) -> None:
        self._directory, self._measure = directory, measure
        self._files = [directory / BALLAST / str(number) for number in range(BALLAST_FILES)]
        self._released, self._release_at = 0, 0.0

    @periodic(
        "system disk ballast",
        every_s=POLL_INTERVAL_S,
        first_s=SHORTAGE_POLL_INTERVAL_S,
        expected=(OSError,),
    )
    async def maintain(self) -> float:
        """Release or restore the ballast, and return the delay until the next run."""
        space = await asyncio.to_thread(self.adjust, time.monotonic())
        return SHORTAGE_POLL_INTERVAL_S if space.free < space.system_reserve else POLL_INTERVAL_S

    def adjust(self, now: float) -> Space:
        """Delete a file if the disk is full, or create the missing ones. Return the space left."""
        space = self._measure(self._directory)
        if space.free < space.system_minimum:
            if now >= self._release_at and (present := [x for x in self._files if x.exists()]):
                present[-1].unlink()
                delay_s = backoff_delay_s(
                    self._released, initial_s=RELEASE_DELAY_S_INITIAL, max_s=RELEASE_DELAY_S_MAX
                )
                self._released, self._release_at = self._released + 1, now + delay_s
                log.warning("machine.ballast_released", files_left=len(present) - 1)
            return space
        for file in self._files:
            # Guests stay paused until more than the whole reserve is free.
            if space.free >= space.system_reserve // 2 and not file.exists():
                _allocate(file, space.system_reserve // FILE_DIVISOR)
                space, self._released = self._measure(self._directory), 0
        return space


def _allocate(path: Path, size: int) -> None:
    """Create a file that occupies `size` bytes. It appears under its name only when it does."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    partial = path.with_name("partial")
    try:
        with partial.open("wb") as file:
            if not _preallocate(file.fileno(), size):
                # Random data, because a file system that compresses would store no zeros.
                for offset in range(0, size, _WRITE_BYTES):
                    file.write(os.urandom(min(_WRITE_BYTES, size - offset)))
            file.flush()
            os.fsync(file.fileno())
        partial.rename(path)
    finally:
        partial.unlink(missing_ok=True)


def _preallocate(descriptor: int, size: int) -> bool:
    """Return whether fallocate has really reserved the space. On ZFS, it succeeds without that."""
    with contextlib.suppress(OSError):
        os.posix_fallocate(descriptor, 0, size)
        os.fsync(descriptor)
    return os.fstat(descriptor).st_blocks * _BLOCK_BYTES >= size


class MasterDiskAlert:
    """Raises and resolves MASTER_DISK_LOW for the directories of a machine that is not a host."""

    def __init__(self, disks: SystemDisks, alerts: PoolAlerts, machine: str) -> None:
        self._disks, self._alerts, self._machine = disks, alerts, machine
        # None until the pool has been told: the previous process may have left an alert.
        self._is_raised: bool | None = None

    @periodic("system disk alert", every_s=15.0, expected=(OSError,))
    async def update(self) -> None:
        """Measure the disks, and report a change to the pool.

        Raises:
            OSError: the pool cannot be reached. The next run tries again.
        """
        await asyncio.to_thread(self._disks.measure)
        worst = self._disks.worst_shortage()
        if (worst is not None) == self._is_raised:
            return
        if worst is None:
            if self._is_raised is None and await asyncio.to_thread(self._is_barely_enough):
                return
            await self._alerts.resolve(catalog.MASTER_DISK_LOW)
        else:
            text = f"The system disk of {self._machine} is filling up: {worst.detail}."
            await self._alerts.create(catalog.MASTER_DISK_LOW, text)
        self._is_raised = worst is not None

    def _is_barely_enough(self) -> bool:
        """Return whether the free space is too little to end an alert of the previous process."""
        disks = copy.copy(self._disks)
        disks.inherit(Failure.LOW)
        disks.measure()
        return bool(disks.shortages)
