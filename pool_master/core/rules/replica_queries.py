"""Queries about VM replicas: which snapshots are replicas, their SRs, and failover targets.

A replica is a snapshot of a VM whose disks are stored on another host.
"""

from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import takewhile
from typing import Final, NamedTuple

from pool_master.core.log.events import Event
from pool_master.core.log.live_events import VmReplicationAdvanced
from pool_master.core.rules.access.managed_copies import managed_copy_with_disk
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.capacity.impairments import impairment_error, usage_of
from pool_master.core.rules.capacity.placement import eligible_hosts, host_error, requirements_of
from pool_master.core.rules.hardware.vtpms import has_local_vtpm, local_host_of, vtpm_error
from pool_master.core.rules.host_conditions import (
    Usage,
    blocking_condition,
    conditions_of,
    effect_of,
)
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.storage.disks import (
    LAYERS_MAX,
    can_access_sr,
    disks_of,
    hosts_with_access,
    layers_of,
    srs_of_vm,
    users_of,
    vbds_of_vdi,
    vdi_in,
)
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.units import format_size
from pool_master.core.state.derived import cached, vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
    ConfiguredReplication,
    CopyingReplication,
    IdleReplication,
    PendingDeletion,
    Replication,
    StoppedReplication,
)
from pool_master.core.state.protection.replication import AnyReplication, SiteReplication
from pool_master.core.state.storage import Sr, Vbd, Vdi
from pool_master.core.state.vm import Vm
from shared.settings.definitions import REPLICA_RETENTION
from shared.settings.ha_timeout import CLOCK_DRIFT, RECONNECT_MARGIN_S, timeout_of
from shared.storage.space_reserve import reserve_bytes
from shared.storage.sr_types import QCOW2
from shared.xenapi.enums import PowerState, SnapshotState, VbdMode
from shared.xenapi.errors import OperationNotAllowed, SrFull, SrHasNoPbds, VmIsTemplate, XenApiError
from shared.xenapi.refs import NULL_HOST, NULL_TASK, NULL_VM, HostRef, SrRef, VdiRef, VmRef, is_null
from shared.xenapi.vm_keys import FREE_FRACTION_MIN

# A host is declared dead about this long after its grace period. The margin covers the last lease
# and the time to stop the guests.
_LEASE_MARGIN_S: Final = 3


