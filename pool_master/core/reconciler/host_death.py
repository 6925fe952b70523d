"""Handles host failure: the consequences of declaring a host dead.

When a host fails, its operations can never complete, and its VMs must become startable elsewhere. A
host that only seems dead may still run guests, however, and starting those again would cause split
brain.

There are two levels of evidence:
- The host's lease and grace period have expired, so it has self-fenced. It is declared dead
  (`HostDeclaredDead`), but guests that self-fencing does not stop may still run. These are the
  survivors.
- A fence agent or an operator (host.declare_dead) confirms that the machine is off. There are no
  survivors, and `HostDeathConfirmed` is logged too.

In both cases the host's operations fail or continue on another host (I5), except for those of
survivors.

Safety: the callers establish the evidence (I12). A survivor is never reset, and its operations wait
for the host. Migrations to the host that have not reached their commit point are cancelled, so no
guest arrives on a host that counts as dead. `HostDeclaredDead` raises the host's epoch, which
invalidates the commands that were sent to it before.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.bindings import is_bound, survivors_on
from pool_master.core.ha.restart_throttle import decide_awaited_hosts
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import HostDeathConfirmed
from pool_master.core.migration.hand_over import is_migration_committed
from pool_master.core.reconciler.kinds import KINDS
from pool_master.core.recovery.reset import reset
from pool_master.core.recovery.restarts import reset_vms_of_dead_hosts
from pool_master.core.rules.calls import call
from pool_master.core.rules.internal_errors import (
    contain_errors,
    fail_with_internal_error,
    operation_label,
)
from pool_master.core.rules.lookup import host_of
from pool_master.core.schema.datamodel import command, shell_call
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.host import Host
from pool_master.core.state.pool import AnyOperation, HostOperationRecord, Pool
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.storage.sr_access import decide_fenced_without_key
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import Role
from shared.xenapi.errors import HostIsLive, HostOffline, OperationNotAllowed
from shared.xenapi.refs import HostRef, TaskRef, VbdRef, VmRef

_ENDING_OR_ADVANCING_EVENTS: Final = (ev.TaskSucceeded, ev.TaskFailed, ev.OperationAdvanced)


@call(
    shell_call,
    name="declare_dead",
    role=Role.POOL_OPERATOR,
    errors=("HOST_IS_LIVE", "HANDLE_INVALID"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class DeclareDead:
    """Declare a host dead, so that its VMs are reset and may be started elsewhere.

    This is a dangerous operation: the caller confirms that the machine is off. The event log
    records the caller's name and the reason as evidence. The call fails with HOST_IS_LIVE while the
    host's lease is valid. The call disables the host, which is lost from then on. If it returns, it
    must kill any guests that it is still running.
    """

    host: HostRef
    reason: str = ""


@call(command, role=Role.POOL_OPERATOR, errors=("HOST_OFFLINE", "OPERATION_NOT_ALLOWED"))
def fence(pool: Pool, host: Host) -> list[ev.Event]:
    """vmpool extension: fence a host, to end the operations that are stuck on it.

    The host gets no more leases, and the call returns immediately. A fence device switches the host
    off. Otherwise the host stops its protected guests after the HA timeout, and keeps the others.
    The pool declares the host dead on the same evidence as after a failure.
    """
    if not pool.may_run_guests(host.ref):
        raise HostOffline(host.ref)
    has_peer = any(pool.is_reachable(other) for other in pool.hosts if other != host.ref)
    can_self_fence = pool.is_reachable(host.ref) and host.has_watchdog and has_peer
    if not (host.trusted_fence_device or can_self_fence):
        raise OperationNotAllowed(
            f"{host.name_label} has no verified fence device, and self-fencing needs a live host "
            "with a watchdog and a second live host; power it off, then run `vmpool host "
            "declare-dead`"
        )
    return [] if host.is_fencing_requested else [ev.HostFencingRequested(host=host.ref)]


# After a pool restore, a host may have a higher epoch than the backup. Skipping this many epochs
# ensures that the host still notices that it was declared dead.
EPOCHS_SKIPPED: Final = 1_000_000


def decide_lease_lost(
    pool: Pool, host: HostRef, evidence: str, *, silence_us: int | None = None
) -> list[ev.Event]:
    """Return the events that declare a host dead after it has certainly self-fenced.

    Guests that are exempt from self-fencing are recorded as survivors, which may still be running.
    `evidence` and `silence_us` are the fields of `HostDeclaredDead`.
    """
    return decide_host_lost(
        pool, host, evidence, survivors=survivors_on(pool, host), silence_us=silence_us
    )


def decide_host_lost(
    pool: Pool,
    host: HostRef,
    evidence: str,
    *,
    survivors: tuple[VmRef, ...] = (),
    silence_us: int | None = None,
) -> list[ev.Event]:
    """Return the events that declare a host dead, and end or reassign its operations.

    A migration from the host that has not reached its commit point fails even if the destination
    has a copy of the guest, because the guest may have kept running after that copy was made. Such
    a migration to the host is cancelled. The host's resident VMs keep their power state until a
    client or high availability resets them. The result is empty if the host is already known to run
    no guests.

    Args:
        evidence: the proof that the guests have stopped, as text for the event log.
        survivors: the VMs that may still run on the host. Operations on these VMs and their disks
            wait for the host.
        silence_us: the time since the host's last lease, if the expiry of that lease is the proof.
    """
    if not pool.may_run_guests(host):
        return []
    skipped = EPOCHS_SKIPPED if host in pool.unconfirmed_hosts else 0
    events: list[ev.Event] = [
        ev.HostDeclaredDead(
            host=host,
            evidence=evidence,
            silence_us=silence_us,
            survivors=survivors,
            epochs_skipped=skipped,
        )
    ]
    decided: set[TaskRef] = set()
    for operation in pool.operations.values():
        if operation.task in decided:
            continue  # Ending an earlier operation has already decided this one.
        if operation.host == host:
            if not _acts_on_vms(pool, operation, survivors):
                events += (found := _end_lost_operation(pool, operation))
                decided |= {
                    each.task for each in found if isinstance(each, _ENDING_OR_ADVANCING_EVENTS)
                }
        elif isinstance(operation, Operation) and _is_migrating_to(operation, host):
            # The host's guests now count as dead, so no guest may arrive there.
            events.append(ev.CancelRequested(task=operation.task))
    return events


def _end_lost_operation(pool: Pool, operation: AnyOperation) -> list[ev.Event]:
    """Return the events that end or reassign one operation of the dead host.

    The result is empty for an operation that the leader executes, such as an evacuation. An
    internal error fails the operation.
    """
    if not isinstance(operation, HostOperationRecord):
        return []  # An evacuation ends after its migrations (`hosts.evacuation_steps`).
    subject = f"{operation_label(pool, operation)}, whose host was lost"
    end = partial(KINDS[operation.object_class].on_host_lost, pool, operation)
    return contain_errors(
        pool, subject, end, partial(fail_with_internal_error, operation.task, subject)
    )


def _acts_on_vms(pool: Pool, operation: AnyOperation, vms: tuple[VmRef, ...]) -> bool:
    """Return whether the operation acts on one of these VMs or on one of their disks.

    It is false for an operation that the leader executes, such as an evacuation.
    """
    if not vms or not isinstance(operation, HostOperationRecord):
        return False
    if operation.vm in vms or not isinstance(operation, StorageOperationRecord):
        return operation.vm in vms
    disks = (operation.vdi, *(new_disk.source for new_disk in operation.new_disks))
    holders = (VbdRef(vbd) for disk in disks for vbd in pool.linked_refs("VDI.VBDs", disk))
    return any(pool.vbds[vbd].config.VM in vms for vbd in holders)


def _is_migrating_to(operation: Operation, host: HostRef) -> bool:
    """Return whether this is a migration to the host that is not committed or cancelled."""
    is_moving = operation.destination == host and not is_migration_committed(operation)
    return is_moving and not operation.is_cancelling


def decide_host_dead(pool: Pool, ref: HostRef, evidence: str) -> list[ev.Event]:
    """Return the events that declare a host dead because its machine is confirmed to be off.

    The host may already have been declared dead because its lease expired. Only the confirmation is
    then recorded. `evidence` is a text for the event log. Otherwise the events of
    `decide_host_lost` precede the confirmation. There is no confirmation if the host is unknown, or
    known to run no guests on other evidence. The host is also fenced from LUNs without persistent
    reservations.
    """
    events = decide_host_lost(pool, ref, evidence)
    host = pool.hosts.get(ref)
    if events or (host is not None and host.presumed_dead_at != EPOCH):
        events.append(HostDeathConfirmed(host=ref, evidence=evidence))
    return [*events, *decide_fenced_without_key(pool, ref, evidence)]


def decide_power_fenced(
    pool: Pool, ref: HostRef, evidence: str, context: Context
) -> list[ev.Event]:
    """Return the events that declare a host dead after a fence agent has cut its power.

    Guests that are exempt from self-fencing are reset and scheduled for a restart here, because the
    pool itself stopped them. High availability handles the others. `evidence` is a text for the
    event log. A VM that may run on a live host is not reset.
    """
    draft = Draft(pool, context)
    draft.add(*decide_host_dead(draft.pool, ref, evidence))
    for vm in _residents(draft.pool, ref):
        if not is_bound(draft.pool, vm) and (ends := _reset_if_safe(draft.pool, vm)):
            restart = ev.VmRestartScheduled(
                vm=vm.ref,
                cause=RestartCause.HOST_POWER_FENCED,
                failed_host_name=pool.hosts[ref].name_label,
                is_unconditional=True,
            )
            draft.add(*ends, restart)
    return draft.events


def _residents(pool: Pool, host: HostRef) -> list[Vm]:
    residents = (pool.vms[ref] for ref in pool.residents_of(host))
    return [vm for vm in residents if not vm.is_control_domain]


def _reset_if_safe(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the VM's reset, or nothing if it may run on a live host, which will report it."""
    try:
        return reset(pool, vm)
    except HostIsLive:
        return []


def decide_declare_dead(pool: Pool, ref: HostRef, reason: str, context: Context) -> list[ev.Event]:
    """Return the events of host.declare_dead, which reset the host's VMs and disable it.

    Unlike in XenServer, the host is recorded as lost, so that it is instructed to remove its stale
    domains when it returns. The host is disabled only until its next boot. A VM that may run on a
    live host is not reset. With HA enabled, restart storm protection is reevaluated, and the VMs of
    other dead hosts may be reset too.
    """
    host = host_of(pool, ref)
    evidence = f"{context.actor.name} declares it dead" + (f": {reason}" if reason else "")
    draft = Draft(pool, context)
    draft.add(*decide_host_dead(draft.pool, ref, evidence))
    if pool.record.ha_enabled:
        draft.add(*decide_awaited_hosts(draft.pool))
        reset_vms_of_dead_hosts(draft, first=ref)
    for vm in _residents(draft.pool, ref):
        draft.add(*_reset_if_safe(draft.pool, vm))
    if host.enabled:
        draft.add(ev.HostDisabled(host=ref, until_boot=True))
    return draft.events
