"""VM.complete_restore: gives a VM the data of its staging VM, and keeps the old data (I64).

Problem: the VM's disks may be damaged, gone or in a full SR, so that no snapshot can be taken.

Mechanism: one commit swaps the images of the VM's disks with those of the staged disks, which
become the disks of a new snapshot. No host touches an image. The snapshot is partial: a revert to
it leaves the VM's other disks alone. Only TPM state needs a host, in the steps before that commit:

    0. The guest shuts down, in a separate operation.
    1. A host copies the VM's TPM state for the snapshot.
    2. A host replaces the VM's TPM state atomically.

Safety: the operation locks both VMs and all these disks, so the checks at its acceptance remain
valid. If a host is lost in step 2, another one repeats it. Without one, the result is unknown, so
the swap is committed, which keeps the saved state, and the task fails.

A disk is recognized by its lineage. Reverts and moves change its UUID, and a later disk can have
its device number. Only a VM that was itself restored falls back to the number and the name. A disk
that was attached again is recognized by its number and the original's UUID in its `other_config`.
The original may still exist, and a restored pool would confuse equal lineages.

See docs/design/backups.md#restore-in-place.
"""

from dataclasses import replace
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.desired_state import keep_halted
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.calls import call
from pool_master.core.rules.confirmed_losses import Confirmed, assert_confirmed
from pool_master.core.rules.copying.derivation import renew_generation_id
from pool_master.core.rules.hardware.virtual_hardware import has_uefi
from pool_master.core.rules.hardware.vtpms import (
    assert_no_obsolete_vtpm_state,
    has_vtpm_state,
    hosts_with_vtpms,
    vtpm_sr_of,
)
from pool_master.core.rules.host_conditions import reachable_hosts
from pool_master.core.rules.lookup import vm_of
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.storage.disks import (
    assert_verified,
    disks_of,
    merge_error,
    srs_of_vm,
    vbds_of_vdi,
    vbds_of_vm,
)
from pool_master.core.schema.datamodel import StringMap, operation, query
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import vtpm_sr_config, vtpm_storage
from pool_master.core.storage.operations import (
    StorageSaga,
    accept_storage,
    choose_storage_host,
    fail_host_offline,
    task_succeeded,
)
from pool_master.core.storage.vdi import guard_unused_vdi
from pool_master.core.vm.cloning import new_vbd
from pool_master.core.vm.creation import created_vm, remove_vm
from pool_master.core.vm.in_place.planning import (
    assert_one_host,
    assert_restorable,
    describe_disk,
    disk_entry,
    entry,
    reason_to_skip,
    refusal,
    writes_entry,
)
from pool_master.core.vm.in_place.staging import is_complete
from pool_master.core.vm.shutdown import clean_shutdown, hard_shutdown
from pool_master.core.vm.snapshots import snapshot_records
from shared.backup.managed_state import RestoreEntry
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import CommandFailed, HostAction
from shared.protocol.storage import CopyVtpm, CreateDisks, StorageObservation
from shared.protocol.vtpm import DISKLESS_VTPM_COPY
from shared.xenapi.enums import PowerState, Quiescence, Role, VdiOperation, VmOperation
from shared.xenapi.errors import OperationNotAllowed, OtherOperationInProgress, VmBadPowerState
from shared.xenapi.refs import NULL_VDI, HostRef, VdiRef, VmRef, VtpmRef, derive, derive_ref

_SAVE_TPM: Final = 1
_REPEAT: Final = "Destroy the staging VM, and repeat the restore"


@call(query)
def preview_complete_restore(pool: Pool, staging: Vm) -> tuple[StringMap, ...]:
    """vmpool extension: return what VM.complete_restore would do, or fail if it cannot succeed.

    Each entry has a `kind`, a `text` and an `id`, which is empty if it needs no confirmation. The
    kinds are `replaced` and `added` for restored disks, `firmware` for TPM state and UEFI
    variables, and `writes`. The ID of the last one changes if the guest has run since the preview
    of the restore.
    """
    vm, disks = _validated(pool, staging)
    entries = []
    for new, old in disks.items():
        (vbd,) = vbds_of_vdi(pool, new if old == NULL_VDI else old)
        label = describe_disk(vbd.config.userdevice, pool.vdis[new].config.name_label)
        entries.append(
            entry(RestoreEntry.ADDED, label) if old == NULL_VDI else disk_entry(pool, vbd)
        )
    parts = {"the TPM state": staging.VTPMs, "the UEFI variables": _has_variables(vm, staging)}
    entries += [entry(RestoreEntry.FIRMWARE, text) for text in parts if parts[text]]
    return (*entries, writes_entry(vm, staging.ref))


