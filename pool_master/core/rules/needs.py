"""The order in which the pool starts VMs, and stops them in reverse: by `order`, and each after those that it `needs`.

Rules:
- A VM has answered when its `ready-port` has accepted a connection; without one, when its guest agent reports.
- It is waited for `ready-wait-s` from its start, and as long before that if the pool is about to start it. One that nobody
  starts holds nobody up.
- A circle is refused when it is set. The VMs of one that came otherwise, as by an import, need nothing.
"""

from datetime import datetime, timedelta
from enum import Enum
from typing import Final

from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.settings import NEEDS, NEEDS_MAX, READY_PORT, READY_WAIT
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import VmRef

# Of a longer chain of VMs that need each other, the rest does not count for the order.
CHAIN_MAX: Final = 16

# Whether its `order` is negative, that `order`, and how long the chain is of those that it needs there.
StartOrder = tuple[bool, int, int]


class Awaited(Enum):
    """What a VM waits for before the pool starts it."""

    NOTHING = "it can start"
    ANSWER = "all that it needs run, and one has not answered yet"
    START = "one that it needs has yet to start"


def start_order(pool: Pool, vm: Vm) -> StartOrder:
    """Return the VM's place in the order in which VMs start; they stop in the reverse one."""
    place, level = (vm.config.order < 0, vm.config.order, 0), needed_by(pool, vm)
    for depth in range(1, CHAIN_MAX + 1):
        if not level:
            break
        place = max(place, *((x.config.order < 0, x.config.order, depth) for x in level))
        level = [*{x.ref: x for each in level for x in _named_by(pool, each)}.values()]
    return place


def awaited_by(pool: Pool, vm: Vm, *, since: datetime, now: datetime) -> Awaited:
    """Return what a VM waits for that is to start `since` then."""
    found = Awaited.NOTHING
    for needed in needed_by(pool, vm):
        if is_running(pool, needed):
            if not has_answered(pool, needed) and now < answer_due(needed):
                found = Awaited.ANSWER
        elif _is_coming(pool, needed):
            # It may have to wait for others itself.
            chain = _with_all_needed(pool, [needed]).values()
            if now < since + sum(map(_wait_for, chain), timedelta()):
                return Awaited.START
    return found


def needed_by(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the VMs that this one needs."""
    named = _named_by(pool, vm)
    return [] if named and vm.ref in _with_all_needed(pool, named) else named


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
    return vm.booted_at + _wait_for(vm)


def assert_can_need(pool: Pool, vm: Vm, text: str) -> None:
    """Check what a VM's `needs` is set to.

    Raises:
        InvalidValue: it names what is no VM, or there would be a circle.
    """
    held = NEEDS.of(vm.config.other_config)
    for uuid in (each for each in NEEDS.values.read(text) if each not in held):
        needed = pool.vm_of_uuid(uuid)
        if needed is None or not is_guest(needed):
            why = "there is no such VM"
        elif vm.ref in _with_all_needed(pool, [needed]):
            why = "that would be a circle: it is this VM, or needs it"
        else:
            continue
        raise InvalidValue(f"other_config:{NEEDS.key}", f"{uuid} ({why})")


def is_guest(vm: Vm) -> bool:
    """Return whether it is a VM that can run: no template, snapshot or control domain."""
    return not (vm.config.is_a_template or vm.is_a_snapshot or vm.is_control_domain)


def _named_by(pool: Pool, vm: Vm) -> list[Vm]:
    found = map(pool.vm_of_uuid, NEEDS.of(vm.config.other_config)[:NEEDS_MAX])
    return [each for each in found if each is not None and is_guest(each)]


def _with_all_needed(pool: Pool, vms: list[Vm]) -> dict[VmRef, Vm]:
    """Return these VMs, those that they need, and so on."""
    found: dict[VmRef, Vm] = {}
    left = [*vms]
    while left:
        if (vm := left.pop()).ref not in found:
            found[vm.ref] = vm
            left += _named_by(pool, vm)
    return found


def _is_coming(pool: Pool, vm: Vm) -> bool:
    """Whether a VM that does not run is being started, or is to be: also when its host is back, or given up."""
    if vm.current_operations or vm.ref in pool.restarts or pool.is_host_offline(vm):
        return True
    return any(vm.ref in host.away for host in pool.hosts.values())


def _wait_for(vm: Vm) -> timedelta:
    return timedelta(seconds=READY_WAIT.of(vm.config.other_config))
