"""VM.revert: returns a VM to the state of one of its snapshots.

A VM that is not Halted is first shut down by a separate operation, after which `decide_reverts`
continues. If the snapshot includes the guest's memory, the VM ends up Suspended. The disks that the
revert replaces are deleted afterwards. Disks that were added or detached after the snapshot stay in
their SR. The VM's VBDs cannot change during a revert, so the checks at its acceptance remain valid.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from pool_master.core.devices.vtpm import abandon_vtpm_copy, reverted_vtpm_target, switch_vtpm
from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.ha.planner import is_protected
from pool_master.core.ha.settled_pool import expected_disks
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.protected_settings import (
    drop_forbidden,
    role_of_actor,
    role_of_task,
)
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.allowed.storage_operations import replaced_disk_error
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.calls import call
from pool_master.core.rules.confirmed_losses import Confirmed, assert_confirmed, loss_id
from pool_master.core.rules.copying.adjustments import label_with_device, report_adjustments
from pool_master.core.rules.copying.derivation import Derivation, apply_part_policies
from pool_master.core.rules.copying.inheritance import inherited_vbd, inherited_vifs
from pool_master.core.rules.device_limits import without_limit
from pool_master.core.rules.hardware.vtpms import (
    assert_no_obsolete_vtpm_state,
    has_local_vtpm,
    local_host_of,
)
from pool_master.core.rules.internal_errors import (
    contain_errors,
    fail_with_internal_error,
    operation_label,
)
from pool_master.core.rules.lookup import vm_of
from pool_master.core.rules.networks.address_conflicts import awaits_start, nic_change_error
from pool_master.core.rules.networks.security_groups import derived_vif
from pool_master.core.rules.networks.vifs import new_vif, nics_of, vifs_of
from pool_master.core.rules.sr_contents import ContentKind
from pool_master.core.rules.storage.deletion_protection import vbd_protection_error
from pool_master.core.rules.storage.disks import (
    assert_verified,
    disks_of,
    hosts_with_access,
    hosts_with_sr,
    inaccessible_media,
    merge_error,
    srs_of_vm,
    vbds_of_vdi,
    vbds_of_vm,
    vdi_in,
    vms_of_vdi,
)
from pool_master.core.rules.storage.lineage import as_successor
from pool_master.core.schema.adjustment import Adjustment
from pool_master.core.schema.datamodel import StringMap, operation, query
from pool_master.core.schema.ranges import clamp_record
from pool_master.core.state import arguments as args
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageOperationRecord, StorageTask, Vbd
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.operations import accept_storage, begin_storage
from pool_master.core.storage.vdi import cloned_disk, guard_unused_vdi
from pool_master.core.vm.checkpoints import copy_of_memory_image, domain_device_names
from pool_master.core.vm.cloning import new_vbd
from pool_master.core.vm.in_place.swap import continue_restore
from pool_master.core.vm.shutdown import hard_shutdown
from pool_master.core.vm.snapshots import host_for_disks
from shared.xenapi.enums import PowerState, Role, VdiOperation, VmOperation
from shared.xenapi.errors import OperationNotAllowed, TaskCancelled, VmBadPowerState, XenApiError
from shared.xenapi.refs import NULL_SR, VdiRef, VmRef
from shared.xenapi.start_blocks import find_conversion_block, with_conversion_block


@call(operation, operation=VmOperation.REVERT, role=Role.VM_POWER_ADMIN, errors=("SR_FULL",))
def revert(
    pool: Pool, context: Context, snapshot: Vm, confirmed: Confirmed = None
) -> list[ev.Event]:
    """Revert the snapshot's VM to the state that it had when the snapshot was taken.

    A VM that is not Halted is forcibly shut down first. After a revert to a checkpoint, the VM is
    Suspended, and resumes from the saved state, unless the checkpoint has lost a drive. The disks
    that the snapshot's disks replace are deleted. To keep such a disk, detach it before the revert.
    The call is refused if the snapshot has lost its copy of one of the VM's disks, or if it is a
    replica from another pool and the VM is not Halted. A CD that no host with these disks can
    access is ejected.

    The VM's other disks are detached, unless it has deletion protection, which refuses the call.
    `confirmed` is a vmpool extension: the IDs from VM.preview_revert. The call is refused if it would
    detach any other disk. Without `confirmed`, an alert names the detached disks. The snapshot from
    VM.complete_restore has only the replaced disks, and a revert to it keeps the others attached.

    The VM keeps its tags, folder, schedules and other policies, such as its allowed-hosts. It also
    keeps its VIFs if any of them is locked, the rate limits that an operator has set, and the
    settings that the caller may not set.

    The revert restores the other settings, the disks and the VIFs. The VM also keeps its name, its
    `blocked_operations`, and its settings for high availability, automatic starts, start order and
    monitoring. After a revert to a plain snapshot, it stays Halted. Its VBDs cannot be changed
    during the revert.

    The refusals for lost and protected disks are OPERATION_NOT_ALLOWED. So is a revert to a working
    snapshot that omits a disk which the VM excludes from backups.
    """
    # Until all new disks are complete, only the VM's power state changes.
    assert_revertible(pool, snapshot)
    vm = pool.vms[snapshot.snapshot_of]
    detached = preview_revert(pool, snapshot)
    assert_confirmed(detached, confirmed, f"{vm.config.name_label} was not reverted")
    why = "the snapshot lacks it. It is still in its SR"
    notes = [Adjustment(x["text"], why) for x in detached] if confirmed is None else []
    arguments = args.Revert(vm_operation=VmOperation.REVERTING, snapshot=snapshot.ref)
    return accept_revert(pool, context, arguments, notes)


@call(query)
def preview_revert(pool: Pool, snapshot: Vm) -> tuple[StringMap, ...]:
    """vmpool extension: return the disks that VM.revert would detach without replacing them.

    The entries are those of SR.preview_forget. If there are any, the call fails for a VM with
    deletion protection, as VM.revert does. It also fails for a replica from another pool while the
    VM is not Halted.
    """
    if not snapshot.is_a_snapshot or (vm := pool.vms.get(snapshot.snapshot_of)) is None:
        return ()
    _assert_halted_for_replica(vm, snapshot)
    own = (vdi_in(pool, vbd) for vbd in disks_of(pool, snapshot) if not vbd.is_added)
    replaced, kept, losses = {disk.snapshot_of for disk in own}, _kept_vbds(pool, vm, snapshot), []
    for vbd in (x for x in disks_of(pool, vm) if x.config.VDI not in replaced and x not in kept):
        disk = vdi_in(pool, vbd)
        text = f"the disk {disk.config.name_label} ({disk.uuid})"
        # The other pool must not be able to prevent a failover.
        if vbd_protection_error(pool, vbd) and not source_of(vm):
            raise OperationNotAllowed(
                f"{vm.config.name_label} has deletion protection, and a revert to "
                f"{snapshot.config.name_label} would detach {text}. Use a snapshot with that disk, "
                f"or first run `vmpool vm set {vm.uuid} --no-deletion-protection`"
            )
        identity = loss_id(ContentKind.DISK, disk.ref)
        losses.append(
            {"kind": ContentKind.DISK.value, "ref": disk.ref, "text": text, "id": identity}
        )
    return tuple(losses)


def _kept_vbds(pool: Pool, vm: Vm, snapshot: Vm) -> list[Vbd]:
    """Return the VBDs of the VM's disks that a revert to a partial snapshot leaves alone."""
    if not snapshot.is_partial:
        return []
    devices = {vbd.config.userdevice for vbd in vbds_of_vm(pool, snapshot.ref)}
    replaced = {vdi_in(pool, vbd).snapshot_of for vbd in disks_of(pool, snapshot)}
    others = (vbd for vbd in disks_of(pool, vm) if vbd.config.VDI not in replaced)
    return [vbd for vbd in others if vbd.config.userdevice not in devices]


