"""The new disks of a restore in place and their staging VM, until the swap or their cleanup (I64).

A job fills new disks while the VM keeps running. It then attaches them to a staging VM, which also
gets the backup's UEFI variables and TPM state, and never runs. All these objects belong to the
job's task. The pool deletes them if the task ends before the staging VM is complete, so a client
that dies leaves nothing behind. A complete one waits for swap.py for a limited time.
"""

from dataclasses import replace
from datetime import timedelta
from typing import Annotated, Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.devices import vbd as vbd_methods
from pool_master.core.devices import vtpm as vtpm_methods
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.storage_events import StorageOperationAccepted
from pool_master.core.rules.calls import call
from pool_master.core.rules.copying.adjustments import adjust_record
from pool_master.core.rules.lookup import vdi_of
from pool_master.core.rules.managed_state import owning_job, set_state
from pool_master.core.rules.storage.disks import vms_of_vdi
from pool_master.core.rules.storage.lineage import as_successor
from pool_master.core.schema.datamodel import (
    EMPTY_MAP,
    StringMap,
    command,
    operation,
    query,
    record_of,
    set_of,
)
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import VbdConfig, Vdi, VdiConfig
from pool_master.core.state.vm import PLAIN_CONFIG, Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.vdi import FORMAT_KEY, create_for_job, created_vdi
from pool_master.core.vm.creation import created_vm, new_vm, remove_vm
from pool_master.core.vm.in_place.planning import assert_restorable, refusal
from shared.backup.managed_state import OwningJob, StagedRestore, is_staging
from shared.xenapi.enums import JobPurpose, Role, VmOperation
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import NULL_VDI, TaskRef, VdiRef, VmRef, is_null
from shared.xenapi.vm_keys import STAGING_BLOCK

# A staging VM that is complete on a Friday night can still be swapped in on Monday.
STAGING_LIFETIME: Final = timedelta(days=3)
_BLOCKED: Final = (
    *(VmOperation.START, VmOperation.START_ON),
    *(VmOperation.SNAPSHOT, VmOperation.CLONE, VmOperation.COPY),
)
_VMS: Final = Index[Vm]("vms", lambda vm: vm.staged_restore is not None)
_DISKS: Final = Index[Vdi]("vdis", lambda vdi: is_staging(vdi.job) and not vdi.is_temporary)


@call(operation, role=Role.POOL_OPERATOR, result=created_vdi, errors=("SR_FULL",), of="VDI")
def create_for_restore(
    pool: Pool,
    context: Context,
    args: Annotated[VdiConfig, record_of("VDI")],
    job_id: str,
    replaces: VdiRef = NULL_VDI,
) -> list[ev.Event]:
    """vmpool extension: create an empty disk for VM.stage_restore, and return its reference.

    `job_id` is the UUID of a pending task, after whose end the pool deletes an unstaged disk. With
    `replaces`, the disk has the settings of that disk, except for the SR and the size.
    """
    old = None if is_null(replaces) else vdi_of(pool, replaces)
    if old is not None:
        is_moved = old.config.SR != args.SR
        kept = {k: x for k, x in old.config.sm_config.items() if not (is_moved and k == FORMAT_KEY)}
        size = args.virtual_size
        args = with_changes(
            old.config, SR=args.SR, virtual_size=size, sm_config=kept, read_only=False
        )
    job = _active_job(pool, job_id)
    (accepted,) = create_for_job(pool, context, args, job.purpose, job.id)
    assert isinstance(accepted, StorageOperationAccepted)
    return [with_changes(accepted, new_disks=(as_successor(accepted.new_disks[0], old),))]


