"""Measures the machine's memory, and recognizes guests that the OOM killer has killed.

The synchronous functions read /proc or /dev/kmsg, and must run in a thread.

See docs/design/placement.md#memory.
"""

import asyncio
import contextlib
import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from host_agent.core.metrics.host_memory import (
    MemoryReading,
    SustainedUsage,
    default_reserve,
    step_of,
)
from host_agent.shell.lease.watchdog_guests import GONE_OR_HIDDEN
from host_agent.shell.qemu.pid_files import pid_link, run_directory
from host_agent.shell.qemu.processes import find_qemu_processes

POLL_INTERVAL_S: Final = 5.0
KERNEL_LOG: Final = Path("/dev/kmsg")
# A read of the kernel log returns one record, and fails if the buffer is smaller than that.
_RECORD_BYTES_MAX: Final = 8192
_RECORDS_MAX: Final = 1_000_000
# Both the machine's and a cgroup's OOM killer log this. A priority below 8 proves that the kernel
# wrote the record.
_OOM_KILL: Final = re.compile(rb"^[0-7],\d+,(\d+),[^;]*;.*: Killed process (\d+) \(", re.MULTILINE)
# The clock of the kernel log drifts from the monotonic clock, because NTP does not adjust it.
_CLOCK_DRIFT_MAX: Final = 0.001
ARC_STATISTICS: Final = Path("/proc/spl/kstat/zfs/arcstats")
_ARC_FIELD: Final = re.compile(r"^(size|c_min) +\d+ +(\d+)$", re.MULTILINE)
_KIB_FIELD: Final = re.compile(r"^(\w+):\s+(\d+) kB$", re.MULTILINE)
_RESIDENT_FIELDS: Final = ("RssAnon", "RssShmem", "VmPTE", "HugetlbPages")
# The size is in KiB, but libvirt 9.0 gives a plain number of MiB for a domain without DIMM slots.
_MEMORY_OPTION: Final = re.compile(rb"\0-m\0(?:size=)?(\d+)(k?)")
_KSM_SAVED_PAGES: Final = Path("/sys/kernel/mm/ksm/pages_sharing")
_KIB: Final = 1024


