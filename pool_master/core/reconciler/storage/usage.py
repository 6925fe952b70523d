"""Updates the space usage of disks and SRs from the periodic reports of hosts.

Guests write to their disks between storage operations. A host is trusted only about the disks of
its own guests and their SR. Small changes are not logged.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from shared.protocol.storage import DirectoryUsage
from shared.xenapi.refs import HostRef

CHANGE_BYTES_MIN: Final = 16 << 20
# A fraction of the previous usage.
CHANGE_SHARE_MIN: Final = 0.01


def decide_usage(pool: Pool, host: HostRef, usage: DirectoryUsage) -> list[ev.Event]:
    """Return the events for the disks, and their SR, whose usage has changed significantly.

    Only idle disks of the host's own guests count. The SR is updated only if these disks are all in
    one SR.
    """
    vdis = [
        x for x in pool.vdis.values() if x.location in usage.images and _is_used_on(pool, x, host)
    ]
    events: list[ev.Event] = [
        sev.VdiMeasured(vdi=vdi.ref, virtual_size=vdi.config.virtual_size, physical_utilisation=new)
        for vdi in vdis
        if _differs_significantly(vdi.physical_utilisation, new := usage.images[vdi.location])
    ]
    srs = [*dict.fromkeys(vdi.config.SR for vdi in vdis)]
    if len(srs) == 1 and _differs_significantly(pool.srs[srs[0]].physical_utilisation, usage.used):
        events.append(
            sev.SrMeasured(sr=srs[0], physical_size=usage.size, physical_utilisation=usage.used)
        )
    return events


def _is_used_on(pool: Pool, vdi: Vdi, host: HostRef) -> bool:
    """Return whether a guest of the host has the disk, and the disk is present and idle."""
    vms = (pool.vms.get(vbd.config.VM) for vbd in vbds_of_vdi(pool, vdi.ref))
    is_used = any(vm is not None and vm.resident_on == host for vm in vms)
    return is_used and not vdi.missing and not vdi.current_operations


def _differs_significantly(before: int, now: int) -> bool:
    return now >= 0 and abs(now - before) >= max(CHANGE_BYTES_MIN, CHANGE_SHARE_MIN * before)
