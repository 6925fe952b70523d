"""The replication controller: creates the periodic replicas that VM.replicate configures.

A VM on local storage needs a recent, consistent copy of its disks on another host, and creating
that copy must survive leader changes. For each replica, the controller takes a snapshot of all
disks at one instant, sends it (replica_builder.py), and deletes the objects that are no longer
needed. Each step is an ordinary operation, and the steps run one at a time. The VM's `replication`
field records the progress (state/protection/host_replication.py), so any leader can continue.

At most one replica per VM is in progress at a time. slots.py limits the replicas that each host
sends and receives.

Safety:

- A replica counts only after all its disks are complete. Until then, the previous replica and its
  base snapshot are kept (I25).
- A replica's timestamp is taken before its snapshot, so the reported data loss is an upper bound
  (I26).
"""

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.devices.vtpm import destroy_vtpms
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.storage_events import StorageOperationAccepted
from pool_master.core.protection.host_replication.configuration import INTERVAL_S_MIN, retry_time
from pool_master.core.protection.host_replication.replica_builder import (
    next_replica_step,
    replication_advanced,
)
from pool_master.core.protection.host_replication.slots import Slots
from pool_master.core.rules.clock import may_expire
from pool_master.core.rules.hardware.vtpms import has_local_vtpm
from pool_master.core.rules.host_conditions import Usage, blocking_condition
from pool_master.core.rules.internal_errors import contain_errors, step_of_vm
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.replica_queries import (
    choose_replica_sr,
    disks_to_preclone,
    has_replication,
    is_unchanged,
    replica_error,
    replica_space_error,
)
from pool_master.core.rules.storage.disks import disks_of, hosts_with_access, vbds_of_vdi, vdi_in
from pool_master.core.rules.storage.lineage import as_replica
from pool_master.core.rules.storage.lost_disks import lost_disk_error
from pool_master.core.rules.storage.merges import cancel_blocking_merges
from pool_master.core.rules.storage.own_disks import own_disks
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
    CopyingReplication,
    IdleReplication,
    PendingDeletion,
    Replication,
    StoppedReplication,
)
from pool_master.core.state.storage import Sr, StorageTask, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.operations import accept_storage, choose_storage_host
from pool_master.core.storage.vdi import cloned_disk, guard_vdi
from pool_master.core.storage.vdi import destroy as destroy_vdi
from pool_master.core.vm.creation import created_vm
from pool_master.core.vm.creation import destroy as destroy_vm
from pool_master.core.vm.snapshots import decide_snapshot
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.settings.definitions import REPLICATION_INTERVAL
from shared.xenapi.enums import PowerState, VdiOperation, VmOperation
from shared.xenapi.errors import (
    OperationBlocked,
    OtherOperationInProgress,
    ReportedError,
    SrFull,
    SrHasNoPbds,
    VdiInUse,
    XenApiError,
)
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_TASK,
    PbdRef,
    VdiRef,
    VmRef,
)

# The name of all replication tasks. Successful ones are removed early.
LABEL: Final = "VM.replicate"
# Limits the duration of one decision. Its events cause the next decision, which continues.
VMS_PER_DECISION_MAX: Final = 16
# How long the pool waits for the replica's host to return before it replicates to another host.
HOST_GRACE_PERIOD_S: Final = 600


def replicated_vms(pool: Pool) -> list[Vm]:
    """Return the VMs with a `replication` record, ordered by the start of their last replica."""
    return sorted(vms_where(pool, has_replication), key=_last_start)


def _last_start(vm: Vm) -> datetime:
    return vm.replication.started_at if isinstance(vm.replication, ActiveReplication) else EPOCH