@call(command, role=Role.POOL_OPERATOR, result=created_vm)
def stage_restore(
    pool: Pool,
    context: Context,
    self: Vm,
    job_id: str,
    *,
    restore_point: str,
    devices: tuple[str, ...],
    VBDs: Annotated[tuple[VbdConfig, ...], set_of(record_of("VBD"))],
    replaces: tuple[VdiRef, ...],
    NVRAM: StringMap = EMPTY_MAP,
    has_TPM: bool = False,
) -> list[ev.Event]:
    """vmpool extension: create and return the staging VM for a restore of this VM in place.

    `VBDs` have the filled disks from VDI.create_for_restore, and `replaces` has the VM's disk for
    each of them, or a null reference. `restore_point` and `devices` are those of the request. With
    `has_TPM`, the staging VM gets a VTPM, and is complete only after VTPM.set_contents.

    The pool deletes the staging VM with its disks after three days, or when the VM gets another
    one. To discard the restore earlier, destroy the staging VM.
    """
    if created_vm(context) in pool.vms:
        return []
    assert_restorable(self)
    job = _active_job(pool, job_id)
    if not VBDs or len(VBDs) != len(replaces) or any(vdi_of(pool, x.VDI).job != job for x in VBDs):
        raise InvalidValue("VBDs", "each needs a disk of the job, and an entry in replaces")
    name = self.config.name_label
    config = with_changes(
        PLAIN_CONFIG,
        name_label=f"{name} (staged restore)",
        name_description=f"The backup {restore_point[:40]}, until it replaces the disks of {name}",
        NVRAM=NVRAM,
        blocked_operations=dict.fromkeys(_BLOCKED, f"{STAGING_BLOCK} {name}"),
    )
    draft, created = Draft(pool, context), new_vm(context.command_id, config)
    draft.add(with_changes(created, job=job))
    for number, vbd in enumerate(VBDs):
        step = replace(context, command_id=f"{context.command_id}/VBD/{number}")
        drive, _ = adjust_record(draft.pool, step, "VBD", with_changes(vbd, VM=created.vm))
        attached = vbd_methods.create(draft.pool, step, drive)[0]
        draft.add(with_changes(attached, is_added=False))
    if has_TPM:
        draft.add(*vtpm_methods.create(draft.pool, context, draft.pool.vms[created.vm]))
    staged = StagedRestore(
        VM=self.ref,
        restore_point=restore_point[:40],
        devices=",".join(devices),
        disks=",".join(x.VDI for x in VBDs),
        replaces=",".join(NULL_VDI if is_null(x) else x for x in replaces),
        expires=(context.now + STAGING_LIFETIME).replace(microsecond=0),
    )
    if any(x.current_operations for x in staging_vms(pool, self.ref)):
        raise refusal(self, "another restore is being completed. Wait for its end")
    return [*draft.events, set_state(created.vm, "staged_restore", staged)]


@call(query)
def get_staging_VMs(pool: Pool, self: Vm) -> tuple[VmRef, ...]:
    """vmpool extension: return the complete staging VMs that wait to be swapped into this VM."""
    return tuple(x.ref for x in staging_vms(pool, self.ref) if is_complete(pool, x))


def _active_job(pool: Pool, job_id: str) -> OwningJob:
    job = owning_job(JobPurpose.STAGING, job_id)
    if not _is_active(pool, job):
        raise InvalidValue("job_id", job_id)
    return job


def _is_active(pool: Pool, job: OwningJob | None) -> bool:
    task = pool.tasks.get(TaskRef(pool.uuids.get(("task", job.id if job else ""), "")))
    return task is not None and not task.is_finished


def staging_vms(pool: Pool, vm: str) -> list[Vm]:
    """Return the staging VMs for the VM with this reference, the newest last."""
    return [x for x in _VMS.find(pool) if x.staged_restore and vm == x.staged_restore.VM]


def is_complete(pool: Pool, staging: Vm) -> bool:
    """Return whether a staging VM has all its data."""
    return all(pool.vtpms[ref].has_state for ref in staging.VTPMs)


def decide_staging_cleanup(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that delete the staging VMs and disks that no restore needs any more.

    A staging VM that a user has started or protected, and a disk of any other VM, become the user's.
    """
    events: list[ev.Event] = []
    for vm in (x for x in _VMS.find(pool) if not x.current_operations):
        if vm.last_incarnation or VmOperation.DESTROY in vm.config.blocked_operations:
            events += (set_state(vm.ref, field, None) for field in ("job", "staged_restore"))
        elif _is_obsolete(pool, vm, context):
            events += remove_vm(pool, context, vm)
    for disk in _DISKS.find(pool):
        owners = [pool.vms[ref] for ref in vms_of_vdi(pool, disk.ref)]
        if any(vm.job != disk.job for vm in owners):
            events.append(ev.FieldSet(object_class="VDI", ref=disk.ref, field="job", value=None))
        elif not (owners or _is_active(pool, disk.job)):
            field = "is_temporary"  # The garbage collection of storage/coalescing.py deletes it.
            events.append(ev.FieldSet(object_class="VDI", ref=disk.ref, field=field, value=True))
    return events


def _is_obsolete(pool: Pool, staging: Vm, context: Context) -> bool:
    staged = staging.staged_restore
    assert staged is not None
    if VmRef(staged.VM) not in pool.vms or context.now >= staged.expires:
        return True
    if not is_complete(pool, staging):
        return not _is_active(pool, staging.job)
    return [x for x in staging_vms(pool, staged.VM) if is_complete(pool, x)][-1].ref != staging.ref
