"""The order in which the pool starts VMs, and stops them in reverse: by `order`, and each after those that it `needs`.

Rules:
- A VM has answered when its `ready-port` has accepted a connection; without one, when its guest agent reports.
- It is waited for `ready-wait-s` from its start, and as long before that if the pool is about to start it. One that nobody
  starts holds nobody up.
- A circle is refused when it is set. The VMs of one that came otherwise, as by an import, need nothing.
"""

from datetime import datetime, timedelta
from enum import Enum

from pool_master.core.rules.needs_graph import is_guest, node_of, reaches
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.settings import NEEDS, READY_PORT, READY_WAIT
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import VmRef

# Whether its `order` is negative, that `order`, and how long the chain is of those that it needs there.
StartOrder = tuple[bool, int, int]


class Awaited(Enum):
    """What a VM waits for before the pool starts it."""

    NOTHING = "it can start"
    ANSWER = "all that it needs run, and one has not answered yet"
    START = "one that it needs has yet to start"


def start_order(pool: Pool, vm: Vm) -> StartOrder:
    """Return the VM's place in the order in which VMs start; they stop in the reverse one."""
    return node_of(pool, vm.ref).order


def awaited_by(pool: Pool, vm: Vm, *, since: datetime, now: datetime) -> Awaited:
    """Return what a VM waits for that is to start `since` then."""
    found = Awaited.NOTHING
    for needed in needed_by(pool, vm):
        if is_running(pool, needed):
            if not has_answered(pool, needed) and now < answer_due(needed):
                found = Awaited.ANSWER
        elif _is_coming(pool, needed):
            # It may have to wait for others itself.
            chain_wait = timedelta(seconds=node_of(pool, needed.ref).chain_wait_s)
            if now < since + chain_wait:
                return Awaited.START
    return found


def needed_by(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the VMs that this one needs."""
    return [pool.vms[ref] for ref in node_of(pool, vm.ref).needed]


def is_running(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM runs on a host that responds."""
    return vm.power_state is PowerState.RUNNING and not pool.is_host_offline(vm)


def has_answered(pool: Pool, vm: Vm) -> bool:
    """Return whether a running VM has answered since it was started."""
    if READY_PORT.of(vm.config.other_config) is not None:
        return vm.answered_incarnation == vm.incarnation
    guest = pool.vm_guest_metrics.get(vm.guest_metrics)
    return guest is not None and guest.PV_drivers_detected


def answer_due(vm: Vm) -> datetime:
    """Return until when a running VM is waited for."""
    return vm.booted_at + timedelta(seconds=READY_WAIT.of(vm.config.other_config))


def assert_can_need(pool: Pool, vm: Vm, text: str) -> None:
    """Check what a VM's `needs` is set to.

    Raises:
        InvalidValue: it names what is no VM, or there would be a circle.
    """
    held = NEEDS.of(vm.config.other_config)
    visited: set[VmRef] = set()
    for uuid in (each for each in NEEDS.values.read(text) if each not in held):
        needed = pool.vm_of_uuid(uuid)
        if needed is None or not is_guest(needed):
            why = "there is no such VM"
        elif reaches(pool, needed.ref, vm.ref, visited):
            why = "that would be a circle: it is this VM, or needs it"
        else:
            continue
        raise InvalidValue(f"other_config:{NEEDS.key}", f"{uuid} ({why})")


def _is_coming(pool: Pool, vm: Vm) -> bool:
    """Whether a VM that does not run is being started, or is to be: also when its host is back, or given up."""
    if vm.current_operations or vm.ref in pool.restarts or pool.is_host_offline(vm):
        return True
    return any(vm.ref in host.away for host in pool.hosts.values())
