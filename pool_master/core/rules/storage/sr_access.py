"""The rule of storage fencing: which other hosts keep a host from using a volume now.

Problem: the end of a guest or of a lease does not end a host's writes. A write that the kernel has
queued reaches the LUN whenever a path returns, and a stale mapping writes into whichever volume has
its extents by then.

Mechanism: the event log records the volumes that each host may have mapped, and the holder of each
SR's metadata lock. The functions here list the records that conflict with a request. Starts,
restarts, imports, merges and deletions all depend on them, because a host maps, resizes or removes
a volume only with the leader's grant. The same holds for the RBD images that a host opens
(docs/design/leases-and-fencing.md#ceph).

Safety: a conflict ends only when its holder reports that it has let go, or has been fenced. No
function here reads a clock.

See docs/design/leases-and-fencing.md#shared-luns.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from pool_master.core.rules.storage.disks import held_vdis_of, layers_of, pbd_of, vbds_of_vm
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state import arguments as args
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.host import RecordedCondition
from pool_master.core.state.pool import Pool
from pool_master.core.state.sr_access import KeyState, SrAccess
from pool_master.core.state.storage import Pbd, StorageOperationRecord, Vdi
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.hardware.host_conditions import Dependency, Failure
from shared.protocol.sr_access import HEARTBEAT_VOLUME
from shared.storage.disk_names import boot_image
from shared.xenapi.refs import NULL_HOST, HostRef, SrRef, VdiRef

RELEASE_WAIT_MAX: Final = timedelta(seconds=10)
_NO_ACCESS: Final = (Failure.HANGS, Failure.FAILS)


class Conflict(NamedTuple):
    """Another host's use of a volume, or its metadata lock if `volume` is "".

    With `is_needed`, a guest or an operation on that host depends on the volume, so fencing the
    host would not free the volume.
    """

    holder: SrAccess
    volume: str = ""
    is_needed: bool = False


def claim_conflicts(pool: Pool, own: SrAccess, volumes: Mapping[str, bool]) -> list[Conflict]:
    """Return the conflicts that keep a host from mapping these volumes (I38).

    The values of `volumes` say whether the host will write. A writer conflicts with another writer,
    except in a live migration and on a sharable disk. A reader conflicts with a writer that no
    longer needs the volume, because that writer's last writes may still be in flight.
    """
    conflicts = []
    for holder in _others(pool, own):
        if any(name in holder.frees for name in volumes):
            conflicts.append(Conflict(holder))
        for name, writes in volumes.items():
            if not holder.volumes.get(name) or name == HEARTBEAT_VOLUME:
                continue
            is_used = is_needed(pool, holder, name)
            if not is_used or (writes and not _may_write_together(pool, own, holder, name)):
                conflicts.append(Conflict(holder, name, is_used))
    return conflicts


def lock_conflicts(pool: Pool, own: SrAccess, frees: Collection[str]) -> list[Conflict]:
    """Return the conflicts that keep a host from changing the SR's metadata (I39, I40).

    `frees` are the volumes that the change removes or resizes. Even a reader conflicts with that.
    """
    conflicts = []
    for holder in _others(pool, own):
        if holder.holds_lock:
            conflicts.append(Conflict(holder))
        mapped = (name for name in frees if name in holder.volumes)
        conflicts += [Conflict(holder, name, is_needed(pool, holder, name)) for name in mapped]
    return conflicts


def is_dead(pool: Pool, access: SrAccess) -> bool:
    """Return whether the record's host was declared dead or removed, or has booted again (I42)."""
    return pool.is_lost(access.host) or not is_current_boot(pool, access)


