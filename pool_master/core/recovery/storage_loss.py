"""Restarts the protected VMs of a live host that has lost all paths to their LUNs.

Problem: such a host keeps its lease, so it is never declared dead, and its guests stay paused. Its
QEMU may be in uninterruptible I/O, and its paths may return at any moment.

Mechanism:

1. When ha/storage_loss.py allows it, the controller accepts a hard shutdown that also reserves the
   destination. It cancels that operation if the destination is lost before the host has acted.
2. The host checks again that it has no path, kills the guest's process, and confirms that. If a
   path has returned, the operation fails, the guest continues, and the delay begins again.
3. The confirmation halts the VM and schedules its restart, which takes over the reservation.
4. The destination claims the volumes, as in any start. If the old host has not deactivated them,
   the claim revokes its key (storage/sr_access.py).

Safety: the VM is halted only by the host's confirmation, never by a timeout (I1). If the host dies
instead, the operation fails, and the rules for dead hosts apply. Writes that the killed process has
left in the kernel keep its volumes mapped, so they are granted only after fencing (I38, I41).

See docs/design/leases-and-fencing.md#a-live-host-loses-its-storage.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.planner import is_protected
from pool_master.core.ha.storage_loss import (
    Obstacle,
    StorageLosses,
    disabled_reason,
    lost_srs,
    written_srs,
)
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import VmStopForStorageLossFailed, VmStoppedForStorageLoss
from pool_master.core.log.halt_causes import HaltCause, describe_halt
from pool_master.core.rules.capacity.placement import memory_needed
from pool_master.core.rules.domains import halt_events
from pool_master.core.rules.hardware.pci import claim_devices
from pool_master.core.rules.internal_errors import isolate, step_of_vm
from pool_master.core.rules.scheduling.dependencies import start_order
from pool_master.core.rules.storage.sr_access import storage_losses
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.operations import accept
from pool_master.core.vm.saga import CommandResult, Saga
from shared.protocol.messages import CommandFailed, DomainObservation, KillDomainWithoutPaths
from shared.xenapi.enums import VmOperation
from shared.xenapi.refs import VmRef

LABEL: Final = "stop after storage loss"
# A VM is checked against every host. One decision makes about this many checks for VMs that it stops,
# and twice as many for VMs that find no host.
HOST_CHECKS_MAX: Final = 800
_AFTER_INTERNAL_ERROR: Final[Obstacle | None] = Obstacle.NO_HOST


def decide_storage_losses(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that stop the guests whose restart is due, or cancel such stops.

    Only the VMs of hosts whose delay has passed are examined. If memory is scarce, the VMs that
    come first in the start order get it.
    """
    hosts = [host for host in pool.hosts if storage_losses(pool, host)]
    if not hosts:
        return []
    draft, losses = Draft(pool, context), StorageLosses(pool)
    is_disabled = bool(disabled_reason(pool, context.now))
    for operation in pool.in_flight(Operation).values():
        stop = operation.arguments
        if not isinstance(stop, args.StorageLoss) or operation.is_cancelling:
            continue
        if is_disabled or not losses.is_usable(pool.vms[operation.vm], stop.destination, stop.srs):
            draft.add(ev.CancelRequested(task=operation.task))
    due = [] if is_disabled else [x for x in hosts if losses.may_be_due(x, context.now)]
    residents = (pool.vms[ref] for host in due for ref in pool.residents_of(host))
    vms = [vm for vm in residents if is_protected(vm) and lost_srs(pool, vm)]
    ordered = iter(sorted(vms, key=lambda vm: (start_order(pool, vm), -memory_needed(vm))))
    if _stop_guests(draft, ordered):
        # Continue at a random position, so that VMs that fit nowhere do not starve the others.
        rest = list(ordered)
        first = int(len(rest) * context.chance_at_this_time)
        _stop_guests(draft, rest[first:] + rest[:first])
    return draft.events


def _stop_guests(draft: Draft, vms: Iterable[Vm]) -> bool:
    """Add the possible stops, up to HOST_CHECKS_MAX; return whether too many VMs found no host."""
    losses, results = StorageLosses(draft.pool), Counter[Obstacle | None]()
    limit = 1 + HOST_CHECKS_MAX // len(draft.pool.hosts)
    for vm in vms:
        stop_guest = partial(_stop_if_restartable, draft, losses, vm.ref)
        subject = step_of_vm("response to the storage loss", vm)
        results[isolate(draft, subject, stop_guest, _AFTER_INTERNAL_ERROR)] += 1
        if results[Obstacle.NO_HOST] + results[Obstacle.DELAY] >= limit:
            return True
        if results[None] >= limit:
            break
    return False


def _stop_if_restartable(draft: Draft, losses: StorageLosses, ref: VmRef) -> Obstacle | None:
    pool, vm = draft.pool, draft.pool.vms[ref]
    assessment = losses.assess(vm, draft.context.now)
    if assessment.obstacle is not None:
        return assessment.obstacle
    srs = tuple(dict.fromkeys((*lost_srs(pool, vm), *written_srs(pool, vm))))
    uuids = [pool.srs[sr].uuid for sr in srs]
    since_us = min(x.since_us for x in storage_losses(pool, vm.resident_on) if x.subject in uuids)
    arguments = args.StorageLoss(destination=assessment.destination, srs=srs, since_us=since_us)
    command_id = f"{draft.context.command_id}/{vm.uuid}"
    context = replace(draft.context, command_id=command_id, label=LABEL)
    kind = VmOperation.HARD_SHUTDOWN
    claims = claim_devices(pool, vm, assessment.destination)
    draft.add(
        accept(vm, kind, context, host=vm.resident_on, arguments=arguments, pci_claims=claims)
    )
    return None


def _arguments_of(operation: Operation) -> args.StorageLoss:
    assert isinstance(operation.arguments, args.StorageLoss)
    return operation.arguments


def _kill_action(pool: Pool, operation: Operation, _vm: Vm) -> KillDomainWithoutPaths:
    srs = _arguments_of(operation).srs
    return KillDomainWithoutPaths(sr_uuids=tuple(pool.srs[sr].uuid for sr in srs))


def _on_confirmation(
    operation: Operation, vm: Vm, remains: DomainObservation | None
) -> list[ev.Event]:
    """Return the events that halt the VM. `remains` is a domain that the host could not remove."""
    cause, since_us = HaltCause.STORAGE_LOST, _arguments_of(operation).since_us
    return [
        event
        for halted in halt_events(operation, vm, remains, reason=describe_halt(cause))
        for event in (
            VmStoppedForStorageLoss(vm=vm.ref, host=operation.host, since_us=since_us),
            with_changes(halted, cause=cause),
        )
    ]


def _restart_or_wait(
    pool: Pool, operation: Operation, vm: Vm, result: CommandResult, effect: list[ev.Event]
) -> list[ev.Event]:
    """Return the VM's restart, or begin the delay again if the guest was not stopped."""
    if isinstance(result, CommandFailed):
        return [VmStopForStorageLossFailed(vm=vm.ref, host=operation.host)]
    restart = ev.VmRestartScheduled(
        vm=vm.ref,
        cause=RestartCause.STORAGE_LOST,
        failed_host_name=pool.hosts[operation.host].name_label,
        host=_arguments_of(operation).destination,
        is_unconditional=True,
    )
    return [restart] if effect else []


STORAGE_LOSS_STOP: Final = Saga(
    steps=(_kill_action,), effect=_on_confirmation, cleanup=_restart_or_wait
)