def is_replica(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM is a replica that was not used for a failover and is not being deleted.

    A replica's disks are not VDI snapshots. The exception is the snapshot that stayed on the former
    host when the VM moved to its replica. That snapshot names itself in `replicates`. A replica with
    a missing disk does not count.
    """
    replicated = vm.replicates
    if not vm.is_a_snapshot or not replicated:
        return False
    source = pool.vms.get(vm.snapshot_of)
    if source is not None and source.replication and vm.ref in source.replication.unused:
        return False  # Some of its disks may be gone.
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
    if any(disk.missing for disk in disks):
        return False
    return replicated == vm.uuid or not any(disk.is_a_snapshot for disk in disks)


def replicas_of(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the VM's replicas, newest first. A clock step preserves their order (apply/clock.py)."""
    snapshots = [pool.vms[VmRef(ref)] for ref in pool.linked_refs("VM.snapshots", vm.ref)]
    replicas = [each for each in snapshots if is_replica(pool, each)]
    return sorted(replicas, key=lambda each: each.snapshot_time, reverse=True)


def protecting_replicas(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the VM's replicas that the failover plan may use, newest first.

    They are the `usable_replicas`, unless the replication may exceed its RPO (`max_loss`).
    """
    replication = vm.replication
    if isinstance(replication, ConfiguredReplication) and _may_exceed_max_loss(pool, replication):
        return []
    return usable_replicas(pool, vm)


def usable_replicas(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the VM's replicas that a failover without an RPO could use, newest first.

    There are none if the replication is late. The replica of a stopped replication is excluded. A
    replica whose disk a guest uses blocks the failover, so it is excluded with all older ones.
    """
    if is_overdue(vm):
        return []
    unused = takewhile(lambda each: not _is_in_use(pool, each), replicas_of(pool, vm))
    return [each for each in unused if not is_stopped_replica(vm, each)]


def _is_in_use(pool: Pool, replica: Vm) -> bool:
    return any(users_of(pool, vdi_in(pool, vbd)) for vbd in disks_of(pool, replica))


def release_events(snapshot: Vm) -> list[Event]:
    """Return the events that make a managed snapshot an ordinary one, unless it is being deleted."""
    working = snapshot.working_snapshot
    if working is not None and working.state is SnapshotState.DELETING:
        return []
    empty = {"working_snapshot": None, "held_replica": None, "replicates": ""}
    return [set_state(snapshot.ref, x, empty[x]) for x in empty if getattr(snapshot, x)]


def replica_release_events(pool: Pool, vdi: VdiRef) -> list[Event]:
    """Return the events that make a replica on another host an ordinary snapshot, if it has `vdi`.

    They accompany the loss of that disk for every role. The failover plan would otherwise count on
    the replica, and a failover would start the VM without the disk.
    """
    copy = managed_copy_with_disk(pool, vdi)
    if copy is None or copy.snapshot_of not in pool.vms or not is_replica(pool, copy):
        return []
    return release_events(copy)


def is_overdue(vm: Vm) -> bool:
    """Return whether the VM's last replica on another host is too old for the failover plan."""
    return isinstance(vm.replication, ActiveReplication) and vm.replication.is_overdue


def is_stopped_replica(vm: Vm, replica: Vm) -> bool:
    """Return whether a replica remains from a stopped replication.

    Only an operator can fail over to such a replica.
    """
    replication = vm.replication
    return isinstance(replication, StoppedReplication) and replication.replica == replica.ref


def _may_exceed_max_loss(pool: Pool, replication: ConfiguredReplication) -> bool:
    """Return whether a failover may exceed the RPO (`max_loss`), and so need an operator.

    The data loss is counted until the host is declared dead.
    """
    return bool(
        replication.loss_s_max
    ) and not 0 < replication.every_s <= replication.loss_s_max - _detection_s(pool)


@cached
def _detection_s(pool: Pool) -> float:
    """Return the seconds until a failed host is declared dead. All replicated VMs share this."""
    timeout_s = timeout_of(pool.record.ha_configuration)
    return (timeout_s + RECONNECT_MARGIN_S) * (1 + CLOCK_DRIFT) + _LEASE_MARGIN_S


def failover_hosts(pool: Pool, vm: Vm) -> list[HostRef]:
    """Return the hosts on which the pool would restart the VM from a replica if its host failed.

    As in the failover itself (host_replication/failover.py), the newest usable replica is chosen.
    The result is empty if there is none, or if several live hosts can access the VM's own disks. A
    host with such access is never included, and free memory is ignored.
    """
    if not (replicas := protecting_replicas(pool, vm)):
        return []
    own = hosts_with_access(pool, [vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)])
    if len(own) > 1:
        return []
    found = ([x for x in hosts_for_replica(pool, vm, each) if x not in own] for each in replicas)
    return next(filter(None, found), [])


def hosts_for_replica(pool: Pool, vm: Vm, replica: Vm) -> list[HostRef]:
    """Return the hosts on which the VM could start from this replica, ignoring free memory."""
    return eligible_hosts(pool, vm, srs=srs_of_vm(pool, replica.ref))


def _vtpm_replica_error(pool: Pool, vm: Vm, sr: Sr) -> XenApiError | None:
    """Return why the VM's local TPM state cannot accompany a replica in this SR, or None."""
    if not has_local_vtpm(pool, vm):
        return None
    if (own := local_host_of(pool, vm)) == NULL_HOST:
        return OperationNotAllowed(
            "the VM's TPM state is stored on a host that has none of its disks; attach a disk there"
        )
    if sr.shared or can_access_sr(pool, own, sr.ref):
        return OperationNotAllowed(
            f"the VM's TPM state is stored on host {pool.hosts[own].name_label}, so its replica "
            "needs another host; choose a local SR of another host"
        )
    return vtpm_error(pool, vm, own, [sr.ref], "")


def other_vms_with_disk(pool: Pool, vbd: Vbd) -> list[Vm]:
    """Return the VMs that share the VBD's disk with the VBD's VM. Snapshots do not count."""
    others = (pool.vms[x.config.VM] for x in vbds_of_vdi(pool, vbd.config.VDI) if x.ref != vbd.ref)
    return [vm for vm in others if not vm.is_a_snapshot]


def shared_disk_error(pool: Pool, vm: Vm) -> OperationNotAllowed | None:
    """Return an error if the VM shares a writable disk, of which a failover would make two."""
    for vbd in disks_of(pool, vm):
        disk, others = vdi_in(pool, vbd), other_vms_with_disk(pool, vbd)
        if others and any(x.config.mode is VbdMode.RW for x in vbds_of_vdi(pool, disk.ref)):
            return OperationNotAllowed(
                f"{vm.config.name_label} shares the writable disk {disk.config.name_label} with "
                f"{others[0].config.name_label}, and a failover could give them different data; "
                f"detach it from one VM, as with `vmpool vm detach-disk {others[0].uuid} {disk.uuid}`"
            )
    return None


def replica_error(  # noqa: PLR0911 - one return per case
    pool: Pool, vm: Vm, sr: Sr | None
) -> XenApiError | None:
    """Return why the VM cannot be replicated to this SR and fail over to it, or None if it can.

    The SR must not be None, an ISO library, or the SR of one of the VM's disks. Some live host with
    access to it must be able to run the VM. Neither free memory nor free space is checked.
    """
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
    if vm.config.is_a_template and not vm.is_a_snapshot:
        return VmIsTemplate(vm.ref, "replicate")
    if vm.is_a_snapshot or not disks:
        return OperationNotAllowed("only VMs with disks can be replicated")
    if sr is None or type_of(sr).has_isos or sr.content_type == "iso":
        return OperationNotAllowed("replicas need an SR that can store VM disks")
    if any(sr.ref == disk.config.SR for disk in disks):
        return OperationNotAllowed(
            f"{sr_name(pool, sr)} already holds disks of this VM; choose another SR"
        )
    if error := shared_disk_error(pool, vm) or _vtpm_replica_error(pool, vm, sr):
        return error
    if not (hosts := hosts_with_access(pool, [sr.ref])):
        return SrHasNoPbds(sr.ref)
    needs = replace(
        requirements_of(pool, vm), srs=(sr.ref,), is_alone=True, ignores_conditions=True
    )
    errors = [
        host_error(pool, needs, host, is_memory_counted=False) or _blocked_error(pool, vm, host, sr)
        for host in hosts
    ]
    return None if None in errors else errors[0]


def _blocked_error(pool: Pool, vm: Vm, host: HostRef, sr: Sr) -> XenApiError | None:
    condition = blocking_condition(pool, host, Usage([sr.uuid]))
    return None if condition is None else impairment_error(pool, vm, host, condition)


def has_replication(vm: Vm) -> bool:
    """Return whether the VM has a `replication` record, in any state."""
    return vm.replication is not None


def choose_replica_sr(
    pool: Pool, vm: Vm, host: HostRef, *, ignores_shared_disks: bool = False
) -> Sr | None:
    """Return the suitable SR for the VM's replica that has the most free space per VM, or None.

    No host that can access the VM's own disks may have access to the SR. Unless `host` is null,
    that host must have access. The conditions of the hosts count first, and then whether the
    replica fits. Dividing by the VMs that an SR already receives spreads them over the hosts, each of
    which receives only a few replicas at a time.

    With `ignores_shared_disks`, access to a shared SR does not exclude a host, unless the VM runs
    there. Only a user's request sets this, because such a replica protects from the loss of that SR
    and not of a host.
    """
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
    own, size = [x.config.SR for x in disks], sum(x.physical_utilisation for x in disks)
    own = [sr for sr in own if not (ignores_shared_disks and pool.srs[sr].shared)]
    source_hosts = [host for host in pool.hosts if any(can_access_sr(pool, host, sr) for sr in own)]
    if vm.resident_on in pool.hosts and vm.resident_on != host:
        source_hosts.append(vm.resident_on)
    candidates = [
        sr
        for sr in pool.srs.values()
        if not any(can_access_sr(pool, other, sr.ref) for other in source_hosts)
        and (is_null(host) or can_access_sr(pool, host, sr.ref))
        and replica_error(pool, vm, sr) is None
    ]
    if len(candidates) <= 1:
        return next(iter(candidates), None)
    others = (x.replication for x in vms_where(pool, has_replication) if x.ref != vm.ref)
    received = Counter(x.sr for x in others if isinstance(x, ActiveReplication))

    def rank(sr: Sr) -> tuple[int, bool, int]:
        best, usage = hosts_with_access(pool, [sr.ref])[0], usage_of(pool, vm, [sr.ref])
        effect = max(map(effect_of, conditions_of(pool, best, usage)), default=0)
        share = (sr.physical_size - sr.physical_utilisation) // (1 + received[sr.ref])
        return -effect, replica_space_error(sr, size) is None, share

    return max(candidates, key=rank)


def _replica_reserve(sr: Sr) -> int:
    """Return the bytes that replicas leave free: the SR's reserve, and at least a tenth.

    Replicas arrive unattended and stay, so they must also leave space for merges and restores.

    See docs/design/storage.md#free-space.
    """
    reserve = reserve_bytes(sr.physical_size, sr.space_reserve)
    return max(reserve, int(FREE_FRACTION_MIN * sr.physical_size))


def replica_space_error(sr: Sr, needed: int) -> SrFull | None:
    """Return SR_FULL unless the SR can receive `needed` bytes of replica data, or else None.

    The SR must have twice that amount free, plus a reserve for the VMs that run on it. An SR of
    unknown size always passes.
    """
    free = sr.physical_size - sr.physical_utilisation - _replica_reserve(sr)
    # Incoming data is verified before it is written to the disk, so it needs twice its size.
    if sr.physical_size and 2 * needed > free:
        return SrFull(str(2 * needed), str(max(0, free)))
    return None


def is_disk_of_replica(pool: Pool, vdi: Vdi) -> bool:
    """Return whether the disk belongs to a replica of another pool's VM, not counting snapshots."""
    vms = [pool.vms.get(vbd.config.VM) for vbd in vbds_of_vdi(pool, vdi.ref)]
    return any(vm is not None and not vm.is_a_snapshot and source_of(vm) for vm in vms)


def replica_reserve_error(pool: Pool, ref: SrRef) -> OperationNotAllowed | None:
    """Return an error if the SR is too full to accept more replica data from other pools, or None."""
    sr = pool.srs.get(ref)
    if sr is None or replica_space_error(sr, 0) is None:
        return None
    free, reserve = max(0, sr.physical_size - sr.physical_utilisation), _replica_reserve(sr)
    limit = "its reserve" if reserve == sr.space_reserve else "a tenth of its capacity"
    amounts = f"{format_size(free)} free, {format_size(reserve)} reserved"
    return OperationNotAllowed(f"{sr_name(pool, sr)} has less than {limit} left ({amounts})")


def disks_to_preclone(pool: Pool, replication: ActiveReplication) -> list[Vdi]:
    """Return the disks of the last replica that still need a clone to start the next replica from.

    After the cloning, the disk and its clone share a base image. Only qcow2 disks in the
    replication's SR count, and only if they are not pristine and their chain is shorter than
    LAYERS_MAX.
    """
    copies = [pool.vdis[copy] for copy in replication.equal.values() if copy in pool.vdis]
    return [
        copy
        for copy in copies
        if not copy.is_pristine
        and (copy.config.SR, copy.format) == (replication.sr, QCOW2)
        and replication.ahead.get(copy.ref) not in pool.vdis
        and len(layers_of(pool, copy)) < LAYERS_MAX
    ]


def is_replication_busy(pool: Pool, replication: Replication) -> bool:
    """Return whether a replica is in progress or due immediately, or `disks_to_preclone` remain.

    Until those disks are cloned, the last replica is not ready for the VM to move to it. The result
    is false after a step has failed.
    """
    if replication.failure is not None:
        return False
    if isinstance(replication, CopyingReplication) or replication.task in pool.operations:
        return True
    return isinstance(replication, IdleReplication) and (
        replication.started_at < replication.ordered_at
        or bool(disks_to_preclone(pool, replication))
    )


class MatchingBases(NamedTuple):
    """Two images with equal content: the base of a VM's disk, and the base of its last replica."""

    source: VdiRef
    replica: VdiRef


def matching_bases(pool: Pool, vm: Vm, disk: Vdi) -> MatchingBases | None:
    """Return the equal base images of a disk and of its last replica, or None.

    They exist if the disk differs from that replica only by the guest's writes to the top image.
    The result is None while an operation runs on the replica's disk.
    """
    replication = vm.replication
    for ref, equal in (
        replication.equal.items() if isinstance(replication, ActiveReplication) else ()
    ):
        old, copy = pool.vdis.get(ref), pool.vdis.get(equal)
        if old is None or copy is None or old.parent != disk.parent:
            continue
        is_same_size = copy.config.virtual_size == disk.config.virtual_size
        is_built = all(x.is_pristine and x.parent in pool.vdis for x in (old, copy))
        if is_same_size and is_built and not copy.current_operations:
            return MatchingBases(old.parent, copy.parent)
    return None


def replica_cleanup(pool: Pool, vm: Vm) -> dict[VmRef, tuple[str, ...]]:
    """Return the snapshots and disks that the replication deletes after the VM is destroyed.

    Each key is a snapshot that records a `PendingDeletion`, and its value is the objects of that
    deletion, which end with the snapshot itself. The keys are the base snapshot (or else that of an
    unfinished replica) and the last replica. The first of them takes over the leftovers.
    """
    replication = vm.replication
    if not isinstance(replication, ConfiguredReplication):
        return {}
    base = replication.base if isinstance(replication, ActiveReplication) else NULL_VM
    first = next((VmRef(x) for x in (base, *replication.leftover_refs) if x in pool.vms), NULL_VM)
    refs = [ref for ref in (first, replication.replica) if ref in pool.vms]
    leftovers = tuple(x for x in replication.leftover_refs if x not in refs)
    return {ref: (*leftovers, ref) if ref == refs[0] else (ref,) for ref in refs}


def replica_cleanup_events(pool: Pool, vm: Vm, now: datetime) -> list[VmReplicationAdvanced]:
    """Return the events that schedule the `replica_cleanup` of a destroyed VM.

    The last replica is retained for the number of days that the pool's setting gives. The base
    snapshot and any unfinished replica are deleted immediately.
    """
    replication = vm.replication
    if not isinstance(replication, ConfiguredReplication):
        return []
    retention = timedelta(days=REPLICA_RETENTION.value_in(pool.record.other_config))
    events: list[VmReplicationAdvanced] = []
    for ref, unused in replica_cleanup(pool, vm).items():
        deletion = PendingDeletion(
            sr=replication.sr,
            task=NULL_TASK if events else replication.task,  # The first takes the running step.
            unused=unused,
            retained_until=now + retention if ref == replication.replica else now,
        )
        events.append(VmReplicationAdvanced(vm=ref, replication=deletion))
    return events


def is_unchanged(pool: Pool, vm: Vm, replication: AnyReplication) -> bool:
    """Return whether the VM is halted and its disks have not changed since the last replica.

    For a replication to another pool, the last replica must have been made while the VM was halted,
    after its last run and after the replication was last ordered.
    """
    if vm.power_state is not PowerState.HALTED:
        return False
    if isinstance(replication, SiteReplication):
        return (
            replication.halted_incarnation == vm.last_incarnation
            and replication.snapshot_time >= replication.ordered_at
        )
    if replication.base not in pool.vms:
        return False
    copied = {
        disk.parent
        for disk in (vdi_in(pool, x) for x in disks_of(pool, pool.vms[replication.base]))
    }
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
    return all(disk.is_pristine and disk.parent in copied for disk in disks)
