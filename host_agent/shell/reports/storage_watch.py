"""Reports guests whose storage has stalled, for example because an NFS server is down.

QEMU waits for such storage without reporting an error, so the agent probes each file system. A
probe may never return, and therefore runs in a daemon thread. A file system is not probed again
until its last probe has returned, so there are never more threads than file systems.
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

PROBE_INTERVAL_S: Final = 5.0
# Longer than the response time of storage that is merely busy.
STALL_THRESHOLD_S: Final = 10.0

# By VM UUID and mount point, one file that the guest has open on that mount.
Mounts = Mapping[str, Mapping[str, str]]


class GuestFiles(NamedTuple):
    """Functions that list the guests' mounts and images, and the shared file systems."""

    mounts: Callable[[], Mounts]
    images: Callable[[], list[Path]]
    shared_mounts: Callable[[], Collection[str]]


class StorageWatch:
    """Probes the file systems that this host's guests use, and reports stalls and recoveries."""

    def __init__(
        self, mounts: Callable[[], Mounts], report: Callable[[StorageStalled], Awaitable[object]]
    ) -> None:
        self._mounts = mounts
        self._report = report
        self._probe_started_at: dict[str, float] = {}
        # The mounts whose last probe got no thread. They are neither stalled nor responding.
        self._unprobed: set[str] = set()
        self._reported: dict[str, tuple[str, ...]] = {}
        # The guests that the previous agent may have reported as stalled. None before the first probe.
        self._inherited: set[str] | None = None
        self._last_mounts: Mounts = {}
        self._responding_since: dict[str, float] = {}

    async def run(self) -> None:
        """Call `probe` every PROBE_INTERVAL_S, until cancelled."""
        while True:
            await anyio.sleep(PROBE_INTERVAL_S)
            await self.probe(await anyio.to_thread.run_sync(self._mounts), anyio.current_time())

    async def probe(self, mounts: Mounts, now: float) -> None:
        """Probe the guests' file systems in threads, and report stalls and recoveries per VM.

        `mounts` gives, by VM UUID and mount point, an open file to probe. The call does not wait
        for the probes. Only one probe runs per file system, which counts as stalled once that probe
        has run for STALL_THRESHOLD_S. A VM is reported whenever its set of stalled mounts changes.
        A guest that the agent finds at its start is also reported once its storage has responded.
        The data for `responding_since` is updated too.
        """
        stalled = self._stalled_mounts(now)
        probed = {mount for held in self._last_mounts.values() for mount in held} - self._unprobed
        self._responding_since = {
            mount: self._responding_since.get(mount, now) for mount in probed - stalled
        }
        responded = probed - {*self._probe_started_at}
        self._last_mounts = mounts
        self._inherited = {*mounts} if self._inherited is None else self._inherited & {*mounts}
        self._start_probes(mounts, now)
        for vm_uuid, files in mounts.items():
            seen = tuple(sorted(stalled & files.keys()))
            is_confirmed = vm_uuid in self._inherited and files.keys() <= responded
            if is_confirmed or seen != self._reported.get(vm_uuid, ()):
                await self._report(StorageStalled(vm_uuid=vm_uuid, mounts=seen))
                self._inherited.discard(vm_uuid)
            self._reported[vm_uuid] = seen
        self._reported = {vm: seen for vm, seen in self._reported.items() if vm in mounts}

    def responding_since(self, vm_uuid: str, now: float) -> dict[str, float]:
        """Return, by mount point, the time since which the guest's storage has been responding.

        Stalled mounts, and those on which the guest has only ISO images open, are omitted. The
        times and `now` are in seconds on the event loop's clock.
        """
        files = self._last_mounts.get(vm_uuid, {})
        mounts = {mount for mount, file in files.items() if not is_iso(file)} - (
            self._stalled_mounts(now) | self._unprobed
        )
        return {mount: self._responding_since.get(mount, now) for mount in mounts}

    def _start_probes(self, mounts: Mounts, now: float) -> None:
        self._unprobed = set()
        for mount, file in {x: y for held in mounts.values() for x, y in held.items()}.items():
            if mount not in self._probe_started_at:
                self._probe_started_at[mount] = now
                try:
                    Thread(target=self._run_probe, args=(mount, file), daemon=True).start()
                except RuntimeError:  # The process cannot start another thread.
                    del self._probe_started_at[mount]
                    self._unprobed.add(mount)

    def _stalled_mounts(self, now: float) -> set[str]:
        return {
            mount
            for mount, since in [*self._probe_started_at.items()]
            if now - since >= STALL_THRESHOLD_S
        }

    def _run_probe(self, mount: str, file: str) -> None:
        with suppress(OSError):
            probe_file(file)
        del self._probe_started_at[mount]


def probe_file(file: str) -> None:
    """Block until the file's server responds. The file is not modified.

    The file is opened, because the result of `stat` may come from a cache.
    """
    os.close(os.open(file, os.O_RDONLY | os.O_NONBLOCK))
    # With a delegation, an NFS client opens the file without contacting the server.
    os.statvfs(file)
