"""VM.suspend, VM.resume and VM.resume_on: save and restore a guest's memory.

A memory image is valid only while the guest's disks are unchanged, so a guest must never both run
and have an image that can be resumed. The image is stored in a VDI or in the hosts'
suspend_directory. A resume has two steps: the host restores the domain paused, and then removes the
image and unpauses the guest.

Safety:

- The event log records Suspended only after the host has reported that the domain is gone.
- A restored domain stays paused until it is recorded in the event log. If the host dies before
  that, the image is still valid, because the guest has not written to any disk.
- Images are named by VM and incarnation, so a delayed command cannot remove a newer image.
"""

from functools import partial
from typing import Final

from pool_master.core.ha.desired_state import (
    decide_always_run_after_failure,
    decide_always_run_for_operation,
)
from pool_master.core.ha.overcommit import guard_failover_plan, place_within_plan
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.storage_events import VdiDestroyed
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.placement import boot_error, choose_host
from pool_master.core.rules.device_limits import attached_limits, without_unlimited
from pool_master.core.rules.domains import (
    is_current_target,
    is_domain_active,
    resumed_event,
    stale_domain_event,
)
from pool_master.core.rules.hardware.compatibility import compatibility_error
from pool_master.core.rules.networks.address_conflicts import conflict_error
from pool_master.core.rules.storage.disks import memory_image_of, merge_error
from pool_master.core.schema.datamodel import operation
from pool_master.core.state import arguments as args
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.storage.disk_configs import (
    incoming_vm_permit,
    saved_disks,
    storage_config,
    vtpm_storage,
)
from pool_master.core.storage.suspend_images import (
    delete_abandoned_image,
    delete_images,
    new_image,
    record_image_size,
    suspend_image_size,
)
from pool_master.core.vm.boot import BOOT_FAILURES
from pool_master.core.vm.operations import accept, advance_operation, host_for_operation
from pool_master.core.vm.saga import CommandResult, Saga, fail_on_host_loss
from shared.protocol.messages import (
    CommandFailed,
    CommitResume,
    DomainObservation,
    HostAction,
    ResumeDomain,
    SuspendDomain,
    image_name,
)
from shared.xenapi.enums import PowerState, Role, VmOperation
from shared.xenapi.errors import (
    OperationNotAllowed,
    VmHasNoSuspendVdi,
    VmIncompatibleWithThisHost,
    XenApiError,
)
from shared.xenapi.refs import NULL_VDI, HostRef


