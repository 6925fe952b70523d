"""Resumes guests that a disk error has paused, and first extends their volumes if these are full.

QEMU pauses a guest when a request fails: its SR is full or unreachable, or its host is fenced from
the LUN. When the guest is resumed, QEMU repeats the request, so the guest notices only a delay. If
the request fails again, the guest is paused again. Resuming it is therefore always safe.
"""

from contextlib import suppress
from typing import Final

import anyio
import structlog

from host_agent.shell.ports.hypervisor import (
    Hypervisor,
    HypervisorUnavailable,
    StalledGuest,
)
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.ports.storage import Storage
from shared.protocol.messages import DomainChanged
from shared.protocol.storage import DiskConfig
from shared.storage.disk_images import QCOW2
from shared.xenapi.errors import XenApiError

RETRY_INTERVAL_S: Final = 10.0
# A guest that is paused again within this time waits for the next periodic retry.
RETRY_INTERVAL_S_MIN: Final = 5.0

log = structlog.get_logger(__name__)


class DiskErrorWatch:
    """Retries the failed disk requests of one host's guests."""

    def __init__(self, hypervisor: Hypervisor, storage: Storage) -> None:
        self._hypervisor = hypervisor
        self._storage = storage
        self._paused = Notifier()
        self._recovering: set[str] = set()

    def note_change(self, changed: DomainChanged) -> None:
        """Start the recovery of a guest immediately if a disk error has just paused it."""
        if changed.observation.disk_error:
            self._paused.notify()

    async def run(self) -> None:
        """Try to resume each guest that a disk error has paused, until cancelled.

        Each guest has its own task, so that one unreachable SR does not delay the others.
        """
        async with anyio.create_task_group() as tasks:
            while True:
                await self._paused.wait(timeout_s=RETRY_INTERVAL_S)
                for guest in await self._hypervisor.stalled_guests():
                    if guest.vm_uuid not in self._recovering:
                        self._recovering.add(guest.vm_uuid)
                        tasks.start_soon(self._recover, guest)

    async def _recover(self, guest: StalledGuest) -> None:
        try:
            for disk in guest.full_disks:
                try:
                    await self._extend(disk)
                except (OSError, XenApiError) as error:
                    log.warning("volume.not_extended", volume=disk.source, why=str(error))
            with suppress(HypervisorUnavailable):
                await self._hypervisor.retry_io(guest.vm_uuid, guest.incarnation)
            await anyio.sleep(RETRY_INTERVAL_S_MIN)
        finally:
            self._recovering.discard(guest.vm_uuid)

    async def _extend(self, disk: DiskConfig) -> None:
        """Extend the volume of a qcow2 image. A raw image never needs more than its volume."""
        sr = disk.storage
        if sr is None or disk.format != QCOW2 or disk.source != f"{sr.location}/{disk.location}":
            return
        await self._storage.extend(sr, disk.location, image_format=disk.format, size=0)
        log.info("volume.extended", volume=disk.source)
