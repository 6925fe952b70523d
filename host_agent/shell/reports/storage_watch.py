"""Reports guests whose storage does not respond, as when an NFS server is away: QEMU waits for it, and tells nobody.

Rules: a look at such storage may never end. So each has a thread of its own, which does not keep the process alive, and a
file system is not looked at again before the last look has ended: there are no more threads than file systems.
"""

import os
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Final, NamedTuple

import anyio

from host_agent.shell.qemu.processes import is_iso
from shared.protocol.messages import StorageStalled

PERIOD_S: Final = 5.0
# Longer than storage takes that is only busy.
STALLED_S: Final = 10.0

# By VM: the file systems with its files, each with one of these files.
Mounts = Mapping[str, Mapping[str, str]]


class GuestFiles(NamedTuple):
    """Functions that list the mounts and images that running guests use, and the shared file systems."""

    mounts: Callable[[], Mounts]
    images: Callable[[], list[Path]]
    shared_mounts: Callable[[], Collection[str]]


class StorageWatch:
    """Looks at the storage of one host's guests."""

    def __init__(
        self, mounts: Callable[[], Mounts], report: Callable[[StorageStalled], Awaitable[object]]
    ) -> None:
        self._mounts = mounts
        self._report = report
        self._looks: dict[str, float] = {}
        self._reported: dict[str, tuple[str, ...]] = {}
        self._last_mounts: Mounts = {}
        self._responding_since: dict[str, float] = {}

    async def run(self) -> None:
        """Look every PERIOD_S."""
        while True:
            await anyio.sleep(PERIOD_S)
            await self.look(await anyio.to_thread.run_sync(self._mounts), anyio.current_time())

    async def look(self, mounts: Mounts, now: float) -> None:
        """Begin a look at each file system, and report which have not responded to an earlier one."""
        stalled = self._stalled(now)
        probed = {mount for held in self._last_mounts.values() for mount in held}
        self._responding_since = {
            mount: self._responding_since.get(mount, now) for mount in probed - stalled
        }
        self._last_mounts = mounts
        for mount, file in {pair for held in mounts.values() for pair in held.items()}:
            if mount not in self._looks:
                self._looks[mount] = now
                Thread(target=self._touch, args=(mount, file), daemon=True).start()
        for vm_uuid, held in mounts.items():
            seen = tuple(sorted(stalled & held.keys()))
            if seen != self._reported.get(vm_uuid, ()):
                await self._report(StorageStalled(vm_uuid=vm_uuid, mounts=seen))
            self._reported[vm_uuid] = seen
        self._reported = {vm: seen for vm, seen in self._reported.items() if vm in mounts}

    def responding_since(self, vm_uuid: str, now: float) -> dict[str, float]:
        """Return the file systems with the guest's disks that respond, with the time since which they have not stalled."""
        files = self._last_mounts.get(vm_uuid, {})
        mounts = {mount for mount, file in files.items() if not is_iso(file)} - self._stalled(now)
        return {mount: self._responding_since.get(mount, now) for mount in mounts}

    def _stalled(self, now: float) -> set[str]:
        return {mount for mount, since in [*self._looks.items()] if now - since >= STALLED_S}

    def _touch(self, mount: str, file: str) -> None:
        with suppress(OSError):
            touch(file)
        del self._looks[mount]


def touch(file: str) -> None:
    """Return when the file's server responds. The file is opened, because its size and times may come from a cache."""
    os.close(os.open(file, os.O_RDONLY | os.O_NONBLOCK))
    # An NFS client with a delegation opens the file without its server.
    os.statvfs(file)
