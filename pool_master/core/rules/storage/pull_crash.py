"""Recognizes and avoids the live pulls that a bug in QEMU can affect.

QEMU crashes if another tool reads disk statistics from libvirt at the end of a pull.

See docs/design/storage.md#merges.
"""

import re
from collections.abc import Mapping
from datetime import timedelta
from typing import Final

from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.rules.alerts import last_alert
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.storage.disks import LAYERS_MAX, layers_of
from pool_master.core.rules.storage.merges import MergePlan, merges_in_flight
from pool_master.core.state import arguments as args
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.hardware.machine_types import parse_version
from shared.protocol.codec import datetime_from_us
from shared.settings.definitions import LIVE_PULL
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import HostRef, VbdRef

PULL_CRASH_CAUSE: Final = (
    "QEMU before 10.0.10 can crash if another tool, such as `virsh domstats` or an exporter for "
    "libvirt, reads disk statistics during a live merge"
)
PULL_CRASH_ADVICE: Final = (
    "upgrade to Debian 13 with its updates; until then, stop such tools, or free space and run "
    "`vmpool pool set live-pull=auto` (see docs/how-to/monitoring.md)"
)
_FIRST_VERSION: Final = (6, 0, 0)
_FIXED_VERSION: Final = (10, 0, 10)
_VERSION: Final = re.compile(r"[0-9]{1,4}(\.[0-9]{1,4}){2}")
# A pull is due if less than this share of the SR would stay free beside it. SR_SPACE_LOW comes later.
FREE_SHARE_MIN: Final = 0.2
# A pull is due for a chain of this many images. DISK_CHAIN_TOO_DEEP comes later.
DEPTH_MAX: Final = LAYERS_MAX - 5
ALERT_INTERVAL: Final = timedelta(days=7)
# A host can report the failure of a pull before the crash that has caused it.
_REPORT_DELAY_MAX: Final = timedelta(minutes=1)


def has_pull_bug(software_version: Mapping[str, str]) -> bool:
    """Return whether the QEMU of the host with this `software_version` has the bug."""
    found = _VERSION.match(software_version.get("hypervisor", ""))
    return found is not None and _FIRST_VERSION <= parse_version(found[0]) < _FIXED_VERSION


def always_pulls(software_version: Mapping[str, str], settings: Mapping[str, str]) -> bool:
    """Return whether a host's guests pull the last image, given the pool's `other_config`."""
    setting = LIVE_PULL.value_in(settings)
    return setting == "on" or (setting == "auto" and not has_pull_bug(software_version))


def avoids_pulls(pool: Pool, host_ref: HostRef) -> bool:
    """Return whether the guests of a host pull an image only if `pull_reason` requires that."""
    host = pool.hosts.get(host_ref)
    return host is not None and not always_pulls(host.software_version, pool.record.other_config)


def pull_reason(pool: Pool, plan: MergePlan) -> str:
    """Return why a pull into a disk cannot wait until its VM is halted, or ""."""
    sr = pool.srs[plan.lower.config.SR]
    free = sr.physical_size - sr.physical_utilisation - plan.lower.physical_utilisation
    if free < FREE_SHARE_MIN * sr.physical_size:
        return "the SR is short of space"
    return "a chain is near its limit" if len(layers_of(pool, plan.upper)) >= DEPTH_MAX else ""


def risky_pull_alert(pool: Pool, plan: MergePlan, context: Context) -> list[Event]:
    """Return the alert about a pull on a host that avoids them, unless its SR has a recent one."""
    sr, kind = pool.srs[plan.lower.config.SR], catalog.DISK_MERGE_RISKY
    last = last_alert(pool, kind, sr.uuid)
    if last is not None and abs(context.now - last.timestamp) < ALERT_INTERVAL:
        return []
    text = (
        f"Running guests merge disks on {sr_name(pool, sr)}, because {pull_reason(pool, plan)}. "
        f"{PULL_CRASH_CAUSE}. Free space or delete snapshots, stop such tools, or upgrade to Debian "
        "13 with its updates."
    )
    identity = f"{context.command_id}/{kind}/{sr.uuid}"
    return [new_alert_event(identity, kind, text, cls=MessageClass.SR, obj_uuid=sr.uuid)]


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
