"""The probes that report memory, system disks and SRs as LOW or FULL.

See docs/design/placement.md#the-system-disk.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import anyio

from host_agent.core.metrics.host_memory import memory_shortage
from host_agent.core.metrics.shortages import sr_shortage
from host_agent.shell.ports.probes import Probe
from host_agent.shell.ports.storage import Storage
from host_agent.shell.qemu.host_memory import read_available_memory
from host_agent.shell.qemu.system_disk import SystemDisks
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.process.event_loop import loop_time
from shared.protocol.messages import HostDependencies
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import XenApiError

# A file system is measured in every round. Measuring any other SR lists all its volumes.
LISTING_INTERVAL_S_MIN: Final = 120.0
LISTING_INTERVAL_S_MAX: Final = 1800.0
# Between these limits, each host spends this share of its time on listing an SR.
LISTING_TIME_SHARE: Final = 0.005
# Too short for a slow listing to count as hanging storage.
LISTING_TIMEOUT_S: Final = 20.0


def system_disk_probe(disks: SystemDisks) -> Probe:
    """Return the probe of the free space on these file systems."""

    async def check() -> list[HostCondition]:
        await anyio.to_thread.run_sync(disks.measure, abandon_on_cancel=True)
        return [worst] if (worst := disks.worst_shortage()) else []

    return Probe(
        name="the system disk's free space",
        dependency=Dependency.SYSTEM_DISK,
        check=check,
        inherit=disks.inherit,
    )


def memory_probe(read: Callable[[], tuple[int, int]] = read_available_memory) -> Probe:
    """Return the probe of the machine's memory. `read` returns the total and available bytes."""
    failure: Failure | None = None

    async def check() -> list[HostCondition]:
        nonlocal failure
        # This reads only kernel counters. A machine without memory may be unable to start a thread.
        total, available = read()
        failure = memory_shortage(total, available, previous=failure)
        detail = f"{available >> 20} of {total >> 20} MiB are available"
        return probe.findings(failure, detail) if failure else []

    def inherit(reported: Failure) -> None:
        nonlocal failure
        failure = reported

    probe = Probe(
        name="the available memory", dependency=Dependency.MEMORY, check=check, inherit=inherit
    )
    return probe


class SrSpace:
    """Measures the free space of one SR."""

    def __init__(self, storage: Storage, sr: StorageConfig) -> None:
        self._storage, self._sr = storage, sr
        self._failure: Failure | None = None
        self._detail, self._due_at = "", -math.inf
        self.probe = Probe(
            name=f"the free space of the SR {sr.sr_uuid}",
            dependency=Dependency.STORAGE,
            subjects=(sr.sr_uuid,),
            check=self._check,
            inherit=self._inherit,
        )

    def _inherit(self, reported: Failure) -> None:
        if reported in {Failure.LOW, Failure.FULL}:
            self._failure = reported

    async def _check(self) -> list[HostCondition]:
        """Return the last result, after a new measurement if one is due."""
        if (started_at := loop_time()) >= self._due_at:
            is_listing = not self._sr.kind.has_files
            # The SR's other probe reports its errors.
            with (
                suppress(OSError, XenApiError),
                anyio.move_on_after(LISTING_TIMEOUT_S if is_listing else None),
            ):
                space = await self._storage.measure(self._sr)
                self._failure, self._detail = sr_shortage(space, self._failure), space.describe()
            if is_listing:
                pause_s = max(
                    LISTING_INTERVAL_S_MIN, (loop_time() - started_at) / LISTING_TIME_SHARE
                )
                self._due_at = started_at + min(pause_s, LISTING_INTERVAL_S_MAX)
        return self.probe.findings(self._failure, self._detail) if self._failure else []


class SrSpaceProbes:
    """Provides a probe for each of the host's SRs, except ISO libraries, and retains its state."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._known: dict[str, tuple[StorageConfig, Probe]] = {}

    def __call__(self, dependencies: HostDependencies) -> list[Probe]:
        """Return the probes of these SRs."""
        before, self._known = self._known, {}
        for sr in dependencies.srs:
            if (known := before.get(sr.sr_uuid)) and known[0] == sr:
                self._known[sr.sr_uuid] = known
            elif not sr.kind.has_isos:
                self._known[sr.sr_uuid] = sr, SrSpace(self._storage, sr).probe
        return [probe for _, probe in self._known.values()]