class HostMemory:
    """The memory overhead of one host.

    Args:
        uri: the libvirt URI of the host's guests.
        reserve: the configured host reserve in bytes; 0 selects the default.
        state_directories: the directories in which services may keep their state. Those that exist
            show the machine's roles, even while a service restarts.
    """

    def __init__(self, uri: str, *, reserve: int, state_directories: Sequence[Path]) -> None:
        self._uri, self._reserve, self._state_directories = uri, reserve, state_directories
        self._usage = SustainedUsage()
        self._lock = threading.Lock()
        # The host's total memory and its available memory at the last reading.
        self._total = self._available = 0

    async def watch(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` whenever the lasting usage changes between inventories, until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            # A host condition reports the lack of a thread or a file descriptor.
            with contextlib.suppress(OSError, RuntimeError):
                if await asyncio.to_thread(self.poll):
                    on_change()

    def poll(self) -> bool:
        """Return whether the lasting usage has changed.

        A reading inspects every guest, so it is taken only while the usage may be growing.
        """
        before, (total, available) = self._usage, read_available_memory()
        if before.is_growing or self._available - available >= step_of(total) // 2:
            self.measure(self._total)
        return self._usage.amount != before.amount

    def measure(self, total: int) -> tuple[int, int]:
        """Take a reading, and return the overhead and its unmanaged part, at most `total` bytes."""
        reserve = self._reserve or default_reserve(
            total, has_master=self._has_service("master"), has_nats_server=self._has_service("nats")
        )
        reading = read_memory(self._uri)
        with self._lock:
            self._usage = self._usage.with_reading(reading, reserve, now=time.monotonic())
            self._total, self._available = total, reading.available
        overhead = min(total, reserve + (self._usage.amount or 0) + reading.unmanaged_domains)
        return overhead, max(0, overhead - reserve)

    def _has_service(self, name: str) -> bool:
        return any(x.name == name and os.path.isdir(x) for x in self._state_directories)


def read_memory(uri: str) -> MemoryReading:
    """Return the machine's current memory usage.

    Guests of other hosts on the same kernel, as in a lab, count as this host's own. Each of these
    hosts pretends to have the whole machine, and its capacity must not follow the others' starts.
    """
    guests = unmanaged_domains = 0
    for process in find_qemu_processes(uri):
        with contextlib.suppress(*GONE_OR_HIDDEN):
            status = _read_sizes(f"/proc/{process.pid}/status")
            resident = sum(status.get(name, 0) for name in _RESIDENT_FIELDS)
            guests += resident
            if process.is_local and not process.is_managed:
                size = _MEMORY_OPTION.search(process.command_line)
                configured = int(size[1]) * (_KIB if size[2] else _KIB * _KIB) if size else 0
                unmanaged_domains += configured or resident
    with contextlib.suppress(OSError, ValueError):
        # A page that KSM has merged is resident in each guest, but exists only once.
        guests = max(0, guests - int(_KSM_SAVED_PAGES.read_text()) * os.sysconf("SC_PAGE_SIZE"))
    total, available = read_available_memory()
    return MemoryReading(
        total=total, available=available, guests=guests, unmanaged_domains=unmanaged_domains
    )


def read_available_memory() -> tuple[int, int]:
    """Return the machine's total memory, and the part that is available without swapping (bytes)."""
    sizes = _read_sizes("/proc/meminfo")
    return sizes["MemTotal"], min(sizes["MemTotal"], sizes["MemAvailable"] + shrinkable_arc())


def shrinkable_arc() -> int:
    """Return the bytes of ZFS's cache that it frees on demand, which MemAvailable omits."""
    try:
        sizes = dict(_ARC_FIELD.findall(ARC_STATISTICS.read_text()))
    except FileNotFoundError:
        return 0
    return max(0, int(sizes["size"]) - int(sizes["c_min"]))


def _read_sizes(path: str) -> dict[str, int]:
    text = Path(path).read_text(encoding="ascii", errors="replace")
    return {name: int(kib) * _KIB for name, kib in _KIB_FIELD.findall(text)}


class OomKills:
    """Tells an OOM kill from a crash of QEMU, which libvirt reports in the same way.

    The kernel logs the PID of its victim, but libvirt forgets the PID when the process ends. The
    PID of each active guest is therefore remembered.
    """

    def __init__(self, uri: str, kernel_log: Path = KERNEL_LOG) -> None:
        self._directory, self._kernel_log = run_directory(uri), kernel_log
        # By VM UUID: the domain's ID, its PID, and the monotonic time at which it was found.
        self._processes: dict[str, tuple[int, int, float]] = {}
        self._killed: set[str] = set()

    def note_active(self, vm_uuid: str, domid: int) -> None:
        """Remember the process of an active domain, unless it is known."""
        if self._processes.get(vm_uuid, (None,))[0] != domid:
            self.forget(vm_uuid)
            with contextlib.suppress(OSError, ValueError):
                pid = int(pid_link(self._directory, vm_uuid).read_text())
                self._processes[vm_uuid] = domid, pid, time.monotonic()

    def was_killed(self, vm_uuid: str) -> bool:
        """Return whether the OOM killer has killed the last process of a stopped domain.

        The result is False if the process was never seen, or if the kernel log cannot be read.
        """
        if (process := self._processes.get(vm_uuid)) and vm_uuid not in self._killed:
            _, pid, seen_at = process
            # An earlier process may have had the same PID.
            earliest_us = seen_at * (1 - _CLOCK_DRIFT_MAX) * 1e6
            kills = (x for data in _read_log(self._kernel_log) for x in _OOM_KILL.findall(data))
            if any(int(victim) == pid and int(at_us) >= earliest_us for at_us, victim in kills):
                self._killed.add(vm_uuid)
            else:
                self._processes.pop(vm_uuid, None)
        return vm_uuid in self._killed

    def forget(self, vm_uuid: str) -> None:
        """Discard what is known about a domain."""
        self._processes.pop(vm_uuid, None)
        self._killed.discard(vm_uuid)


def _read_log(path: Path) -> Iterator[bytes]:
    """Yield the records of the kernel log that exist now; none if it cannot be read."""
    with contextlib.suppress(OSError), open(path, "rb", buffering=0) as log:
        os.set_blocking(log.fileno(), False)
        for _ in range(_RECORDS_MAX):
            with contextlib.suppress(BrokenPipeError):  # The kernel has overwritten that record.
                if not (record := log.read(_RECORD_BYTES_MAX)):
                    return
                yield record