def assert_revertible(pool: Pool, snapshot: Vm) -> None:
    """Raise a XenAPI error unless the state of the snapshot and of its VM allows a revert."""
    assert_vm_operation_allowed(snapshot, VmOperation.REVERT)
    vm = vm_of(pool, snapshot.snapshot_of)
    assert_vm_operation_allowed(vm, VmOperation.REVERTING)
    if error := merge_error(pool, [vm.ref]):
        raise error  # The old disks could not be deleted afterwards.
    _assert_no_disk_lost(pool, vm, snapshot)
    _assert_halted_for_replica(vm, snapshot)


def accept_revert(
    pool: Pool, context: Context, arguments: args.Revert, adjustments: Sequence[Adjustment] = ()
) -> list[ev.Event]:
    """Return the events that begin a permitted revert, and report `adjustments` in an alert."""
    snapshot = pool.vms[arguments.snapshot]
    vm, role = pool.vms[snapshot.snapshot_of], role_of_actor(context.actor)
    _check_addresses(pool, vm, snapshot)
    new_disks = _plan_disks(pool, vm, snapshot, context)
    if dropped := _unusable_memory(pool, snapshot, role):
        adjustments = [dropped, *adjustments]
    elif snapshot.power_state is PowerState.SUSPENDED:
        new_disks = (*new_disks, copy_of_memory_image(pool, snapshot, context, len(new_disks)))
    preceding_events: list[ev.Event] = [
        *report_adjustments(vm.uuid, vm.config.name_label, adjustments, context.command_id)
    ]
    if vm.power_state is not PowerState.HALTED:
        shutdown_id = f"{context.command_id}/shutdown"
        shutdown = replace(context, command_id=shutdown_id, label="VM.hard_shutdown")
        preceding_events += hard_shutdown(pool, shutdown, vm)
        arguments = with_changes(arguments, shutdown=shutdown.task)
    else:
        _check_failover_plan(pool, vm, snapshot, new_disks, context)
    if vm.power_state is PowerState.HALTED and not new_disks:
        done = ev.TaskSucceeded(task=context.task)
        return [
            *preceding_events,
            *_revert_records(pool, vm, snapshot, context.command_id, {}, role=role),
            done,
        ]
    host = host_for_disks(pool, vm, new_disks, context)
    if has_local_vtpm(pool, vm):
        assert_no_obsolete_vtpm_state(pool, vm, host)
    accepted = accept_storage(
        context,
        StorageTask.CLONE,
        host=host,
        sr=new_disks[0].config.SR if new_disks else NULL_SR,
        vm=vm.ref,
        new_disks=new_disks,
        arguments=arguments,
    )
    return [*preceding_events, accepted]