def may_fence(pool: Pool, conflict: Conflict) -> bool:
    """Return whether the holder's key may be revoked to end this conflict (I42).

    The holder must be dead, with one exception
    (docs/design/leases-and-fencing.md#a-live-host-loses-its-storage): it reports that it has no path
    to the LUN, and the volume belongs to a VM whose guest was confirmed as stopped after a storage
    loss.

    In Ceph, only the conflict's volume is revoked. The exception there is a host whose hypervisor
    is impaired, because it cannot find out that it has closed a volume that no guest needs.
    """
    holder = conflict.holder
    if is_dead(pool, holder):
        return True
    if holder.is_in_ceph:
        conditions = pool.hosts[holder.host].reported_conditions
        is_impaired = any(x.dependency is Dependency.HYPERVISOR for x in conditions)
        return is_impaired and not conflict.is_needed
    if not (conflict.volume and holder.is_preemptible) or conflict.is_needed:
        return False
    pbd = pbd_of(pool, SrRef(pool.uuids.get(("SR", holder.sr_uuid), "")), holder.host)
    if pbd is None or not has_no_path(pool, pbd):
        return False
    stopped = (x.vm for x in pool.restarts.values() if x.cause is RestartCause.STORAGE_LOST)
    return any(_has_volume(pool, pool.vms[x], conflict.volume) for x in stopped if x in pool.vms)


def awaits_release(pool: Pool, restart: Restart, now: datetime) -> bool:
    """Return whether a restart after a storage loss should wait for the old host to unmap a disk.

    An earlier claim would fence that host, and pause its other guests. Queued writes outlast the wait.
    """
    if restart.cause is not RestartCause.STORAGE_LOST or now >= restart.due_at + RELEASE_WAIT_MAX:
        return False
    holders = (x for records in pool.sr_access.values() for x in records if not is_dead(pool, x))
    volumes = (name for x in holders for name, writes in x.volumes.items() if writes)
    return any(_has_volume(pool, pool.vms[restart.vm], name) for name in volumes)


def storage_losses(pool: Pool, host: HostRef) -> list[RecordedCondition]:
    """Return the host's conditions about SRs that it cannot access. A full SR is not lost."""
    record = pool.hosts.get(host)
    reported = () if record is None else record.reported_conditions
    return [x for x in reported if x.dependency is Dependency.STORAGE and x.failure in _NO_ACCESS]


def has_no_path(pool: Pool, pbd: Pbd) -> bool:
    """Return whether the host reports that it cannot access a LUN, and that none of its paths works.

    Neither report is enough alone: requests can hang on paths that are up, and a new agent lists no
    paths until it has read them.
    """
    sr = pool.srs[pbd.SR]
    is_lost = any(x.subject == sr.uuid for x in storage_losses(pool, pbd.host))
    return is_lost and type_of(sr).needs_fencing and not any(pbd.paths.values())


def is_mapped_by_dead_host(pool: Pool, vdi: Vdi) -> bool:
    """Return whether the removal of a disk's volume would have to fence a dead host."""
    return any(
        vdi.location in each.volumes and each.state is not KeyState.FENCED and is_dead(pool, each)
        for each in pool.sr_access.get(pool.srs[vdi.config.SR].uuid, ())
        if not each.is_in_ceph
    )


def is_current_boot(pool: Pool, access: SrAccess) -> bool:
    """Return whether the record belongs to the boot that acts as its host now."""
    host = pool.hosts.get(access.host)
    return host is not None and host.machine.is_same_boot(access.boot_id)


def access_of(pool: Pool, sr_uuid: str, host: HostRef) -> SrAccess | None:
    """Return the record of the host's current boot in the SR, or None."""
    records = pool.sr_access.get(sr_uuid, ())
    return next((x for x in records if x.host == host and is_current_boot(pool, x)), None)


def lacks_reservations(pool: Pool, sr_uuid: str) -> bool:
    """Return whether a host has found that the SR's LUN has no persistent reservations."""
    return any(not (x.key or x.is_in_ceph) for x in pool.sr_access.get(sr_uuid, ()))


def unpreemptible_accesses(pool: Pool, host: HostRef) -> list[SrAccess]:
    """Return the host's unfenced records whose fencing needs a fence agent or an operator.

    The LUN of such a record has no reservations, or the host is still registering its key.
    """
    records = (x for each in pool.sr_access.values() for x in each if x.host == host)
    unfenced = (x for x in records if x.state is not KeyState.FENCED)
    return [x for x in unfenced if not (x.is_preemptible or x.is_in_ceph)]


