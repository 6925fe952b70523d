"""Applies a VM's actions_after_crash: dumps the memory, then stops or restarts the VM.

A crash dump is one operation with two steps. The host first dumps the memory of the crashed domain,
which is preserved until then, and then destroys the domain. A failed dump is logged, and does not
prevent the restart. As with suspend images (storage/suspend_images.py), the dump's VDI is in the
event log before the host writes it.

Restarts that a guest causes by crashing, rebooting or powering off are rate-limited. A guest
that crashes soon after its boot is restarted with backoff if `platform:crash-backoff` is set.
Otherwise it stays halted, as in XenAPI.
"""

import math
from dataclasses import replace
from datetime import timedelta
from typing import Final

from pool_master.core.ha.planner import is_protected
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.log.halt_causes import HaltCause, describe_halt
from pool_master.core.rules.domains import halt_events, translate_error
from pool_master.core.rules.hardware.pci import pci_error
from pool_master.core.rules.managed_state import inherited_job
from pool_master.core.rules.storage.disks import (
    attach_error,
    can_access_sr,
    disks_of,
    memory_image_of,
    missing_sr,
    moves_locking,
    persistent_disk_error,
    vdi_in,
)
from pool_master.core.rules.storage.sr_types import can_store_memory_images
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import VdiConfig
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm, is_set_in_platform
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import storage_config
from pool_master.core.storage.suspend_images import (
    FORMAT,
    MIB,
    delete_abandoned_image,
    record_image_size,
)
from pool_master.core.vm.boot import accept_restart
from pool_master.core.vm.operations import accept, advance_operation
from pool_master.core.vm.saga import CommandResult, Saga, fail_on_host_loss
from pool_master.core.vm.shutdown import hard_shutdown_action
from shared.process.backoff import backoff_delay_s
from shared.protocol.codec import datetime_to_us
from shared.protocol.guest_limits import RESTARTS
from shared.protocol.messages import (
    CommandFailed,
    CommandSucceeded,
    DomainObservation,
    DomainState,
    DumpDomain,
    HostAction,
)
from shared.xenapi.enums import OnCrashBehaviour, PowerState, VdiType, VmOperation
from shared.xenapi.errors import InternalError, OperationNotAllowed, VmNoCrashdumpSr
from shared.xenapi.refs import NULL_VDI, CrashdumpRef, SrRef, VdiRef, derive, derive_ref
from shared.xenapi.virtual_hardware import CRASH_BACKOFF

# A guest that crashes within this time after its boot is not restarted immediately, because it
# would only crash again.
CRASH_LOOP_WINDOW_S: Final = 120.0
# The first delay of such a restart. It doubles with each recent stop, up to `RESTARTS.interval_s`.
CRASH_BACKOFF_INITIAL_S: Final = 10.0
# Per VM. Further crashes are not dumped, because a guest could otherwise fill the SR.
DUMPS_MAX: Final = 3
STEP_DUMP: Final = 0
# An input of a dump's derived IDs.
DUMP_ID_PURPOSE: Final = "crash_dump"
DUMP_ACTIONS: Final = (OnCrashBehaviour.COREDUMP_AND_DESTROY, OnCrashBehaviour.COREDUMP_AND_RESTART)
RESTART_ACTIONS: Final = (
    OnCrashBehaviour.RESTART,
    OnCrashBehaviour.COREDUMP_AND_RESTART,
    OnCrashBehaviour.RENAME_RESTART,
)