def _assert_no_disk_lost(pool: Pool, vm: Vm, snapshot: Vm) -> None:
    """Raise an error if the revert would detach a disk that the snapshot has lost or omitted."""
    saved = {vbd.config.userdevice for vbd in disks_of(pool, snapshot)}
    for vbd in disks_of(pool, vm):
        device = vbd.config.userdevice
        is_omitted = snapshot.working_snapshot is not None and vbd.config.exclude_from_backups
        if device not in saved and (is_omitted or device in snapshot.lost_devices):
            problem = "omits the excluded" if is_omitted else "has lost its"
            raise OperationNotAllowed(
                f"the snapshot {snapshot.config.name_label} {problem} disk {device}, so a revert "
                f"would leave {vm.config.name_label} without that disk. Use another snapshot, or "
                f"first detach the VM's disk {device} to revert the rest"
            )


def _assert_halted_for_replica(vm: Vm, snapshot: Vm) -> None:
    """Raise an error if the snapshot is a replica from another pool, and the VM is not Halted.

    A site failover reverts the VM before it starts it. The slower of two concurrent failovers would
    otherwise stop the guest, and discard its writes.
    """
    replica = snapshot.held_replica
    if replica is not None and replica.copied and vm.power_state is not PowerState.HALTED:
        raise OperationNotAllowed(
            f"{vm.config.name_label} has already failed over to this pool. A revert to the replica "
            f"{snapshot.config.name_label} would discard its writes since then. If you intend "
            "that, shut the VM down first"
        )