@call(operation, operation=VmOperation.REVERTING, role=Role.POOL_OPERATOR, result=created_vm)
def complete_restore(
    pool: Pool, context: Context, staging: Vm, confirmed: Confirmed = None, *, force: bool = False
) -> list[ev.Event]:
    """vmpool extension: swap a staged restore into its VM, and return the snapshot of the old state.

    `staging` is the result of VM_backup.restore_in_place. `confirmed` has the IDs from a preview.
    The call is refused if it would replace another disk, or if the guest has run since.

    A running VM is shut down cleanly first, or powered off with `force`. It keeps its settings, its
    VIFs and the UUIDs of its disks, gets a new `generation_id`, and has `awaits_manual_start`. The
    staging VM is destroyed. A failure changes neither VM, except for that shutdown.

    The snapshot has the replaced disks, and any replaced TPM state. A revert to it leaves the VM's
    other disks as they are.
    """
    if created_vm(context) in pool.vms:
        return []
    vm, disks = _validated(pool, staging)
    refused = f"{vm.config.name_label} was not restored"
    assert_confirmed(preview_complete_restore(pool, staging), confirmed, refused)
    _assert_idle(pool, vm, staging, disks)
    arguments = args.Restore(staging=staging.ref, disks=disks)
    if vm.power_state is PowerState.HALTED and not staging.VTPMs:
        done = ev.TaskSucceeded(task=context.task, result=f"<value>{created_vm(context)}</value>")
        return [*_swap(pool, context, vm, arguments), done]
    shutdown: list[ev.Event] = []
    if vm.power_state is not PowerState.HALTED:
        stop = hard_shutdown if force else clean_shutdown
        label = f"VM.{stop.__name__}"
        shutdown = stop(
            pool, replace(context, command_id=f"{context.command_id}/shutdown", label=label), vm
        )
    sr = pool.vdis[next(iter(disks))].config.SR
    hosts = _tpm_hosts(pool, vm, staging) if staging.VTPMs else []
    host = hosts[0] if hosts else choose_storage_host(pool, sr, context)
    accepted = accept_storage(
        context, StorageTask.RESTORE, host=host, sr=sr, vm=vm.ref, arguments=arguments
    )
    return [*shutdown, accepted]


def _validated(pool: Pool, staging: Vm) -> tuple[Vm, dict[VdiRef, VdiRef]]:
    """Return the staging VM's target, and the disk that each staged disk replaces, or null."""
    if (staged := staging.staged_restore) is None or not is_complete(pool, staging):
        raise OperationNotAllowed(f"{staging.config.name_label} is not a complete staged restore")
    vm = vm_of(pool, VmRef(staged.VM))
    assert_restorable(vm)
    pairs = zip(staged.disks.split(","), staged.replaces.split(","), strict=True)
    disks = {VdiRef(new): VdiRef(old) for new, old in pairs}
    attached = {x.config.VDI: x.config.userdevice for x in disks_of(pool, staging)}
    is_used = staging.last_incarnation or any(len(vbds_of_vdi(pool, x)) != 1 for x in disks)
    if is_used or attached.keys() != disks.keys():
        raise refusal(vm, f"{staging.config.name_label} has been changed. {_REPEAT}")
    own = {x.config.VDI: x for x in disks_of(pool, vm)}
    taken = {x.config.userdevice for x in vbds_of_vm(pool, vm.ref)}
    for new, old in disks.items():
        if old == NULL_VDI:
            has_changed = attached[new] in taken
        else:
            is_named = bool(staged.devices)
            has_changed = old not in own or bool(reason_to_skip(pool, own[old], is_named=is_named))
        if has_changed:
            raise refusal(vm, f"its disk {attached[new]} has changed since the transfer. {_REPEAT}")
    srs = {old if old != NULL_VDI else new: pool.vdis[new].config.SR for new, old in disks.items()}
    assert_one_host(pool, vm, {str(ref): sr for ref, sr in srs.items()})
    if staging.VTPMs and not vm.VTPMs:
        raise refusal(vm, "it no longer has a TPM. Add one first")
    if staging.VTPMs and not _tpm_hosts(pool, vm, staging):
        raise refusal(
            vm,
            "no live and updated host can access its TPM state. Start those hosts or finish the "
            "update of the pool, or restore the disks individually",
        )
    return vm, disks