def decide_crash(
    pool: Pool, vm: Vm, observed: DomainObservation, context: Context
) -> list[ev.Event]:
    """Return the events that apply the VM's actions_after_crash to its crashed guest.

    `preserve` marks the VM as Paused. A dump starts an operation, or is logged as failed if it is
    impossible. A guest that crashes within CRASH_LOOP_WINDOW_S of its boot is restarted with
    backoff if `platform:crash-backoff` is set, and otherwise stays halted. All restarts are subject
    to the conditions of `halt_and_restart`.

    An OOM kill has its own cause (I16), and leaves nothing to preserve or dump. It is restarted like
    a crash, because the same limits keep it from exhausting the host repeatedly.
    """
    action = vm.config.actions_after_crash
    if action is OnCrashBehaviour.PRESERVE and not observed.is_oom_killed:
        return (
            [] if vm.power_state is PowerState.PAUSED else [ev.VmPaused(vm=vm.ref, is_crash=True)]
        )
    stays_halted = _is_crash_loop(vm, context) and not is_set_in_platform(vm, CRASH_BACKOFF)
    is_restart = action in RESTART_ACTIONS and not stays_halted
    cause = HaltCause.OOM_KILLED if observed.is_oom_killed else HaltCause.CRASHED
    reason = describe_halt(cause)
    if action in RESTART_ACTIONS and stays_halted:
        reason += f" within {CRASH_LOOP_WINDOW_S:.0f} s of its boot, so it is not restarted"
    if action in DUMP_ACTIONS and observed.domid >= 0 and pool.may_run_guests(vm.resident_on):
        return _begin_dump(pool, vm, reason, context, is_restart=is_restart)
    failed: list[ev.Event] = []
    if action in DUMP_ACTIONS and not observed.is_oom_killed:
        error = InternalError("the domain no longer exists, so its memory cannot be dumped")
        failed = [sev.CrashdumpFailed(vm=vm.ref, error_info=tuple(error.description))]
    incarnation = observed.incarnation
    end = ev.VmHalted(vm=vm.ref, reason=reason, cause=cause, incarnation_left=incarnation)
    return [*failed, *halt_and_restart(pool, end, context, is_restart=is_restart)]


def halt_and_restart(
    pool: Pool, end: ev.VmHalted, context: Context, *, is_restart: bool
) -> list[ev.Event]:
    """Return the VmHalted event `end`, followed by a restart on the same host if `is_restart`.

    The restart is delayed if the guest has exceeded its rate limit. It is omitted if the host was
    declared dead or cannot attach the VM's disks.
    """
    if not is_restart:
        return [end]
    return [end, *_restart_on_same_host(pool, pool.vms[end.vm], context, is_crash=end.is_crash)]


def _restart_on_same_host(
    pool: Pool, vm: Vm, context: Context, *, is_crash: bool
) -> list[ev.Event]:
    """Return the VM's restart on its host: immediate, delayed, or none.

    The delay comes from the rate limit, from the backoff after a crash soon after the boot, or from
    a move that has locked a disk. There is no restart if the host was declared dead or cannot attach
    the VM's disks, and no immediate one if it lacks the VM's PCI devices.
    """
    # The host may have been declared dead since it sent the report.
    if not pool.may_run_guests(vm.resident_on) or missing_sr(pool, vm, vm.resident_on):
        return []
    is_blocked = attach_error(pool, vm) is not None
    if is_blocked and not _only_waits_for_move(pool, vm):
        return []
    permitted_us, cause = _restart_permitted_us(vm), RestartCause.RATE_LIMITED
    if is_crash and _is_crash_loop(vm, context):
        backoff_us = datetime_to_us(context.now + _crash_backoff(vm, context))
        permitted_us, cause = max(permitted_us, backoff_us), RestartCause.CRASH_LOOP
    if permitted_us <= datetime_to_us(context.now):
        if pci_error(pool, vm, vm.resident_on):
            return []
        if not is_blocked:
            return [accept_restart(pool, vm, vm.resident_on, context)]
        cause = RestartCause.STOPPED
    return [
        ev.VmRestartScheduled(
            vm=vm.ref,
            cause=cause,
            host=vm.resident_on,
            not_before_us=permitted_us,
            is_unconditional=True,
        )
    ]


def _is_crash_loop(vm: Vm, context: Context) -> bool:
    """Return whether a crash at this time follows the guest's boot within CRASH_LOOP_WINDOW_S."""
    return (context.now - vm.booted_at).total_seconds() < CRASH_LOOP_WINDOW_S


def _crash_backoff(vm: Vm, context: Context) -> timedelta:
    """Return the delay before a crashed guest's restart.

    The tokens that are missing from the VM's restart bucket count its recent stops.
    """
    debt_s = max(0.0, (vm.restart_bucket_full_at - context.now).total_seconds())
    recent_stops = math.ceil(debt_s / RESTARTS.interval_s)
    delay_s = backoff_delay_s(
        recent_stops, initial_s=CRASH_BACKOFF_INITIAL_S, max_s=RESTARTS.interval_s
    )
    return timedelta(seconds=delay_s)


def _restart_permitted_us(vm: Vm) -> int:
    """Return the earliest time (UTC, microseconds) for a restart that the VM's guest causes."""
    return round(RESTARTS.permitted_at(vm.restart_bucket_full_at.timestamp()) * 1e6)