def _check_addresses(pool: Pool, vm: Vm, snapshot: Vm) -> None:
    """Raise an error if the pool would start the reverted VM with the address of another one."""
    if awaits_start(pool, vm) and snapshot.power_state is not PowerState.SUSPENDED:
        for vif in vifs_of(pool, snapshot.ref):
            if error := nic_change_error(pool, with_changes(vif.config, VM=vm.ref)):
                raise error


def _check_failover_plan(
    pool: Pool, vm: Vm, snapshot: Vm, new_disks: tuple[NewDisk, ...], context: Context
) -> None:
    """Raise an error if the halted VM is due for a restart, and its revert would break the plan."""
    if is_protected(vm) and snapshot.suspend_VDI not in (x.source for x in new_disks):
        disks, role = {x.source: x.vdi for x in new_disks}, role_of_actor(context.actor)
        reverted = _revert_records(pool, vm, snapshot, context.command_id, disks, role=role)
        guard_failover_plan(pool, [*expected_disks(new_disks), *reverted], context)


def _plan_disks(pool: Pool, vm: Vm, snapshot: Vm, context: Context) -> tuple[NewDisk, ...]:
    """Return the clones of the snapshot's disks, which succeed the VM's disks."""
    for vbd in disks_of(pool, vm):
        assert_verified(pool, vdi_in(pool, vbd))  # Its image would be deleted.
    saved = [vdi_in(pool, vbd) for vbd in disks_of(pool, snapshot)]
    return tuple(
        as_successor(
            cloned_disk(pool, context, guard_unused_vdi(pool, vdi, VdiOperation.CLONE), number),
            pool.vdis.get(vdi.snapshot_of),
        )
        for number, vdi in enumerate(saved)
    )


def _unusable_memory(pool: Pool, snapshot: Vm, role: Role) -> Adjustment | None:
    """Return why a revert must drop a checkpoint's memory, or None if it need not.

    The saved guest would open a lost drive by its old path, which is now a base image.
    """
    if snapshot.power_state is not PowerState.SUSPENDED:
        return None
    if snapshot.lost_drive:
        why = f"it needs the drive {snapshot.lost_drive}, which the checkpoint has lost"
    elif snapshot.saved_nics not in {None, nics_of(pool, snapshot.ref)}:
        why = "the checkpoint's VIFs have changed since it was taken"
    elif _has_other_vifs(pool, snapshot, role):
        why = "it would resume without the current VIF locks"
    else:
        return None
    result = "The VM is halted, and the checkpoint is unchanged"
    return Adjustment("The checkpoint's memory state", f"{why}. {result}")


def _restored_vifs(pool: Pool, snapshot: Vm, role: Role) -> list[tuple[Vif, list[Adjustment]]]:
    """Return the VIFs of a reverted VM, each with its adjustments.

    A VIF that the VM no longer has in its network gets that network's default security groups.
    """
    present = {(x.config.device, x.config.network) for x in vifs_of(pool, snapshot.snapshot_of)}
    restored = []
    for vif in inherited_vifs(pool, snapshot, role):
        is_new = (vif.config.device, vif.config.network) not in present
        config, notes = derived_vif(pool, vif.config, is_new=is_new)
        restored.append(
            (with_changes(vif, config=config), label_with_device(f"VIF {config.device}", notes))
        )
    return restored


def _has_other_vifs(pool: Pool, checkpoint: Vm, role: Role) -> bool:
    """Return whether the reverted VM's VIFs would differ from those in the memory image.

    Rate limits and security groups do not count, because a resume replaces them.
    """
    reverted = [vif for vif, _ in _restored_vifs(pool, checkpoint, role)]
    saved, restored = (
        [
            with_changes(without_limit(vif.config), VM=checkpoint.ref, security_groups=())
            for vif in vifs
        ]
        for vifs in (vifs_of(pool, checkpoint.ref), reverted)
    )
    return saved != restored


