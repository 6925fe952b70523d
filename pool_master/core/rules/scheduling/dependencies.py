"""Start order and dependencies of VMs, from their `order` and `needs` settings.

The pool starts VMs by ascending `order`, each after the VMs that it `needs`, and stops them in
reverse.

- A VM is ready when its `ready-port` has accepted a connection. Without that setting, it is ready
  when its guest agent reports.
- Dependents wait up to `ready-wait-s` after the VM's start, and as long again before it if the pool
  is about to start the VM. A halted VM that is not going to be started delays no other VM.
- A dependency cycle is refused when it is set. If a cycle arises otherwise, such as by an import,
  the `needs` of its VMs are ignored.
"""

from datetime import datetime, timedelta
from enum import Enum

from pool_master.core.rules.scheduling.dependency_graph import depends_on, is_guest, node_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.settings.definitions import NEEDS, READY_PORT, READY_WAIT
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import VmRef

# A sort key: whether the effective `order` is negative, that `order`, and the depth of the
# dependency chain within that `order`.
StartOrder = tuple[bool, int, int]


class DependencyWait(Enum):
    """The reason why a VM must wait for its dependencies before the pool starts it."""

    NOTHING = "the VM can start"
    READINESS = "a dependency is running, but is not ready yet"
    START = "a dependency has not started yet"


def start_order(pool: Pool, vm: Vm) -> StartOrder:
    """Return the VM's sort key in the start order. VMs stop in the reverse order."""
    return node_of(pool, vm.ref).order


def dependency_wait(pool: Pool, vm: Vm, *, since: datetime, now: datetime) -> DependencyWait:
    """Return the reason why the VM must still wait for its dependencies, or NOTHING.

    `since` is the time at which the VM's start became due. A running dependency is awaited until
    its `ready_deadline`. Any other is awaited only if it is expected to start, and for at most its
    `chain_wait_s` after `since`. START takes precedence over READINESS.
    """
    wait = DependencyWait.NOTHING
    for needed in dependencies_of(pool, vm):
        if is_running(pool, needed):
            if not is_vm_ready(pool, needed) and now < ready_deadline(needed):
                wait = DependencyWait.READINESS
        elif _is_start_expected(pool, needed):
            # The dependency may itself be waiting for other VMs.
            chain_wait = timedelta(seconds=node_of(pool, needed.ref).chain_wait_s)
            if now < since + chain_wait:
                return DependencyWait.START
    return wait


def dependencies_of(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the VMs that this VM directly needs; none if it is part of a dependency cycle."""
    return [pool.vms[ref] for ref in node_of(pool, vm.ref).needed]


def is_running(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM is running on a reachable host."""
    return vm.power_state is PowerState.RUNNING and not pool.is_host_offline(vm)


def is_vm_ready(pool: Pool, vm: Vm) -> bool:
    """Return whether a running VM has become ready since its start.

    With a `ready-port`, the current incarnation must have accepted a connection on that port.
    Otherwise its guest agent must have been detected.
    """
    if READY_PORT.value_in(vm.config.other_config) is not None:
        return vm.ready_incarnation == vm.incarnation
    guest = pool.vm_guest_metrics.get(vm.guest_metrics)
    return guest is not None and guest.PV_drivers_detected


def ready_deadline(vm: Vm) -> datetime:
    """Return the time at which dependents stop waiting for a running VM to become ready."""
    return vm.booted_at + timedelta(seconds=READY_WAIT.value_in(vm.config.other_config))


def validate_needs(pool: Pool, vm: Vm, text: str) -> None:
    """Validate `text` as the VM's new `needs` setting. Entries that it already has are not checked.

    Raises:
        InvalidValue: a new entry is not a runnable VM, or would create a dependency cycle.
    """
    current = NEEDS.value_in(vm.config.other_config)
    visited: set[VmRef] = set()
    for uuid in (each for each in NEEDS.values.read(text) if each not in current):
        needed = pool.vm_of_uuid(uuid)
        if needed is None or not is_guest(needed):
            why = "there is no such VM"
        elif depends_on(pool, needed.ref, vm.ref, visited):
            why = "dependency cycle: it is this VM, or needs this VM"
        else:
            continue
        raise InvalidValue(f"other_config:{NEEDS.key}", f"{uuid} ({why})")


def _is_start_expected(pool: Pool, vm: Vm) -> bool:
    """Return whether a VM that is not running is being started or is expected to start.

    This includes a VM that waits for its host to return, or to be declared dead.
    """
    if vm.current_operations or vm.ref in pool.restarts or pool.is_host_offline(vm):
        return True
    return any(vm.ref in host.evacuated for host in pool.hosts.values())