def _only_waits_for_move(pool: Pool, vm: Vm) -> bool:
    """Return whether a move has locked one of the VM's disks, and no disk has a lasting error."""
    is_locked = any(moves_locking(pool, vdi_in(pool, vbd)) for vbd in disks_of(pool, vm))
    return is_locked and persistent_disk_error(pool, vm) is None


def dump_sr(pool: Pool, vm: Vm) -> SrRef | None:
    """Return the first usable SR for a crash dump on the VM's host, or None.

    The candidates are the pool's crash_dump_SR, its default_SR, and the host's crash_dump_sr.
    """
    host, record = pool.hosts[vm.resident_on], pool.record
    candidates = (record.crash_dump_SR, record.default_SR, host.crash_dump_sr)
    usable = (
        sr
        for sr in candidates
        if can_store_memory_images(pool, sr) and can_access_sr(pool, host.ref, sr)
    )
    return next(usable, None)


def max_dump_size(vm: Vm) -> int:
    """Return the maximum size in bytes of an ELF dump of the guest and firmware memory."""
    return vm.config.memory_static_max + 100 * MIB


def _begin_dump(
    pool: Pool, vm: Vm, reason: str, context: Context, *, is_restart: bool
) -> list[ev.Event]:
    """Return the events that start the operation that dumps and destroys a crashed domain.

    If no dump can be stored, the failure is logged and the domain is only destroyed. `reason`
    explains why the VM halts. With `is_restart`, the VM is restarted afterwards.
    """
    context = replace(context, command_id=f"{context.command_id}/{vm.uuid}", label="crash dump")
    next_action = OnCrashBehaviour.RESTART if is_restart else OnCrashBehaviour.DESTROY
    arguments = args.Crash(reason=reason, then=next_action)
    sr = dump_sr(pool, vm)
    dump_event: ev.Event
    if sr is None or len(pool.linked_refs("VM.crash_dumps", vm.ref)) >= DUMPS_MAX:
        too_many = f"the VM has {DUMPS_MAX} crash dumps already. Delete one to allow new dumps"
        error = VmNoCrashdumpSr(vm.ref) if sr is None else OperationNotAllowed(too_many)
        dump_event = sev.CrashdumpFailed(vm=vm.ref, error_info=tuple(error.description))
    else:
        dump_event = _create_dump_vdi(vm, sr, context)
        arguments = with_changes(arguments, dump=dump_event.vdi)
    kind, host = VmOperation.HARD_SHUTDOWN, vm.resident_on
    return [dump_event, accept(vm, kind, context, host=host, arguments=arguments)]


def _create_dump_vdi(vm: Vm, sr: SrRef, context: Context) -> sev.VdiCreated:
    uuid = derive(context.command_id, DUMP_ID_PURPOSE)
    config = VdiConfig(
        SR=sr,
        virtual_size=max_dump_size(vm),
        type=VdiType.CRASHDUMP,
        name_label=f"Crash dump of {vm.config.name_label}",
        name_description="the memory of a VM that crashed, an ELF core file",
    )
    return sev.VdiCreated(
        vdi=VdiRef(derive_ref(context.command_id, DUMP_ID_PURPOSE)),
        uuid=uuid,
        config=config,
        location=f"{uuid}.{FORMAT}",
        format=FORMAT,
        image_of=vm.ref,
        job=inherited_job(vm.job),
    )


def is_dumping(operation: Operation) -> bool:
    """Return whether the operation's current step writes a crash dump."""
    is_crash = isinstance(operation.arguments, args.Crash)
    return is_crash and memory_image_of(operation) != NULL_VDI and operation.step == STEP_DUMP


def _write_dump(pool: Pool, operation: Operation, vm: Vm) -> HostAction:
    """Return the action that dumps the memory or, without a VDI or SR, destroys the domain."""
    vdi = pool.vdis.get(memory_image_of(operation))
    storage = None if vdi is None else storage_config(pool, vdi.config.SR, operation.host)
    if vdi is None or storage is None:
        return hard_shutdown_action(pool, operation, vm)
    return DumpDomain(image=vdi.location, storage=storage, required_bytes=max_dump_size(vm))