def decide_reverts(pool: Pool, _context: Context) -> list[ev.Event]:
    """Return the events that continue reverts and restores whose preceding shutdown has ended.

    A revert fails instead if it was cancelled, or if the VM is not Halted.
    """
    events: list[ev.Event] = []
    for pending in pool.in_flight(StorageOperationRecord).values():
        arguments = pending.arguments
        if not pending.awaits_shutdown:
            continue
        if not isinstance(arguments, args.Revert):
            proceed = partial(continue_restore, pool, pending)
        elif arguments.shutdown not in pool.operations:
            proceed = partial(_continue_after_shutdown, pool, pending, arguments.snapshot)
        else:
            continue
        label = operation_label(pool, pending)
        failed = partial(fail_with_internal_error, pending.task, label)
        events += contain_errors(pool, label, proceed, failed)
    return events


def _continue_after_shutdown(
    pool: Pool, pending: StorageOperationRecord, snapshot_ref: VmRef
) -> list[ev.Event]:
    """Return the events that continue a revert, or fail it if cancelled or the VM is not Halted.

    A revert without new disks is completed immediately.
    """
    task, vm, snapshot = pending.task, pool.vms[pending.vm], pool.vms[snapshot_ref]
    error: XenApiError | None = None
    if pending.is_cancelling:
        error = TaskCancelled(task)
    elif vm.power_state is not PowerState.HALTED:
        error = VmBadPowerState(vm.ref, expected=(PowerState.HALTED,), actual=vm.power_state)
    if error is not None:
        return [ev.TaskFailed(task=task, error_info=tuple(error.description))]
    if pending.new_disks:
        step = pending.step + 1
        return [sev.StorageOperationAdvanced(task=task, step=step, vdi=pending.vdi)]
    return [*complete_revert(pool, pending, vm, snapshot), ev.TaskSucceeded(task=task)]


def complete_revert(
    pool: Pool, operation: StorageOperationRecord, vm: Vm, snapshot: Vm
) -> list[ev.Event]:
    """Return the events that revert the VM and delete the replaced disks.

    All new disks must be complete. A replaced disk is kept if the VM no longer has a VBD for it, if
    another VM has one, if it cannot be destroyed now, or if its VBD in the snapshot is marked
    `is_added`. If the revert takes the VM to another host, its former host deletes its TPM state.
    """
    disks = {new_disk.source: new_disk.vdi for new_disk in operation.new_disks}
    role = role_of_task(pool, operation.task)
    events = _revert_records(pool, vm, snapshot, operation.identity, disks, role=role)
    former = local_host_of(pool, vm)
    if target := reverted_vtpm_target(pool, vm, snapshot):
        events += switch_vtpm(pool, vm, target, writer=former)
    elif has_local_vtpm(pool, vm) and snapshot.VTPMs and former != operation.host:
        events += abandon_vtpm_copy(pool, vm, "", writer=former)
    for number, source in enumerate(disks):
        old = pool.vdis.get(pool.vdis[source].snapshot_of)
        if old is None or any(vbd.is_added for vbd in _vbds_of_disk(pool, snapshot, source)):
            continue
        events.append(sev.VdiReplaced(vdi=old.ref, by=disks[source]))
        if vms_of_vdi(pool, old.ref) != {vm.ref}:
            events += _return_other_snapshots(pool, vm, old.ref)
            continue
        if replaced_disk_error(pool, old):
            continue
        # The disk may have moved out of the snapshot's SR.
        hosts = hosts_with_access(pool, [old.config.SR])
        identity = f"{operation.identity}/old/{number}"
        kind, sr = StorageTask.DESTROY, old.config.SR
        host = operation.host if operation.host in hosts else hosts[0]
        events.append(begin_storage(identity, "VDI.destroy", kind, host=host, sr=sr, vdi=old.ref))
    return events


def _return_other_snapshots(pool: Pool, vm: Vm, disk: VdiRef) -> list[ev.Event]:
    """Return the events that give a replaced disk back the snapshots that are not the VM's.

    VDI.revert of such a snapshot would otherwise overwrite the VM's new disk.
    """
    return [
        ev.FieldSet(object_class="VDI", ref=ref, field="snapshot_of", value=disk)
        for ref in pool.linked_refs("VDI.snapshots", disk)
        if all(pool.vms[x].snapshot_of != vm.ref for x in vms_of_vdi(pool, VdiRef(ref)))
    ]


