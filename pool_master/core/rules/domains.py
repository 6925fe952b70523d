"""Translates the domain states and errors that hosts report into events and XenAPI errors.

A host's report about a domain counts only for the incarnation that runs on that host according to
the event log.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.halt_causes import HaltCause, describe_halt
from pool_master.core.rules.hardware.sizes import resize_events
from pool_master.core.rules.storage.disks import missing_disk_refs
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.protocol.fields import struct_from
from shared.protocol.messages import CommandFailed, DomainChange, DomainObservation, DomainState
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import TaskCancelled, VmBadPowerState, VmMigrateFailed
from shared.xenapi.refs import HostRef

# The states of a domain whose guest can continue to run.
ALIVE: Final = (DomainState.RUNNING, DomainState.PAUSED)
# The cause of VmHalted, by the way the domain ended (I16). See recovery/crashes.py for crashes.
HALT_CAUSES: Final = {
    DomainChange.POWERED_OFF: HaltCause.POWERED_OFF,
    DomainChange.REBOOTED: HaltCause.REBOOTED,
    DomainChange.DESTROYED: HaltCause.DESTROYED,
    DomainChange.FENCED: HaltCause.HOST_SELF_FENCED,
}
CREATES_DOMAIN: Final = (*operations_with(Trait.BOOTS), *operations_with(Trait.RESTORES))


def is_domain_active(seen: DomainObservation) -> bool:
    """Return whether the domain is running, paused, or crashed and preserved.

    A preserved domain still holds its memory and disks.
    """
    is_preserved = seen.state is DomainState.CRASHED and seen.domid >= 0
    return seen.state in ALIVE or is_preserved


def power_state_of(seen: DomainObservation) -> PowerState:
    """Return the VM power state for an active domain: Running if it runs, and otherwise Paused."""
    return PowerState.RUNNING if seen.state is DomainState.RUNNING else PowerState.PAUSED


def is_current_target(operation: Operation, vm: Vm) -> bool:
    """Return whether the VM still has the incarnation and the host that the operation acted on."""
    return (vm.incarnation, vm.resident_on) == (operation.incarnation, operation.host)


def halt_cause(change: DomainChange, seen: DomainObservation) -> HaltCause:
    """Return the cause of VmHalted for a domain that has ended with a `change` in HALT_CAUSES."""
    has_lost_locks = change is DomainChange.FENCED and seen.disk_error
    return HaltCause.LOCKS_REVOKED if has_lost_locks else HALT_CAUSES[change]


# --- events


def started_event(vm: Vm, host: HostRef, seen: DomainObservation) -> ev.VmStarted:
    """Return the event for a domain that a host has started."""
    return struct_from(ev.VmStarted, seen, vm=vm.ref, host=host, power_state=power_state_of(seen))


def resumed_event(vm: Vm, host: HostRef, seen: DomainObservation) -> ev.VmResumed:
    """Return the event for a domain that a host has restored from a memory image."""
    return struct_from(ev.VmResumed, seen, vm=vm.ref, host=host, power_state=power_state_of(seen))


def events_after_success(
    operation: Operation, vm: Vm, seen: DomainObservation | None
) -> list[ev.Event]:
    """Return the events that update the VM to the domain that its host observed after a command.

    A domain that has already stopped halts the VM. There are no events if `seen` is None, is
    outdated, or agrees with the log.
    """
    if seen is None or is_domain_active(seen):
        return _active_domain_events(operation, vm, seen)
    # The domain started, and stopped again before the host observed it.
    return halt_events(operation, vm, seen, reason=f"{operation.kind.value}: the guest has stopped")


def events_after_failure(
    operation: Operation, vm: Vm, seen: DomainObservation | None
) -> list[ev.Event]:
    """Return the events that update the VM after a command failed partway.

    `seen` is the domain that the host observed afterwards, or None. Without an active domain, the
    VM is halted. There are no events if the log already agrees, or if the VM has since moved or got
    a newer incarnation.
    """
    if seen is not None and is_domain_active(seen):
        return _active_domain_events(operation, vm, seen)
    reason = f"{operation.kind.value} failed and left no domain"
    return halt_events(operation, vm, seen, reason=reason)


def halt_events(
    operation: Operation, vm: Vm, ended: DomainObservation | None, *, reason: str
) -> list[ev.Event]:
    """Return the event that marks the VM as halted.

    There is no event if the VM is already halted, has a newer incarnation than the operation, or is
    not on the operation's host. `ended` is the stopped domain, if its host still has the
    definition. If it shows a crash, that replaces `reason` (I16).
    """
    if vm.power_state is PowerState.HALTED or vm.incarnation > operation.incarnation:
        return []
    if vm.resident_on != operation.host:
        return []
    cause = HaltCause.CRASHED if isinstance(operation.arguments, args.Crash) else HaltCause.OTHER
    if cause is HaltCause.OTHER and ended is not None and _has_crashed(ended):
        cause = HaltCause.OOM_KILLED if ended.is_oom_killed else HaltCause.CRASHED
        reason = f"{describe_halt(cause)} during {operation.kind.value}"
    return [
        ev.VmHalted(
            vm=vm.ref,
            reason=reason,
            cause=cause,
            incarnation_left=0 if ended is None else ended.incarnation,
        )
    ]


def _has_crashed(seen: DomainObservation) -> bool:
    return seen.state is DomainState.CRASHED or seen.ended is DomainChange.CRASHED


def _active_domain_events(
    operation: Operation, vm: Vm, seen: DomainObservation | None
) -> list[ev.Event]:
    """Return the events for an active domain; none if the log agrees or the report is outdated."""
    if seen is None or seen.incarnation < vm.incarnation:
        return []
    is_created = operation.kind in CREATES_DOMAIN and seen.incarnation == operation.incarnation
    if vm.power_state in {PowerState.HALTED, PowerState.SUSPENDED} and not is_created:
        return []  # Outdated: another operation has since stopped that domain.
    host, state = operation.host, power_state_of(seen)
    known = (vm.resident_on, vm.incarnation, vm.domid)
    if known == (host, seen.incarnation, seen.domid):
        if state is vm.power_state:
            return []
        paused = ev.VmPaused(vm=vm.ref, disk_error=seen.disk_error)
        return [paused if state is PowerState.PAUSED else ev.VmUnpaused(vm=vm.ref)]
    if vm.power_state is PowerState.SUSPENDED:
        return [resumed_event(vm, host, seen)]
    stopped = ev.VmPaused(vm=vm.ref, disk_error=seen.disk_error)
    arguments = operation.arguments
    sized = (
        resize_events(vm, arguments.size)
        if is_created and isinstance(arguments, args.Reboot)
        else []
    )
    return [*sized, started_event(vm, host, seen), *([stopped] if seen.disk_error else [])]


def is_halted(vm: Vm, effect: list[ev.Event]) -> bool:
    """Return whether `effect` halts the VM; if it is empty, whether the VM is halted now."""
    if not effect:
        return vm.power_state is PowerState.HALTED
    return any(isinstance(event, ev.VmHalted) for event in effect)


def stale_domain_event(operation: Operation, vm: Vm) -> ev.StaleDomainFound:
    """Return the event for a domain that a dead host may have created without reporting it.

    The domain is recorded as stale immediately, because the VM may be destroyed before the host
    returns.
    """
    incarnation = operation.incarnation
    return ev.StaleDomainFound(host=operation.host, vm_uuid=vm.uuid, incarnation=incarnation)


# --- errors


def translate_error(
    pool: Pool, operation: Operation, vm: Vm, failure: CommandFailed
) -> tuple[str, ...]:
    """Translate a host's error into the `error_info` (code and parameters) that clients receive.

    Hosts know objects by UUID and file name. These are replaced by references. A cancellation
    becomes the operation's `cancel_reason`, if it has one. VM_MIGRATE_FAILED gets the VM and both
    hosts as parameters.
    """
    if operation.cancel_reason and failure.code == TaskCancelled.code:
        return operation.cancel_reason
    if failure.code == VmMigrateFailed.code:
        text = failure.parameters[-1] if failure.parameters else ""
        failed = VmMigrateFailed(vm.ref, vm.resident_on, operation.destination, text)
        return tuple(failed.description)
    refs: dict[str, str] = {vm.uuid: vm.ref}
    refs |= {host.uuid: host.ref for host in pool.hosts.values()}
    refs |= {sr.uuid: sr.ref for sr in pool.srs.values()}
    refs |= missing_disk_refs(pool, operation.host, failure.code, failure.parameters)
    translated = [refs.get(parameter, parameter) for parameter in failure.parameters]
    observed = failure.observation
    if (
        translated
        and failure.code == VmBadPowerState.code
        and observed
        and is_domain_active(observed)
    ):
        # The host reports the domain's state, but the VM of a preserved crashed domain is Paused.
        translated[-1] = power_state_of(observed).lower()
    return (failure.code, *translated)
