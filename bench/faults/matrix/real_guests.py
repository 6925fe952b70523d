"""Observes QEMU guests through /proc and their disk images, without the pool and without libvirt.

A guest executes if its vCPU thread uses the CPU. It runs if it also writes its disk, which the
lab's guest does every second. A guest that waits for its disk therefore counts as paused.
"""

import math
import time
from collections import defaultdict
from collections.abc import Hashable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from bench.faults.matrix.procedure import GuestState
from host_agent.shell.qemu.processes import find_qemu_processes, network_namespace

# A guest has stopped executing, or writing, after this time without a sign of it.
IDLE_TIMEOUT_S: Final = 4.0
# A vCPU thread uses less before its guest begins to execute, and more before the BIOS has finished.
BOOT_CPU_NS_MIN: Final = 20_000_000


class RealGuest(NamedTuple):
    """A VM, with the path of its disk image on the test machine."""

    ref: str
    uuid: str
    image: Path


class GuestObserver:
    """Follows guests from its creation on. `hosts` has the hosts' names by network namespace."""

    def __init__(self, hosts: Mapping[str, str]) -> None:
        self._hosts = hosts
        self._started = defaultdict[str, set[int]](set)
        # The last value of each counter, and the time at which it changed.
        self._counters: dict[Hashable, tuple[int, float]] = {}

    def observe(self, guests: Mapping[str, RealGuest]) -> dict[str, GuestState]:
        """Return the state of each guest. No guest runs according to the first call."""
        copies = defaultdict[str, list[tuple[str, bool]]](list)
        for process in find_qemu_processes("qemu:///system"):
            with suppress(OSError):  # The process has exited.
                host = self._hosts.get(network_namespace(str(process.pid)))
                if host and (cpu_ns := _vcpu_time_ns(process.pid)) >= BOOT_CPU_NS_MIN:
                    self._started[process.vm_uuid].add(process.pid)
                    copies[process.vm_uuid].append((host, self._advances(process.pid, cpu_ns)))
        return {name: self._state(guest, copies[guest.uuid]) for name, guest in guests.items()}

    def _state(self, guest: RealGuest, copies: list[tuple[str, bool]]) -> GuestState:
        is_writing = self._advances(guest.image, guest.image.stat().st_mtime_ns)
        # Two copies that execute are a split brain, even if neither can write.
        may_run = is_writing or sum(executes for _, executes in copies) > 1
        return GuestState(
            running_on=[host for host, executes in copies if executes and may_run],
            paused_on=[host for host, executes in copies if not (executes and may_run)],
            starts=len(self._started[guest.uuid]),
        )

    def _advances(self, key: Hashable, value: int) -> bool:
        before, changed_at = self._counters.get(key, (value, -math.inf))
        now = time.monotonic()
        self._counters[key] = value, (changed_at := now if value != before else changed_at)
        return now - changed_at < IDLE_TIMEOUT_S


def _vcpu_time_ns(pid: int) -> int:
    threads = Path(f"/proc/{pid}/task").iterdir()
    vcpus = (x for x in threads if (x / "comm").read_text().endswith(("/TCG\n", "/KVM\n")))
    return sum(int((x / "schedstat").read_text().split()[0]) for x in vcpus)
