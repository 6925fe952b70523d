"""Updates the space usage of disks and SRs from the periodic reports of hosts.

Guests write to their disks between storage operations. A host is trusted only about the images of
its own guests, their SR, and its local SRs.

Decisions compare sizes with free space, so a change is recorded immediately only if it is large, or
if the SR has little free space. Smaller changes wait for a report with `is_refresh`, and the
smallest are never recorded.

Hosts report every 10 minutes, and refresh twice a day. A disk's change is recorded immediately at
1 GiB, at a doubling from 256 MiB on, at 1 % of the SR's free space, and for the final size after a
snapshot. An SR's change is recorded at 1 % of its free space. Changes below 16 MiB or 1 % are never
recorded. A disk's usage can be 1 GiB or 1 % too low, and a migration whose estimate was too low is
cancelled before it uses the reserve.

See docs/design/event-log.md#measurements.
"""

from collections.abc import Iterator
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.rules.sr_contents import local_srs_of
from pool_master.core.rules.storage.disks import disks_of, layers_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, Vdi
from shared.protocol.storage import DirectoryUsage
from shared.xenapi.refs import HostRef

CHANGE_BYTES_MIN: Final = 16 << 20
# A fraction of the previous usage.
CHANGE_SHARE_MIN: Final = 0.01
# A change of this fraction of the SR's free space does not wait.
FREE_SPACE_SHARE: Final = 0.01
# Nor does a change of a disk by its previous usage, which is limited to this range.
DISK_STEP_BYTES_MIN: Final = 256 << 20
DISK_STEP_BYTES_MAX: Final = 1 << 30


def decide_usage(pool: Pool, host: HostRef, usage: DirectoryUsage) -> list[ev.Event]:
    """Return the events for the images, and their SR, whose usage has changed significantly.

    Only the idle disks of the host's own guests and their backing images count. The SR is updated
    only if these images are all in one SR. A local SR has reports of its own.
    """
    vdis = {x.ref: x for x in _images_on(pool, host) if x.location in usage.images}.values()
    step = 0 if usage.is_refresh else FREE_SPACE_SHARE * (usage.size - usage.used)
    events: list[ev.Event] = [
        sev.VdiMeasured(vdi=vdi.ref, virtual_size=vdi.config.virtual_size, physical_utilisation=new)
        for vdi in vdis
        if _differs(
            vdi.physical_utilisation, new := usage.images[vdi.location], min(step, _step_of(vdi))
        )
    ]
    srs = [*dict.fromkeys(vdi.config.SR for vdi in vdis)]
    if usage.sr_uuid:
        srs = [x for x in local_srs_of(pool, host) if pool.srs[x].uuid == usage.sr_uuid]
    elif any(pool.srs[x].shared_space and not pool.srs[x].shared for x in srs):
        return events
    if len(srs) == 1 and _has_changed(pool.srs[srs[0]], usage, step):
        events.append(
            sev.SrMeasured(
                sr=srs[0],
                physical_size=usage.size,
                physical_utilisation=usage.used,
                shared_space=usage.shared_space if usage.sr_uuid else None,
            )
        )
    return events


def _has_changed(sr: Sr, usage: DirectoryUsage, step: float) -> bool:
    """Return whether the SR's usage, size or shared space has changed significantly.

    The size of a ZFS dataset shrinks, and its usage stays the same, while other datasets grow.
    """
    changes = [usage.used - sr.physical_utilisation, usage.size - sr.physical_size]
    if usage.sr_uuid and (space := usage.shared_space):
        if sr.shared_space is None or sr.shared_space.name != space.name:
            return usage.used >= 0
        # Under a quota, `step` can be tiny compared with the shared space.
        if _differs(sr.shared_space.free, space.free, 0):
            changes.append(space.free - sr.shared_space.free)
    used = sr.physical_utilisation
    return usage.used >= 0 and _differs(used, used + max(map(abs, changes)), step)


def _images_on(pool: Pool, host: HostRef) -> Iterator[Vdi]:
    """Yield the present and idle images in the chains of the idle disks of the host's guests."""
    vms = (pool.vms[ref] for ref in pool.residents_of(host))
    for vbd in (vbd for vm in vms if vm.resident_on == host for vbd in disks_of(pool, vm)):
        disk = pool.vdis.get(vbd.config.VDI)
        if disk is not None and not disk.current_operations:
            yield from (x for x in layers_of(pool, disk) if not (x.missing or x.current_operations))


def _step_of(vdi: Vdi) -> int:
    """Return the change in bytes that an image's recorded usage may lag behind.

    A backing image no longer grows, so it gets its final size with one event.
    """
    step = min(max(vdi.physical_utilisation, DISK_STEP_BYTES_MIN), DISK_STEP_BYTES_MAX)
    return step if vdi.managed else 0


def _differs(before: int, now: int, step: float) -> bool:
    return now >= 0 and abs(now - before) >= max(CHANGE_BYTES_MIN, CHANGE_SHARE_MIN * before, step)
