"""The RTC offset with which a VM starts, and the recording of offsets that its guest sets.

The RTC behaves like a battery-backed one: once the guest has set it, only the guest changes it. The
pool must not shift it for daylight saving time. Windows does that itself, also at its first boot
after the change, so the clock would move twice (Microsoft KB 899855,
docs/design/guests.md#clocks-mtu-and-sleep).

`platform:localtime` supplies the offset only until the guest sets one. A change is lost if the
guest stops before an agent has seen it, or, in version 1 without an offset, while no agent runs.

After libvirt's event "resumed", the host corrects a wrong system clock, so no operation needs a
step for it. A guest with an offset of 15 minutes or more reads its RTC instead, unless it runs
Windows, because it would write the host's time to the RTC.
"""

from datetime import datetime

from pool_master.core.log import events as ev
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import VmConfig, platform_has
from shared.hardware.rtc import (
    LOCAL_TIME,
    TIME_OFFSET,
    RtcOffsetSeen,
    is_same_offset,
    normalize_offset,
)
from shared.protocol.requests.found_domains import HARDWARE
from shared.schedules.time_zones import utc_offset_s
from shared.xenapi.refs import HostRef


def platform_at_boot(pool: Pool, config: VmConfig, now: datetime) -> dict[str, str]:
    """Return `VM.platform` for a domain that boots at `now`.

    A VM with `localtime` and without a `timeoffset` gets the offset of the pool's time zone.
    """
    if not _follows_pool_zone(config):
        return config.platform
    return {**config.platform, TIME_OFFSET: str(utc_offset_s(now, pool.record.time_zone))}


def decide_rtc_offset(pool: Pool, host: HostRef, report: RtcOffsetSeen) -> list[ev.Event]:
    """Return the event that stores a guest's RTC offset for the next start on any host.

    The result is empty if the report is not from the VM's current domain, if the offset is
    unchanged, or if the clock of an adopted domain overrides `timeoffset`.
    """
    vm = pool.vm_of_uuid(report.vm_uuid)
    if vm is None or vm.incarnation != report.incarnation:
        return []
    # A migrated guest runs on its destination before the event log records the arrival.
    if host not in {vm.resident_on, vm.scheduled_to_be_resident_on}:
        return []
    offset_s = normalize_offset(report.offset_s)
    if "<clock" in vm.config.platform.get(HARDWARE, "") or _has_offset(vm.config, offset_s):
        return []
    key, value = TIME_OFFSET, str(offset_s)
    return [ev.MapKeySet(object_class="VM", ref=vm.ref, field="platform", key=key, value=value)]


def _follows_pool_zone(config: VmConfig) -> bool:
    return platform_has(config, LOCAL_TIME) and not config.platform.get(TIME_OFFSET)


def _has_offset(config: VmConfig, offset_s: int) -> bool:
    """Return whether every later start would give the RTC this offset."""
    try:
        stored_s = int(config.platform.get(TIME_OFFSET) or 0)
    except ValueError:  # An imported VM can have any text.
        return False
    return is_same_offset(stored_s, offset_s) and not _follows_pool_zone(config)