def _assert_idle(pool: Pool, vm: Vm, staging: Vm, disks: dict[VdiRef, VdiRef]) -> None:
    assert_vm_operation_allowed(vm, VmOperation.REVERTING)
    assert_vm_operation_allowed(staging, VmOperation.DESTROY)
    if error := merge_error(pool, [vm.ref]):
        raise error
    for vbd in disks_of(pool, vm):
        if operations := pool.operations_on(vbd.ref):
            raise OtherOperationInProgress(
                "VBD", vbd.ref, {x.task: x.operation for x in operations}
            )
    for new, old in disks.items():
        guard_unused_vdi(pool, pool.vdis[new], VdiOperation.CLONE)
        if (disk := pool.vdis.get(old)) is not None:
            assert_verified(pool, disk)
            if disk.current_operations:
                raise OtherOperationInProgress("VDI", old, disk.current_operations)
    if staging.VTPMs:
        assert_no_obsolete_vtpm_state(pool, vm)


def _tpm_hosts(pool: Pool, vm: Vm, staging: Vm) -> list[HostRef]:
    """Return the live hosts that can copy the staged TPM state to the VM."""
    own, staged = (
        hosts_with_vtpms(pool, srs_of_vm(pool, x.ref, with_media=False), vtpm_sr_of(pool, x))
        for x in (vm, staging)
    )
    able = [x for x in own if x in staged and DISKLESS_VTPM_COPY in pool.hosts[x].capabilities]
    return reachable_hosts(pool, able)


def _has_variables(vm: Vm, staging: Vm) -> bool:
    """Return whether the restore includes the UEFI variables."""
    staged = staging.staged_restore
    return has_uefi(vm.config) and staged is not None and not staged.devices


# --- the swap


def _swap(pool: Pool, context: Context, vm: Vm, arguments: args.Restore) -> list[ev.Event]:
    """Return the events that restore a halted VM. `context` has the command ID of the request."""
    identity, staging, draft = context.command_id, pool.vms[arguments.staging], Draft(pool, context)
    assert staging.staged_restore is not None
    saved = {old: new for new, old in arguments.disks.items() if old != NULL_VDI}
    added = [x.config for x in disks_of(pool, staging) if x.config.VDI not in saved.values()]
    point = staging.staged_restore.restore_point
    draft.add(*remove_vm(pool, context, staging))
    draft.add(*_create_snapshot(pool, context, vm, staging, saved))
    draft.add(*(sev.VdisSwapped(vdi=old, other=new) for old, new in saved.items()))
    for number, config in enumerate(added):
        draft.add(new_vbd(f"{identity}/added", number, with_changes(config, VM=vm.ref)))
    if lost := {x.userdevice for x in vm.lost_disks} & {x.userdevice for x in added}:
        draft.add(sev.VmDiskLossEnded(vm=vm.ref, userdevices=tuple(sorted(lost))))
    if _has_variables(vm, staging):
        variables = dict(staging.config.NVRAM)
        draft.add(ev.FieldSet(object_class="VM", ref=vm.ref, field="NVRAM", value=variables))
        draft.add(set_state(vm.ref, "unreported_incarnation", 0))  # An SR may have later variables.
    if staging.VTPMs and not has_vtpm_state(pool, vm):
        draft.add(vev.VtpmInitialized(vtpm=vm.VTPMs[0]))
    restored = ev.VmRestoredInPlace(
        vm=vm.ref, snapshot=created_vm(context), restore_point=point, disks=arguments.disks
    )
    stopped = keep_halted(pool, vm, "it was restored from a backup")
    return [*draft.events, *stopped, *renew_generation_id(vm, identity), restored]


def _create_snapshot(
    pool: Pool, context: Context, vm: Vm, staging: Vm, disks: dict[VdiRef, VdiRef]
) -> list[ev.Event]:
    """Return the events that create the snapshot, with `disks` in place of the VM's disks."""
    assert staging.staged_restore is not None
    identity, ref = context.command_id, created_vm(context)
    arguments = args.Snapshot(
        vm_operation=VmOperation.SNAPSHOT,
        new_vm=ref,
        new_name=f"before the restore of {staging.staged_restore.restore_point}",
        quiescence=Quiescence.HALTED,
    )
    events = snapshot_records(pool, vm, identity, arguments, disks)
    if staging.VTPMs:
        created = vev.VtpmCreated(
            vtpm=VtpmRef(derive_ref(identity, "VTPM")),
            uuid=derive(identity, "VTPM"),
            vm=ref,
            sr_uuid=vtpm_sr_of(pool, vm),
            has_state=has_vtpm_state(pool, vm),
        )
        events.append(created)
    return events


