"""The probes of this machine's disks, md arrays and ZFS pools.

Each has its own thread, so a hung device delays no other. A probe that learns nothing, as from a
sleeping disk, leaves the device's condition as it is (condition_watch.py).
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from host_agent.core.control.conditions import ROUND_INTERVAL_S
from host_agent.shell.disks.smart import Health, is_local_disk, read_health, serial_of
from host_agent.shell.disks.topology import TIMEOUT_S, srs_on
from host_agent.shell.ports.probes import Probe
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.process.programs import program_output
from shared.process.threads import PartitionedThreads
from shared.protocol.messages import HostDependencies
from shared.protocol.storage import StorageConfig

# The check of a healthy array reads one of the kernel's variables.
ARRAY_INTERVAL_ROUNDS: Final = round(10 / ROUND_INTERVAL_S)
# On some disks, each query restarts the time after which they sleep.
SMART_INTERVAL_ROUNDS: Final = round(3_600 / ROUND_INTERVAL_S)
# A device in the output of `zpool status -LP`. One that is gone has only its former path.
_ZFS_MEMBER: Final = re.compile(r"^\s+(\S+) +([A-Z]+) +\d.*?(?:was (/\S+))?$", re.MULTILINE)

_threads: Final = PartitionedThreads(1, "disk-health")

Findings = list[HostCondition] | None


@dataclass(frozen=True, slots=True)
class DiskProbes:
    """Creates a probe for each device that the machine has now. `root` is its root directory."""

    root: Path = Path("/")

    def __call__(self, dependencies: HostDependencies) -> list[Probe]:
        """Return the probes. The devices are listed from the kernel's tables, which never block."""
        blocks, srs = sorted(self.root.glob("sys/block/*")), dependencies.srs
        arrays = [
            (f"RAID array {x.name}", self._check_array, x) for x in blocks if (x / "md").is_dir()
        ]
        states = sorted(self.root.glob("proc/spl/kstat/zfs/*/state"))
        arrays += [(f"ZFS pool {x.parent.name}", self._check_pool, x) for x in states]
        disks = [(f"disk {_describe(x)}", _check_disk, x) for x in blocks if is_local_disk(x)]
        return [
            *(_probe(*x, srs, ARRAY_INTERVAL_ROUNDS) for x in arrays),
            *(_probe(*x, srs, SMART_INTERVAL_ROUNDS) for x in disks),
        ]

    def _check_array(self, subject: str, device: Path, srs: Sequence[StorageConfig]) -> Findings:
        level = device / "md/degraded"  # Arrays without redundancy lack this file.
        if not (missing := int(level.read_text()) if level.exists() else 0):
            return []
        members = {
            x.name.removeprefix("dev-"): (x / "state").read_text()
            for x in sorted(device.glob("md/dev-*"))
        }
        failed = [name for name, state in members.items() if "faulty" in state]
        working = [name for name, state in members.items() if "in_sync" in state]
        total = (device / "md/raid_disks").read_text().strip()
        detail = f"{missing} of {total} disks are missing. {self._members(failed, working)}"
        return [_condition(subject, Failure.FAILS, detail, srs_on(device.name, srs))]

    def _check_pool(self, subject: str, device: Path, srs: Sequence[StorageConfig]) -> Findings:
        name, state = device.parent.name, device.read_text().strip()
        if state == "ONLINE":
            return []
        status = program_output(("zpool", "status", "-LP", name), timeout_s=TIMEOUT_S)
        members = {was or path: health for path, health, was in _ZFS_MEMBER.findall(status)}
        leaves = {Path(path).name: x for path, x in members.items() if path.startswith("/")}
        working = [leaf for leaf, health in leaves.items() if health == "ONLINE"]
        detail = f"ZFS reports {state}. {self._members([x for x in leaves if x not in working], working)}"
        return [_condition(subject, Failure.FAILS, detail, srs_on(name, srs, is_zfs_pool=True))]

    def _members(self, failed: Iterable[str], working: Iterable[str]) -> str:
        """Describe both groups, because a disk that is gone has no serial number any more."""

        def describe(name: str) -> str:
            device = (self.root / "sys/class/block" / name).resolve()
            return _describe(device.parent if (device / "partition").exists() else device)

        groups = {"Failed": [*map(describe, failed)], "Working": [*map(describe, working)]}
        return " ".join(f"{title}: {', '.join(x)}." for title, x in groups.items() if x)


def _probe(
    subject: str,
    check: Callable[[str, Path, Sequence[StorageConfig]], Findings],
    path: Path,
    srs: Sequence[StorageConfig],
    interval_rounds: int,
) -> Probe:
    return Probe(
        name=f"the {subject}, for {len(srs)} SRs",  # A new SR repeats the probe.
        dependency=Dependency.DISK,
        subjects=(subject,),
        check=partial(_threads.run, subject, check, subject, path, srs),
        interval_rounds=interval_rounds,
    )


def _check_disk(subject: str, device: Path, srs: Sequence[StorageConfig]) -> Findings:
    health, reason = read_health(device)
    if health in {Health.GOOD, Health.UNKNOWN}:
        return [] if health is Health.GOOD else None
    failure = Failure.FAILS if health is Health.FAILING else Failure.LOW
    return [_condition(subject, failure, f"{reason}.", srs_on(device.name, srs))]


def _describe(device: Path) -> str:
    serial = serial_of(device)
    return f"{device.name} with the serial number {serial}" if serial else device.name


def _condition(subject: str, failure: Failure, detail: str, srs: Sequence[str]) -> HostCondition:
    """Return a condition. The pool replaces the UUIDs of the SRs by their names."""
    stored = f"SRs on it: {', '.join(srs) or 'none'}."
    first, _, rest = detail.partition(". ")  # The pool cuts a long text.
    text = " ".join(filter(None, (f"{first.rstrip('.')}.", stored, rest)))
    return HostCondition(dependency=Dependency.DISK, failure=failure, subject=subject, detail=text)