def stale_volumes(
    pool: Pool, host: HostRef, access: SrAccess | None, active: Iterable[str]
) -> tuple[str, ...]:
    """Return the volumes of `active` that a host must unmap before it gets a new key (I43).

    The host retains the volumes of its own guests, unless the log has taken them from its record.
    Without a record, as after a restore of the log, only the volumes that are known to belong to
    those guests count.
    """
    guests = _guests_of(pool, host)
    own = frozenset(name for vm in guests for name in _volumes_of(pool, vm))
    disks = frozenset(vdi.location for vdi in pool.vdis.values())

    def is_retained(name: str) -> bool:
        is_own = name in own or any(vm.uuid in name for vm in guests)
        if access is None:
            return is_own
        # An operation in flight may have switched a guest to a volume that is not yet a disk.
        return name in access.volumes and (is_own or (bool(guests) and name not in disks))

    return tuple(x for x in active if x != HEARTBEAT_VOLUME and not is_retained(x))


def _others(pool: Pool, own: SrAccess) -> Iterator[SrAccess]:
    records = pool.sr_access.get(own.sr_uuid, ())
    return (x for x in records if (x.host, x.boot_id) != (own.host, own.boot_id))


def is_needed(pool: Pool, holder: SrAccess, name: str) -> bool:
    """Return whether a guest that may run on the holder, or an operation there, uses the volume."""
    if not is_current_boot(pool, holder):
        return False
    if any(_has_volume(pool, vm, name) for vm in _guests_of(pool, holder.host)):
        return True
    if pool.is_lost(holder.host):
        return False
    in_flight = pool.in_flight(StorageOperationRecord).values()
    operations = [x for x in in_flight if x.host == holder.host]
    is_new = any(disk.uuid in name for x in operations for disk in x.new_disks)
    return is_new or name in _chains(pool, (ref for x in operations for ref in _disks_of(x)))


def _may_write_together(pool: Pool, own: SrAccess, holder: SrAccess, name: str) -> bool:
    """Return whether both hosts may map a volume for writing that a guest of the holder uses.

    During a live migration, QEMU lets only one of the two hosts write
    (docs/design/migration.md#the-hand-over).
    """
    for vm in _guests_of(pool, holder.host):
        disks = (pool.vdis.get(vbd.config.VDI) for vbd in vbds_of_vm(pool, vm.ref))
        if any(x is not None and x.config.sharable and x.location == name for x in disks):
            return True
        for operation in pool.operations_of(vm):
            ends = (vm.resident_on, operation.host, operation.destination)
            is_between = (
                operation.destination != NULL_HOST and own.host in ends and holder.host in ends
            )
            if is_between and not pool.is_lost(holder.host) and _has_volume(pool, vm, name):
                return True
    return False


def _guests_of(pool: Pool, host: HostRef) -> list[Vm]:
    """Return the VMs that the host may be running, starting, sending or receiving."""
    operations = pool.in_flight(Operation).values()
    operated = (x.vm for x in operations if host in {x.host, x.destination})
    refs = dict.fromkeys((*pool.residents_of(host), *operated))
    found = (pool.vms.get(ref) for ref in refs if pool.may_run(ref, host))
    return [vm for vm in found if vm is not None and not vm.is_control_domain]


def _has_volume(pool: Pool, vm: Vm, name: str) -> bool:
    """Return whether the VM uses the volume. A TPM's volume has the VM's UUID in its name."""
    return vm.uuid in name or name in _volumes_of(pool, vm)


def _volumes_of(pool: Pool, vm: Vm) -> list[str]:
    """Return the names of the images in the chains of a VM's disks, and of their boot overlays."""
    refs = [*(vbd.config.VDI for vbd in vbds_of_vm(pool, vm.ref)), *held_vdis_of(pool, vm)]
    overlays = (boot_image(pool.vdis[ref].location) for ref in refs if ref in pool.vdis)
    return [*_chains(pool, refs), *overlays]


def _disks_of(operation: StorageOperationRecord) -> tuple[VdiRef, ...]:
    arguments = operation.arguments
    locked = arguments.locked if isinstance(arguments, args.Merge) else ()
    return (operation.vdi, *(new_disk.source for new_disk in operation.new_disks), *locked)


def _chains(pool: Pool, disks: Iterable[VdiRef]) -> list[str]:
    vdis = (pool.vdis[ref] for ref in disks if ref in pool.vdis)
    return [layer.location for vdi in vdis for layer in layers_of(pool, vdi)]