@call(
    operation,
    operation=VmOperation.SUSPEND,
    role=Role.VM_OPERATOR,
    errors=("VM_NO_SUSPEND_SR", "SR_SUSPEND_SPACE_INSUFFICIENT"),
)
def suspend(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Suspend the specified Running VM to disk.

    The memory image is stored in the first of `VM.suspend_SR`, `pool.suspend_image_SR`,
    `pool.default_SR` and `host.suspend_image_sr` that is file-based and plugged on the host. That
    SR needs `memory_static_max` × 1.26 + 100 MiB of free space, or the call fails with
    SR_SUSPEND_SPACE_INSUFFICIENT. If there is no such SR, the pool tries the SRs of the VM's disks,
    the host's other shared and local SRs, and the host's `suspend_directory`. If that is not
    configured either, the error is VM_NO_SUSPEND_SR.
    """
    kind = VmOperation.SUSPEND
    host = host_for_operation(pool, vm, kind)
    image = new_image(pool, vm, context)
    accepted = accept(
        vm,
        kind,
        context,
        host=host,
        arguments=args.Suspend(vdi=image[0].vdi if image else NULL_VDI),
    )
    return [*image, accepted, *decide_always_run_for_operation(vm, kind)]


@call(operation, operation=VmOperation.RESUME, role=Role.VM_OPERATOR, errors=BOOT_FAILURES)
def resume(pool: Pool, context: Context, vm: Vm, start_paused: bool, force: bool) -> list[ev.Event]:
    """Resume the specified Suspended VM. `force` skips the check of the host's CPU.

    The VM becomes Running or Paused, and its memory image is then deleted. The disks are checked
    and the host is chosen as in VM.start. Unless `force` is set, the host needs the CPU vendor, CPU
    features and machine type in `last_boot_CPU_flags`, and the GRUB image if that has booted the
    guest (VM_INCOMPATIBLE_WITH_THIS_HOST). A missing image is VM_HAS_NO_SUSPEND_VDI, and the VM
    stays Suspended.
    """
    if error := operation_error(vm, VmOperation.RESUME) or _resume_error(pool, vm):
        raise error
    _assert_no_conflict(pool, vm)
    incompatible_hosts = () if force else tuple(h for h in pool.hosts if cpu_error(pool, vm, h))

    def resume_on_host(host: HostRef) -> list[ev.Event]:
        accepted = _accept_resume(
            vm, VmOperation.RESUME, context, host=host, is_paused=start_paused
        )
        return guard_failover_plan(
            pool, [accepted, *decide_always_run_for_operation(vm, VmOperation.RESUME)], context
        )

    choose = partial(choose_host, pool, vm, context.chance, without=incompatible_hosts)
    return place_within_plan(choose, resume_on_host)


@call(operation, operation=VmOperation.RESUME_ON, role=Role.VM_POWER_ADMIN, errors=BOOT_FAILURES)
def resume_on(
    pool: Pool, context: Context, vm: Vm, host: Host, *, start_paused: bool, force: bool
) -> list[ev.Event]:
    """Resume the specified Suspended VM on a particular host.

    The host must meet the requirements of VM.resume.
    """
    events = accept_resume_on(pool, context, vm, host, is_paused=start_paused, force=force)
    _assert_no_conflict(pool, vm)
    return events


def _assert_no_conflict(pool: Pool, vm: Vm) -> None:
    if error := conflict_error(pool, vm):
        raise error


def accept_resume_on(
    pool: Pool, context: Context, vm: Vm, host: Host, *, is_paused: bool, force: bool
) -> list[ev.Event]:
    """Validate VM.resume_on, and return its events. The failover plan is not checked.

    `force` skips the check of the host's CPU and QEMU version.

    The events accept the resume and, for the restart priority `restart`, set `ha_always_run`.

    Raises:
        XenApiError: the VM cannot resume on this host.
    """
    if error := operation_error(vm, VmOperation.RESUME_ON) or _resume_error(pool, vm):
        raise error
    error = boot_error(pool, vm, host.ref)
    if error is None and not force:
        error = cpu_error(pool, vm, host.ref)
    if error is not None:
        raise error
    accepted = _accept_resume(
        vm, VmOperation.RESUME_ON, context, host=host.ref, is_paused=is_paused
    )
    return [accepted, *decide_always_run_for_operation(vm, VmOperation.RESUME_ON)]


def lost_drive_error(vm: Vm) -> XenApiError | None:
    """Return an error if a suspended VM has lost a drive, so that its guest must not run again."""
    if not vm.lost_drive:
        return None
    return OperationNotAllowed(
        f"the saved guest needs the drive {vm.lost_drive}, which {vm.config.name_label} has "
        f"lost. Discard the guest with `vmpool vm stop {vm.uuid} --force`, and start the VM"
    )


def _resume_error(pool: Pool, vm: Vm) -> XenApiError | None:
    """Return an error if the VM has no memory image, has lost a drive, or a merge blocks it."""
    if error := lost_drive_error(vm):
        return error
    has_image = vm.suspend_image or vm.suspend_VDI in pool.vdis
    return merge_error(pool, [vm.ref]) if has_image else VmHasNoSuspendVdi(vm.ref)


def _accept_resume(
    vm: Vm, kind: VmOperation, context: Context, *, host: HostRef, is_paused: bool
) -> ev.OperationAccepted:
    arguments = args.Resume(start_paused=is_paused, image=vm.suspend_image, vdi=vm.suspend_VDI)
    incarnation = vm.last_incarnation + 1
    return accept(vm, kind, context, host=host, incarnation=incarnation, arguments=arguments)


def cpu_error(pool: Pool, vm: Vm, host: HostRef) -> XenApiError | None:
    """Return an error if the host's CPU or QEMU cannot resume the suspended guest, or None.

    The host needs the CPU vendor, CPU features and machine type that the VM was booted with.
    """
    record = pool.hosts[host]
    if vm.last_boot_CPU_flags.get("vendor", "") != record.cpu_info.get("vendor", ""):
        return VmIncompatibleWithThisHost(vm.ref, host, "CPUs of different vendors")
    return compatibility_error(vm, record)


# --- Steps of an accepted suspend


def _save_action(pool: Pool, operation: Operation, vm: Vm) -> HostAction:
    """Return the action that saves the guest's memory to its VDI or to the suspend_directory."""
    vdi = pool.vdis.get(memory_image_of(operation))
    if vdi is None:
        return SuspendDomain(image=image_name(vm.uuid, operation.incarnation))
    storage = storage_config(pool, vdi.config.SR, operation.host)
    return SuspendDomain(
        image=vdi.location, storage=storage, required_bytes=suspend_image_size(vm) if storage else 0
    )


def _on_suspend_success(
    operation: Operation, vm: Vm, _observation: DomainObservation | None
) -> list[ev.Event]:
    if not is_current_target(operation, vm):
        return []
    vdi = memory_image_of(operation)
    if vdi != NULL_VDI:
        return [ev.VmSuspended(vm=vm.ref, vdi=vdi)]
    return [ev.VmSuspended(vm=vm.ref, image=image_name(vm.uuid, operation.incarnation))]


def _clean_up_suspend(
    pool: Pool, operation: Operation, _vm: Vm, result: CommandResult, effect: list[ev.Event]
) -> list[ev.Event]:
    """Return the events that record the image VDI's size, or delete it if the suspend failed."""
    vdi = pool.vdis.get(memory_image_of(operation))
    if vdi is None:
        return []
    if any(isinstance(event, ev.VmSuspended) for event in effect):
        return record_image_size(vdi, result)
    if isinstance(result, CommandFailed):
        return [VdiDestroyed(vdi=vdi.ref)]  # The host has deleted the partial image.
    return delete_images(pool, [vdi.ref], operation.task)


def _suspend_host_lost(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    return fail_on_host_loss(pool, operation, vm, *delete_abandoned_image(pool, operation, vm))


SUSPEND: Final = Saga(
    operations=(VmOperation.SUSPEND,),
    steps=(_save_action,),
    effect=_on_suspend_success,
    cleanup=_clean_up_suspend,
    on_host_lost=_suspend_host_lost,
)


# --- Steps of an accepted resume

STEP_RESTORE: Final = 0


def _restore_action(pool: Pool, operation: Operation, vm: Vm) -> HostAction:
    """Return the first action of a resume, which restores the domain paused."""
    assert isinstance(operation.arguments, args.Resume)
    vdi = pool.vdis.get(operation.arguments.vdi)
    return ResumeDomain(
        image=operation.arguments.image if vdi is None else vdi.location,
        storage=None if vdi is None else storage_config(pool, vdi.config.SR, operation.host),
        disks=saved_disks(pool, vm.ref, operation.host),
        limits=without_unlimited(attached_limits(pool, vm.ref)),
        own=incoming_vm_permit(pool, vm, operation.host),
        vtpm_storage=vtpm_storage(pool, vm, operation.host),
    )


def _handle_restore_result(
    _pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events that record a restored domain and advance to the second step.

    The result is empty for the second step, for a failed command, and if no active domain was
    restored for a Suspended VM.
    """
    observation = result.observation
    if operation.step != STEP_RESTORE or isinstance(result, CommandFailed) or observation is None:
        return []
    if vm.power_state is not PowerState.SUSPENDED or not is_domain_active(observation):
        return []
    return [
        resumed_event(vm, operation.host, observation),
        advance_operation(operation, operation.host),
    ]


def _commit_action(_pool: Pool, operation: Operation, _vm: Vm) -> HostAction:
    """Return the second action of a resume, which removes the image and runs the guest."""
    assert isinstance(operation.arguments, args.Resume)
    image, is_paused = operation.arguments.image, operation.arguments.start_paused
    return CommitResume(image=image, start_paused=is_paused)


def _clean_up_resume(
    pool: Pool, operation: Operation, vm: Vm, _result: CommandResult, effect: list[ev.Event]
) -> list[ev.Event]:
    """Return the events that delete the image VDI, unless the VM is still suspended to it."""
    vdi = memory_image_of(operation)
    is_resumed = any(isinstance(event, ev.VmResumed) for event in effect)
    is_needed = vm.suspend_VDI == vdi and not is_resumed
    return [] if is_needed else delete_images(pool, [vdi], operation.task)


def _resume_host_lost(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    cleanup = [
        *delete_abandoned_image(pool, operation, vm),
        *decide_always_run_after_failure(pool, operation, vm, is_gone=False),
    ]
    if operation.step == STEP_RESTORE:
        cleanup.append(stale_domain_event(operation, vm))
    return fail_on_host_loss(pool, operation, vm, *cleanup)


RESUME: Final = Saga(
    operations=(VmOperation.RESUME, VmOperation.RESUME_ON),
    steps=(_restore_action, _commit_action),
    on_result=_handle_restore_result,
    cleanup=_clean_up_resume,
    on_host_lost=_resume_host_lost,
)