def _on_dump_result(
    pool: Pool, operation: Operation, vm: Vm, result: CommandResult
) -> list[ev.Event]:
    """Return the events for the dump's result, and advance to destroying the domain.

    The operation advances even if the dump failed. The result is empty for other steps. The VDI of
    a failed dump is destroyed.
    """
    if not is_dumping(operation):
        return []
    vdi = pool.vdis.get(memory_image_of(operation))
    advance = advance_operation(operation, operation.host)
    size_events = [] if vdi is None else record_image_size(vdi, result)
    if vdi is not None and size_events:
        created = sev.CrashdumpCreated(
            crashdump=CrashdumpRef(derive_ref(operation.task, DUMP_ID_PURPOSE)),
            uuid=derive(operation.task, DUMP_ID_PURPOSE),
            vm=vm.ref,
            vdi=vdi.ref,
        )
        return [*size_events, created, advance]
    cleanup = [] if vdi is None else [sev.VdiDestroyed(vdi=vdi.ref)]
    error_info = (
        translate_error(pool, operation, vm, result) if isinstance(result, CommandFailed) else ()
    )
    return [*cleanup, sev.CrashdumpFailed(vm=vm.ref, error_info=error_info), advance]


def _on_domain_destroyed(
    operation: Operation, vm: Vm, observed: DomainObservation | None
) -> list[ev.Event]:
    assert isinstance(operation.arguments, args.Crash)
    return halt_events(operation, vm, observed, reason=operation.arguments.reason)


def _on_host_lost(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    return fail_on_host_loss(pool, operation, vm, *delete_abandoned_image(pool, operation, vm))


CRASH: Final = Saga(
    steps=(_write_dump, hard_shutdown_action),
    on_result=_on_dump_result,
    effect=_on_domain_destroyed,
    on_host_lost=_on_host_lost,
)


def decide_crash_follow_up(
    pool: Pool,
    operation: Operation,
    vm: Vm,
    result: CommandSucceeded | CommandFailed,
    *,
    effect: list[ev.Event],
    context: Context,
) -> list[ev.Event]:
    """Return the crash-related events that follow the end of an operation.

    After a crash dump operation, the VM is restarted if its settings or high availability require
    it. After any other operation, a crash that occurred during the operation is handled now if the
    VM's memory is to be dumped. `effect` is the operation's effect on the VM.
    """
    arguments = operation.arguments
    if not isinstance(arguments, args.Crash) and _shows_crash(operation, vm, result.observation):
        # The host's own report of the crash was ignored, because this operation was in flight.
        return decide_crash(pool, vm, result.observation, context) if result.observation else []
    if not isinstance(arguments, args.Crash) or not any(
        isinstance(event, ev.VmHalted) for event in effect
    ):
        return []
    restart = (
        _restart_on_same_host(pool, vm, context, is_crash=True)
        if arguments.then is OnCrashBehaviour.RESTART
        else []
    )
    return restart or schedule_ha_crash_restart(pool, vm)


def _shows_crash(operation: Operation, vm: Vm, observed: DomainObservation | None) -> bool:
    """Return whether `observed` is a crashed domain whose memory must be dumped now.

    The domain must still exist and be the VM's current incarnation, actions_after_crash must ask
    for a dump, and `operation` must be the VM's only operation in flight.
    """
    if observed is None or observed.state is not DomainState.CRASHED or observed.domid < 0:
        return False
    is_current = (vm.incarnation, vm.resident_on) == (observed.incarnation, operation.host)
    is_alone = list(vm.current_operations) == [operation.task]
    return is_current and is_alone and vm.config.actions_after_crash in DUMP_ACTIONS


def schedule_ha_crash_restart(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the event that schedules the restart of a crashed VM if it is protected.

    This is for VMs that actions_after_crash did not restart. The restart is due no earlier than
    CRASH_LOOP_WINDOW_S after the last boot, and respects the rate limit. The result is empty while
    HA is disabled.
    """
    if not pool.record.ha_enabled or not is_protected(vm):
        return []
    not_before_us = datetime_to_us(vm.booted_at + timedelta(seconds=CRASH_LOOP_WINDOW_S))
    not_before_us = max(not_before_us, _restart_permitted_us(vm))
    return [ev.VmRestartScheduled(vm=vm.ref, cause=RestartCause.CRASH, not_before_us=not_before_us)]


def restarts_after_crash(pool: Pool, vm: Vm) -> bool:
    """Return whether `actions_after_crash` or high availability restarts the VM after a crash."""
    is_by_ha = pool.record.ha_enabled and is_protected(vm)
    return is_by_ha or vm.config.actions_after_crash in RESTART_ACTIONS
