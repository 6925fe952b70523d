"""What hosts say of domains, in the words of the log and of clients: power states, events and errors.

Rule: what a host reports of a domain counts only for the incarnation that, by the log, runs there.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.disks import names_of_missing
from pool_master.core.rules.vm_traits import Trait, those
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.protocol.disk_locks import lock_error
from shared.protocol.fields import made_of
from shared.protocol.messages import CommandFailed, DomainObservation, DomainState
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import TaskCancelled, VmBadPowerState, VmMigrateFailed
from shared.xenapi.refs import HostRef

# The states of a domain whose guest can run on.
ALIVE: Final = (DomainState.RUNNING, DomainState.PAUSED)
_MAKING: Final = (*those(Trait.BOOTS), *those(Trait.RESTORES))


def has_machine(seen: DomainObservation) -> bool:
    """Whether the domain exists in the hypervisor: a crashed one that is preserved still holds its memory and disks."""
    is_preserved = seen.state is DomainState.CRASHED and seen.domid >= 0
    return seen.state in ALIVE or is_preserved


def power_state_of(seen: DomainObservation) -> PowerState:
    """Return the power state of a VM that has this domain."""
    return PowerState.RUNNING if seen.state is DomainState.RUNNING else PowerState.PAUSED


def acts_on(operation: Operation, vm: Vm) -> bool:
    """Whether the VM still has the incarnation and host that the operation acted on."""
    return (vm.incarnation, vm.resident_on) == (operation.incarnation, operation.host)


# --- events


def started(vm: Vm, host: HostRef, seen: DomainObservation) -> ev.VmStarted:
    """Return the event for a domain that a host has started."""
    return made_of(ev.VmStarted, seen, vm=vm.ref, host=host, power_state=power_state_of(seen))


def resumed(vm: Vm, host: HostRef, seen: DomainObservation) -> ev.VmResumed:
    """Return the event for a domain that a host has restored from the image."""
    return made_of(ev.VmResumed, seen, vm=vm.ref, host=host, power_state=power_state_of(seen))


def as_observed(operation: Operation, vm: Vm, seen: DomainObservation | None) -> list[ev.Event]:
    """Return the events by which the VM is what its host observed after a command."""
    if seen is None or has_machine(seen):
        return _alive(operation, vm, seen)
    # The domain started, and stopped again before the host observed it.
    return halted(operation, vm, seen, reason=f"{operation.kind.value}: the guest has stopped")


def after_failure(operation: Operation, vm: Vm, seen: DomainObservation | None) -> list[ev.Event]:
    """Return the effect of a command that failed after it had begun, by what the host observed afterwards."""
    if seen is not None and has_machine(seen):
        return _alive(operation, vm, seen)
    reason = f"{operation.kind.value} failed, no domain is left"
    return halted(operation, vm, seen, reason=reason)


def halted(
    operation: Operation, vm: Vm, ended: DomainObservation | None, *, reason: str
) -> list[ev.Event]:
    """Return the event that halts the VM, unless a newer incarnation than the operation's, or another host, runs it.

    `ended`: the ended domain, if its host still has the definition.
    """
    if vm.power_state is PowerState.HALTED or vm.incarnation > operation.incarnation:
        return []
    if vm.resident_on != operation.host:
        return []
    return [
        ev.VmHalted(
            vm=vm.ref,
            reason=reason,
            is_crash=isinstance(operation.arguments, args.Crash),
            incarnation_left=0 if ended is None else ended.incarnation,
        )
    ]


def _alive(operation: Operation, vm: Vm, seen: DomainObservation | None) -> list[ev.Event]:
    """Return the events for a domain that the host observed running or paused; nothing if the log says the same."""
    if seen is None or seen.incarnation < vm.incarnation:
        return []
    is_made = operation.kind in _MAKING and seen.incarnation == operation.incarnation
    if vm.power_state in {PowerState.HALTED, PowerState.SUSPENDED} and not is_made:
        return []  # Outdated: another operation has ended that domain since.
    host, state = operation.host, power_state_of(seen)
    known = (vm.resident_on, vm.incarnation, vm.domid)
    if known == (host, seen.incarnation, seen.domid):
        if state is vm.power_state:
            return []
        paused = ev.VmPaused(vm=vm.ref, disk_error=seen.disk_error)
        return [paused if state is PowerState.PAUSED else ev.VmUnpaused(vm=vm.ref)]
    if vm.power_state is PowerState.SUSPENDED:
        return [resumed(vm, host, seen)]
    stopped = ev.VmPaused(vm=vm.ref, disk_error=seen.disk_error)
    return [started(vm, host, seen), *([stopped] if seen.disk_error else [])]


def is_halted(vm: Vm, effect: list[ev.Event]) -> bool:
    """Whether the VM is Halted after these events."""
    if not effect:
        return vm.power_state is PowerState.HALTED
    return any(isinstance(event, ev.VmHalted) for event in effect)


def domain_left(operation: Operation, vm: Vm) -> ev.StaleDomainFound:
    """Return the event for a domain that a lost host may have created without reporting it.

    It is recorded at once: the VM may be destroyed meanwhile.
    """
    made = operation.incarnation
    return ev.StaleDomainFound(host=operation.host, vm_uuid=vm.uuid, incarnation=made)


# --- errors


def error_of(pool: Pool, operation: Operation, vm: Vm, answer: CommandFailed) -> tuple[str, ...]:
    """Return a host's error for clients: with references in place of the uuids and file names that hosts know."""
    if operation.cancel_reason and answer.code == TaskCancelled.code:
        return operation.cancel_reason
    if answer.code == VmMigrateFailed.code:
        text = answer.parameters[-1] if answer.parameters else ""
        failed = VmMigrateFailed(vm.ref, vm.resident_on, operation.destination, text)
        return tuple(failed.description)
    # Agents of version 0.1.0 report a locked disk under other codes, with the hypervisor's text as the last parameter.
    if answer.parameters and (locked := lock_error(answer.parameters[-1])):
        return tuple(locked.description)
    known: dict[str, str] = {vm.uuid: vm.ref}
    known |= {host.uuid: host.ref for host in pool.hosts.values()}
    known |= {sr.uuid: sr.ref for sr in pool.srs.values()}
    known |= names_of_missing(pool, operation.host, answer.code, answer.parameters)
    translated = [known.get(parameter, parameter) for parameter in answer.parameters]
    left = answer.observation
    if translated and answer.code == VmBadPowerState.code and left and has_machine(left):
        # The host reports its domain's state; the VM of a domain that crashed and is preserved is Paused.
        translated[-1] = power_state_of(left).lower()
    return (answer.code, *translated)