# --- the steps


def _parts(pool: Pool, pending: StorageOperationRecord) -> tuple[Vm, Vm, args.Restore]:
    assert isinstance(pending.arguments, args.Restore)
    return pool.vms[pending.vm], pool.vms[pending.arguments.staging], pending.arguments


def _request_context(pool: Pool, pending: StorageOperationRecord) -> Context:
    now, actor = datetime_from_us(pool.time_us), ev.Actor(ev.ActorKind.MASTER, pool.master)
    return Context(command_id=pending.identity, now=now, actor=actor, label="VM.complete_restore")


def continue_restore(pool: Pool, pending: StorageOperationRecord) -> list[ev.Event]:
    """Return the events that continue or fail a restore once its VM has no other operation."""
    vm, staging, _ = _parts(pool, pending)
    if len(vm.current_operations) > 1:
        return []
    if vm.power_state is not PowerState.HALTED:
        error = VmBadPowerState(vm.ref, expected=(PowerState.HALTED,), actual=vm.power_state)
        return [ev.TaskFailed(task=pending.task, error_info=tuple(error.description))]
    return [_next_step(pending)] if staging.VTPMs else _finish(pool, pending)


def _next_step(pending: StorageOperationRecord) -> sev.StorageOperationAdvanced:
    return sev.StorageOperationAdvanced(task=pending.task, step=pending.step + 1, vdi=pending.vdi)


def _finish(pool: Pool, pending: StorageOperationRecord) -> list[ev.Event]:
    (vm, _, arguments), context = _parts(pool, pending), _request_context(pool, pending)
    return [*_swap(pool, context, vm, arguments), task_succeeded(pending, created_vm(context))]


def _copy_tpm_action(pool: Pool, pending: StorageOperationRecord) -> HostAction:
    (vm, staging, _), host = _parts(pool, pending), pending.host
    if pending.step == _SAVE_TPM:
        # Lost state must not prevent the restore that brings it back.
        key = derive(pending.identity, "VTPM")
        copy = CopyVtpm(
            source=vm.uuid,
            target=derive(pending.identity, "VM"),
            source_storage=vtpm_storage(pool, vm, host),
            target_storage=vtpm_sr_config(pool, vtpm_sr_of(pool, vm), host, key),
        )
    else:
        copy = CopyVtpm(
            source=staging.uuid,
            target=vm.uuid,
            source_storage=vtpm_storage(pool, staging, host),
            target_storage=vtpm_storage(pool, vm, host),
            has_state=True,
            incarnation=vm.last_incarnation,
        )
    return CreateDisks(specs=(), vtpm=copy)


def _on_copied(
    pool: Pool, pending: StorageOperationRecord, _observed: StorageObservation, _context: Context
) -> list[ev.Event]:
    return [_next_step(pending)] if pending.step == _SAVE_TPM else _finish(pool, pending)


def _discard_saved_tpm(
    pool: Pool, pending: StorageOperationRecord, _failure: CommandFailed | None = None
) -> list[ev.Event]:
    """Return the events that delete the copy of step 1, which only a snapshot's record can locate."""
    (vm, staging, _), context = _parts(pool, pending), _request_context(pool, pending)
    draft = Draft(pool, context)
    draft.add(*_create_snapshot(pool, context, vm, staging, {}))
    return [*draft.events, *remove_vm(draft.pool, context, draft.pool.vms[created_vm(context)])]


def _on_host_lost(pool: Pool, pending: StorageOperationRecord) -> list[ev.Event]:
    vm, staging, _ = _parts(pool, pending)
    if pending.step <= _SAVE_TPM:
        saved = _discard_saved_tpm(pool, pending) if pending.step else []
        return [*saved, *fail_host_offline(pool, pending)]
    if hosts := [x for x in _tpm_hosts(pool, vm, staging) if x != pending.host]:
        return [with_changes(_next_step(pending), host=hosts[0])]
    error = OperationNotAllowed(
        f"the disks of {vm.config.name_label} were restored, but its host failed while it replaced "
        "the TPM state. When the host is back, repeat the restore, or revert to the new snapshot"
    )
    failed = ev.TaskFailed(task=pending.task, error_info=tuple(error.description))
    return [*_finish(pool, pending)[:-1], failed]


RESTORE: Final = StorageSaga(
    steps=(_copy_tpm_action,),
    on_success=_on_copied,
    on_failure=_discard_saved_tpm,
    on_host_lost=_on_host_lost,
)
