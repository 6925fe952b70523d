"""Recognizes the hosts and guests that a bug in QEMU's block pull can affect (ADR 140).

QEMU crashes if another tool reads disk statistics from libvirt at the end of a pull.
"""

import re
from collections.abc import Mapping
from datetime import timedelta
from typing import Final

from pool_master.core.rules.storage.merges import merges_in_flight
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.hardware.machine_types import parse_version
from shared.protocol.codec import datetime_from_us
from shared.xenapi.refs import VbdRef

PULL_CRASH_CAUSE: Final = (
    "QEMU before 10.0.10 can crash if another tool, such as `virsh domstats` or an exporter for "
    "libvirt, reads disk statistics during a live merge"
)
PULL_CRASH_ADVICE: Final = (
    "upgrade to Debian 13 with its updates; until then, stop such tools, or run `vmpool pool set "
    "live-pull=off` (see docs/how-to/monitoring.md)"
)
_FIRST_VERSION: Final = (6, 0, 0)
_FIXED_VERSION: Final = (10, 0, 10)
_VERSION: Final = re.compile(r"[0-9]{1,4}(\.[0-9]{1,4}){2}")
# A host can report the failure of a pull before the crash that has caused it.
_REPORT_DELAY_MAX: Final = timedelta(minutes=1)


def has_pull_bug(software_version: Mapping[str, str]) -> bool:
    """Return whether the QEMU of the host with this `software_version` has the bug."""
    found = _VERSION.match(software_version.get("hypervisor", ""))
    return found is not None and _FIRST_VERSION <= parse_version(found[0]) < _FIXED_VERSION


def describe_pull_crash(pool: Pool, vm: Vm) -> str:
    """Return sentences to append to a crash alert, or "" if the bug cannot be the cause."""
    host = pool.hosts.get(vm.resident_on)
    if host is None or not has_pull_bug(host.software_version) or not _was_pulling(pool, vm):
        return ""
    return f". A disk was being merged, and {PULL_CRASH_CAUSE}: {PULL_CRASH_ADVICE}"


def _was_pulling(pool: Pool, vm: Vm) -> bool:
    merges = (x.arguments for x in merges_in_flight(pool) if x.vm == vm.ref)
    if any(isinstance(x, args.Merge) and x.is_pull for x in merges):
        return True
    vbds = (pool.vbds[VbdRef(ref)] for ref in pool.linked_refs("VM.VBDs", vm.ref))
    disks = (pool.vdis.get(vbd.config.VDI) for vbd in vbds)
    parents = (pool.vdis.get(disk.parent) for disk in disks if disk)
    since = datetime_from_us(pool.time_us) - _REPORT_DELAY_MAX
    return any(x and x.merge_retry and x.merge_retry.ended_at >= since for x in parents)