def decide_replication(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events for the next step of each replication, including due replicas.

    If the pool replicates all VMs, the events may also enable replication for one more VM. At most
    VMS_PER_DECISION_MAX replications advance.
    """
    vms, enabled = replicated_vms(pool), _enable_pool_wide_replication(pool, context)
    if not (vms or enabled):
        return []
    draft = Draft(pool, context)
    draft.add(*enabled)
    slots, advanced = Slots(draft.pool, vms), 0
    for vm in vms:
        step = partial(_advance, draft.pool, vm, context, slots=slots)
        if events := contain_errors(draft.pool, step_of_vm("replication", vm), step):
            draft.add(*map(_as_transient, events))
            slots.update(vm.ref)
            if (advanced := advanced + 1) >= VMS_PER_DECISION_MAX:
                break
    return draft.events


def decide_reversals(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that reverse the replication of VMs that moved to their replica's SR.

    This runs before restarts are decided, because restarts and the failover plan depend on
    replicas. New replicas are started later, so a VM that must restart does not wait for its
    snapshot.
    """
    if not (vms := replicated_vms(pool)):
        return []
    draft = Draft(pool, context)
    for vm in vms:
        reverse = partial(_reverse_if_moved, draft.pool, vm, context.now)
        draft.add(*contain_errors(draft.pool, step_of_vm("replication", vm), reverse))
    return draft.events


def _enable_pool_wide_replication(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the event that replicates one more running VM, if the pool replicates all VMs.

    Only one randomly chosen VM is examined per call, so VMs that cannot be replicated cost little.
    """
    every_s = REPLICATION_INTERVAL.value_in(pool.record.other_config) if pool.pools else 0
    if every_s < INTERVAL_S_MIN:
        return []
    vms = [vm for vm in pool.vms.values() if vm.power_state is PowerState.RUNNING]
    unreplicated = [vm for vm in vms if vm.replication is None and not vm.is_control_domain]
    if not unreplicated:
        return []
    vm = unreplicated[int(len(unreplicated) * context.chance_at_this_time)]
    if (target := choose_replica_sr(pool, vm, NULL_HOST)) is None:
        return []
    replication = IdleReplication(
        sr=target.ref, every_s=every_s, ordered_at=context.now, is_anywhere=True
    )
    return [ev.VmReplicationConfigured(vm=vm.ref, replication=replication)]


def _as_transient(event: ev.Event) -> ev.Event:
    """Return the event, with a transient task if it begins a step."""
    is_step = isinstance(event, StorageOperationAccepted)
    return with_changes(event, is_transient=True) if is_step else event


def _advance(pool: Pool, vm: Vm, context: Context, *, slots: Slots) -> list[ev.Event]:
    """Return the events for the VM's next replication step, or those that record its failure.

    The result is empty while a step is in flight or a retry is delayed.

    If another operation blocks the step, the events cancel any merges that cause this, and no
    failure is recorded. Other errors delay the retry by backoff, except for an inaccessible SR.
    """
    replication = vm.replication
    assert replication is not None, "the caller passes only replicated VMs"
    vm_context = replace(context, command_id=f"{context.command_id}/{vm.ref}", label=LABEL)
    if replication.task in pool.operations or context.now < replication.not_before:
        return []
    if isinstance(replication, PendingDeletion) and _is_retained(pool, replication, context):
        return []
    try:
        if replication.task != NULL_TASK:
            _raise_if_task_failed(pool, replication)
            replication = replication.step_ended()
        return list(_next_step_events(pool, vm, replication, vm_context, slots=slots))
    except OtherOperationInProgress as error:
        return cancel_blocking_merges(pool, error)  # The step is retried shortly.
    except SrHasNoPbds:
        # No backoff applies, so the replication continues as soon as the replica's host is back.
        pbds = [pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", replication.sr)]
        names = ", ".join(pool.hosts[pbd.host].name_label for pbd in pbds) or "its host"
        waiting = replication.sr_unreachable(f"{names} does not respond")
        return [replication_advanced(vm, waiting)] if waiting != vm.replication else []
    except XenApiError as error:
        failed = replication.step_failed(error, retry_time(replication.attempts, context.now))
        return [replication_advanced(vm, failed)]


def _is_retained(pool: Pool, deletion: PendingDeletion, context: Context) -> bool:
    """Return whether the snapshot has a retention period that has not certainly ended (I34)."""
    end = deletion.retained_until
    return end != EPOCH and (context.now < end or not may_expire(pool, context))


def _raise_if_task_failed(pool: Pool, replication: Replication) -> None:
    """Raise the error of the last step's task, if it failed and the task still exists."""
    task = pool.tasks.get(replication.task)
    if task is not None and task.error_info:
        raise ReportedError(*task.error_info)


def _next_step_events(
    pool: Pool, vm: Vm, replication: Replication, context: Context, *, slots: Slots
) -> Iterator[ev.Event]:
    """Yield the events of the VM's next replication step, if there is one.

    Unused objects are deleted first. A replica is started or continued only if it gets a slot.

    Other steps end a stopped replication, choose a new SR, clone the last replica's disks in
    advance, or restart a replica whose snapshot is incomplete.
    """
    if ref := _next_unused(pool, replication):
        yield from _delete_unused(pool, vm, replication, ref, context)
    elif not isinstance(replication, ActiveReplication):
        # Inaccessible objects are deleted later. If the pool replicates all VMs, the record stays,
        # to remember that a user has excluded this VM.
        has_replica = (
            isinstance(replication, StoppedReplication) and replication.replica in pool.vms
        )
        if not (replication.unused or has_replica) and (
            not REPLICATION_INTERVAL.value_in(pool.record.other_config) or vm.is_a_snapshot
        ):
            yield replication_advanced(vm, None)
        else:
            yield from _clear_problem(vm, replication)
    elif (target := _replacement_sr(pool, vm, replication, context.now)) is not None:
        yield replication_advanced(vm, replication.redirected(target.ref))
    elif isinstance(replication, IdleReplication):
        is_due = _is_due(pool, vm, replication, context.now)
        if (uncloned := disks_to_preclone(pool, replication)) and not (
            is_due and replication.failure
        ):
            yield from _preclone_disk(pool, vm, replication, uncloned[0], context)
        elif is_due and slots.request(vm):
            yield from _start_replica(pool, vm, replication, context)
        elif not is_due:
            yield from _clear_problem(vm, replication)
    elif not slots.request(vm):
        pass
    elif (snapshot := _intact_snapshot(pool, replication)) is not None:
        yield from next_replica_step(pool, vm, replication, snapshot, context)
    else:
        # The snapshot failed, or a user has deleted part of it. Start the replica again.
        yield replication_advanced(vm, replication.copy_abandoned())


def _clear_problem(vm: Vm, replication: Replication) -> Iterator[ev.Event]:
    """Yield the event that clears the error of a failed deletion or clone, if there is one.

    Nothing is yielded while unused objects remain to be deleted.
    """
    if replication.failure and not replication.unused:
        yield replication_advanced(vm, replication.recovered())


def _replacement_sr(pool: Pool, vm: Vm, replication: ActiveReplication, now: datetime) -> Sr | None:
    """Return a new SR for the replicas if the automatically chosen SR is no longer usable.

    The result is None if the current SR should be kept, or if no other SR is suitable.

    The SR is replaced only after a failure, if it no longer exists, is full, or is unsuitable. An
    inaccessible SR is kept for HOST_GRACE_PERIOD_S.
    """
    if not replication.is_anywhere or replication.failure is None:
        return None
    sr = pool.srs.get(replication.sr)
    is_full = (
        replication.failure.code == SrFull.code and _intact_snapshot(pool, replication) is not None
    )
    if sr is None or is_full:
        pass
    elif _is_in_grace_period(pool, sr, now) or replica_error(pool, vm, sr) is None:
        return None
    target = choose_replica_sr(pool, vm, NULL_HOST)
    if target is None or target.ref == replication.sr:
        return None
    size = sum(disk.physical_utilisation for disk in _disks_in(pool, vm.ref))
    return None if replica_space_error(target, size) else target


def _is_in_grace_period(pool: Pool, sr: Sr, now: datetime) -> bool:
    """Return whether the SR has been inaccessible for less than HOST_GRACE_PERIOD_S.

    Its host may only be rebooting, and a full replica elsewhere costs more than waiting.
    """
    hosts = [pool.hosts[pool.pbds[PbdRef(ref)].host] for ref in pool.linked_refs("SR.PBDs", sr.ref)]
    since = [pool.host_metrics[host.metrics].last_updated for host in hosts]
    blocked = [
        blocking_condition(pool, x, Usage([sr.uuid])) for x in hosts_with_access(pool, [sr.ref])
    ]
    since += [datetime_from_us(condition.since_us) for condition in blocked if condition]
    is_inaccessible = all(blocked)
    return (
        is_inaccessible and max(since, default=EPOCH) + timedelta(seconds=HOST_GRACE_PERIOD_S) > now
    )


def _intact_snapshot(pool: Pool, replication: ActiveReplication) -> Vm | None:
    """Return the snapshot that is being replicated, or None if it is missing or incomplete."""
    if not isinstance(replication, CopyingReplication):
        return None
    snapshot = pool.vms.get(replication.snapshot)
    if snapshot is None or len(disks_of(pool, snapshot)) != replication.disks:
        return None
    vm = pool.vms.get(snapshot.snapshot_of, snapshot)
    return None if has_local_vtpm(pool, vm) and not snapshot.VTPMs else snapshot


def _is_due(pool: Pool, vm: Vm, replication: IdleReplication, now: datetime) -> bool:
    """Return whether a new replica is due after a reconfiguration or after the interval.

    The interval does not apply to a halted VM whose disks have not changed.
    """
    if replication.started_at < replication.ordered_at:  # Also if reconfigured during a replica.
        return True
    is_next = (
        replication.every_s
        and replication.started_at + timedelta(seconds=replication.every_s) <= now
    )
    return bool(is_next) and not is_unchanged(pool, vm, replication)


def _reverse_if_moved(pool: Pool, vm: Vm, now: datetime) -> list[ev.Event]:
    """Return the events that reverse the replication if the VM has moved to its replica's SR.

    The last replica and its base snapshot have the same content, so they swap roles, and only later
    changes have to be sent.

    The result is empty while the replication is busy or stopped, or if either snapshot no longer
    exists.
    """
    replication = vm.replication
    if not isinstance(replication, IdleReplication) or replication.task in pool.operations:
        return []
    last, base = pool.vms.get(replication.replica), pool.vms.get(replication.base)
    vm_srs = [disk.config.SR for disk in _disks_in(pool, vm.ref)]
    # The VM may also have disks in a shared SR, which have not moved.
    former_srs = [
        x.config.SR for x in _disks_in(pool, replication.base) if x.config.SR not in vm_srs
    ]
    if replication.sr not in vm_srs or last is None or base is None or not former_srs:
        return []
    # Until a newer replica exists, the VM fails over to the base if its new host dies. After a
    # failover, there is no replica whose place the base could take.
    moment = replication.snapshot_time
    promotion = (
        set_state(base.ref, "replicates", base.uuid),
        ev.FieldSet(object_class="VM", ref=base.ref, field="snapshot_time", value=moment),
    )
    return [
        set_state(last.ref, "replicates", ""),
        *(promotion if moment != EPOCH else ()),
        replication_advanced(vm, replication.swapped(former_srs[0], now)),
    ]


def _preclone_disk(
    pool: Pool, vm: Vm, replication: IdleReplication, copy: Vdi, context: Context
) -> Iterator[ev.Event]:
    """Yield the events that clone a disk of the last replica in advance, for the next replica.

    The disk and its clone then share a base image. If the VM migrates there, its disk shares it
    too.
    """
    clone = cloned_disk(pool, context, guard_vdi(pool, copy, VdiOperation.CLONE))
    # After a reversal, the replica's disk is itself a snapshot of the VM's disk.
    clone = as_replica(clone, pool.vdis.get(copy.snapshot_of, copy))
    host = choose_storage_host(pool, replication.sr, context)
    yield accept_storage(
        context, StorageTask.CLONE, host=host, sr=replication.sr, vdi=copy.ref, new_disks=(clone,)
    )
    yield replication_advanced(
        vm, replication.precloned(copy.ref, clone.vdi).step_started(context.task)
    )


def _start_replica(
    pool: Pool, vm: Vm, replication: IdleReplication, context: Context
) -> Iterator[ev.Event]:
    """Yield the events that take the snapshot for a new replica.

    If the VM has moved to the replica's SR, the events select another SR instead.

    Raises:
        XenApiError: the VM cannot be replicated to its SR, or the snapshot is refused.
    """
    if loss := lost_disk_error(vm):
        raise loss  # The last replica may have the only copy of that disk.
    disks = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
    has_moved = any(replication.sr == disk.config.SR for disk in disks)
    if has_moved and (target := choose_replica_sr(pool, vm, NULL_HOST)) is not None:
        # The VM is now in its replicas' SR, so they must go to another host.
        yield replication_advanced(vm, replication.displaced(target.ref, context.now))
        return
    if error := replica_error(pool, vm, pool.srs.get(replication.sr)):
        raise error
    yield from decide_snapshot(
        pool, context, vm, new_name=f"{vm.config.name_label}, for its replica"
    )
    # The snapshot is taken after this time, so the reported data loss is an upper bound (I26).
    started = replication.copy_started(created_vm(context), len(disks), context.now)
    yield replication_advanced(vm, started.step_started(context.task))


def _next_unused(pool: Pool, replication: Replication) -> str:
    """Return the reference of the next unused snapshot or disk to delete, or "".

    Inaccessible objects, such as those on a dead host, are skipped until they are accessible again.
    """
    for ref in replication.unused:
        srs = [disk.config.SR for disk in _deletable_disks(pool, ref)]
        if not srs or hosts_with_access(pool, srs):
            return ref
    return ""


def _disks_in(pool: Pool, ref: str) -> list[Vdi]:
    """Return the disks of the VM or snapshot `ref`, or the disk `ref` if no VM has it."""
    if (snapshot := pool.vms.get(VmRef(ref))) is not None:
        return [vdi_in(pool, vbd) for vbd in disks_of(pool, snapshot)]
    is_free = ref in pool.vdis and not vbds_of_vdi(pool, VdiRef(ref))
    return [pool.vdis[VdiRef(ref)]] if is_free else []


def _deletable_disks(pool: Pool, ref: str) -> list[Vdi]:
    """Return the disks that the snapshot `ref` owns, or the disk `ref` if no VM has it."""
    snapshot = pool.vms.get(VmRef(ref))
    return _disks_in(pool, ref) if snapshot is None else own_disks(pool, snapshot)


def _delete_unused(
    pool: Pool, vm: Vm, replication: Replication, ref: str, context: Context
) -> Iterator[ev.Event]:
    """Yield the events that delete an unused snapshot or disk, one disk per step.

    A disk that is in use, and a snapshot whose `destroy` is blocked, are left to their user.

    Raises:
        OtherOperationInProgress: `ref` may be the result of a snapshot that is still in flight,
            such as the one that a failover takes.
    """
    exists = ref in pool.vms or ref in pool.vdis
    if not exists and VmOperation.SNAPSHOT in vm.current_operations.values():
        raise OtherOperationInProgress("VM", vm.ref, vm.current_operations)
    snapshot = pool.vms.get(VmRef(ref))
    try:
        if disks := _deletable_disks(pool, ref):
            yield from destroy_vdi(pool, context, disks[0])
            if snapshot is not None:
                # The TPM state is deleted first, because only the disks identify its host.
                yield from destroy_vtpms(pool, snapshot)
            yield replication_advanced(vm, replication.step_started(context.task))
            return
        if snapshot is not None:
            yield from destroy_vm(pool, context, snapshot)
    except VdiInUse:
        pass
    except OperationBlocked:
        # A failover must not use, and thereby change, a snapshot that a user keeps.
        yield set_state(VmRef(ref), "replicates", "")
    yield replication_advanced(vm, replication.unused_deleted(ref))