def _vbds_of_disk(pool: Pool, vm: Vm, disk: VdiRef) -> list[Vbd]:
    return [vbd for vbd in vbds_of_vdi(pool, disk) if vm.ref == vbd.config.VM]


def _restore_vbds(
    pool: Pool, snapshot: Vm, identity: str, disks: dict[VdiRef, VdiRef], *, role: Role
) -> list[ev.Event]:
    """Return the events that give the VM the snapshot's VBDs, with the clones in `disks`.

    A CD is ejected if no host has both it and the disks, because the VM could not start. That is the
    case after the snapshot has moved away from the host of the CD's library.
    """
    srs = srs_of_vm(pool, snapshot.ref, with_media=False)
    hosts = [host for host in pool.hosts if all(host in hosts_with_sr(pool, sr) for sr in srs)]
    stranded = inaccessible_media(pool, snapshot.ref, hosts) if hosts else []
    events: list[ev.Event] = []
    for number, vbd in enumerate(vbds_of_vm(pool, snapshot.ref)):
        vdi = disks.get(vbd.config.VDI, vbd.config.VDI)
        restored = inherited_vbd(pool, snapshot, vbd.config, role)
        config = with_changes(restored, VM=snapshot.snapshot_of, VDI=vdi)
        events.append(created := new_vbd(identity, number, config))
        if vbd in stranded:
            events.append(sev.VbdEjected(vbd=created.vbd))
    return events


def _revert_records(
    pool: Pool, vm: Vm, snapshot: Vm, identity: str, disks: dict[VdiRef, VdiRef], *, role: Role
) -> list[ev.Event]:
    """Return the events that replace the VM's settings and devices with the snapshot's.

    For a checkpoint, they also give the VM the saved memory.

    Args:
        identity: the command ID from which the new references are derived.
        disks: maps the snapshot's disks to their clones for the VM.
        role: the caller's role. Settings that it may not change keep their current values, and an
            alert lists them.
    """
    current = vm.config
    config = with_changes(
        apply_part_policies(
            Derivation.REVERT,
            snapshot.config,
            pool=pool,
            identity=identity,
            name=current.name_label,
            own=current,
        ),
        is_a_template=current.is_a_template,
    )
    block = find_conversion_block(current.blocked_operations.values())
    if block is not None and block.snapshot == snapshot.uuid:
        unblocked = with_conversion_block(
            {str(k): v for k, v in current.blocked_operations.items()}, None
        )
        config = with_changes(
            config, blocked_operations={VmOperation(x): unblocked[x] for x in unblocked}
        )
    config, dropped = drop_forbidden(role, config, current)
    config, clamped = clamp_record("VM", config)
    adjustments = [*dropped, *clamped]
    if snapshot.suspend_VDI in disks:
        # As after VM.suspend, only a user may resume the VM.
        config = with_changes(config, ha_always_run=False)
    events: list[ev.Event] = [ev.VmReverted(vm=vm.ref, snapshot=snapshot.ref, config=config)]
    kept = _kept_vbds(pool, vm, snapshot)
    events += [sev.VbdDestroyed(vbd=x.ref) for x in vbds_of_vm(pool, vm.ref) if x not in kept]
    events += [nev.VifDestroyed(vif=vif.ref) for vif in vifs_of(pool, vm.ref)]
    events += _restore_vbds(pool, snapshot, identity, disks, role=role)
    vifs = []
    for vif, notes in _restored_vifs(pool, snapshot, role):
        restored = with_changes(vif.config, VM=vm.ref)
        vifs.append(new_vif(identity, restored, is_mac_generated=vif.MAC_autogenerated))
        adjustments += notes
    events += report_adjustments(vm.uuid, current.name_label, adjustments, f"{identity}/settings")
    if snapshot.suspend_VDI not in disks:
        return [*events, *vifs]
    memory = ev.VmMemoryImageSet(
        vm=vm.ref,
        vdi=disks[snapshot.suspend_VDI],
        cpu_flags=snapshot.last_boot_CPU_flags,
        devices=domain_device_names(pool, snapshot),
    )
    return [*events, *vifs, memory, *(nev.VifPlugged(vif=created.vif) for created in vifs)]
