"""Compares the failover plan of a simulated pool with that of the real pool it started from.

A simulated host that reports other hardware, networks or storage than the real one changes where
VMs can start. All invariants would still hold, but the run would not test the real pool.
"""

from collections.abc import Iterator, Sequence

from pool_master.core.ha.planner import ALIVE, guest_of, layout_of, max_failures
from pool_master.core.log import events as ev
from pool_master.core.rules.capacity.placement import allocatable_memory
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import VmRef


def plan_differences(real: Pool, simulated: Pool, events: Sequence[ev.RecordedEvent]) -> list[str]:
    """Describe each difference between the plans of two states, causes before consequences.

    `events` lead from `real` to `simulated`. VMs on which the pool was or began operating are not
    compared. If there are such VMs, the hosts that the plan chooses are not compared either.
    """
    busy = _busy_vms(real, events)
    vms = [vm.ref for vm in real.vms.values() if is_guest(vm) and vm.ref not in busy]
    expected, actual = (
        dict((*_host_facts(x), *_vm_facts(x, vms), *(() if busy else _plan_facts(x))))
        for x in (real, simulated)
    )
    return [
        f"{subject}: {text} in the log, but {actual.get(subject, 'none')} in the simulation"
        for subject, text in expected.items()
        if actual.get(subject) != text
    ]


def _busy_vms(real: Pool, events: Sequence[ev.RecordedEvent]) -> set[VmRef]:
    """Return the VMs whose state may change for a reason that the real pool has too.

    A VM that is halted before any operation on it is accepted does not count, because its guest was
    not recreated correctly.
    """
    first: dict[VmRef, ev.Event] = {}
    for recorded in events:
        if isinstance(recorded.event, ev.OperationAccepted | ev.VmHalted):
            first.setdefault(recorded.event.vm, recorded.event)
    return {
        vm.ref
        for vm in real.vms.values()
        if vm.current_operations
        or vm.ref in real.restarts
        or real.is_host_offline(vm)
        or isinstance(first.get(vm.ref), ev.OperationAccepted)
    }


def _host_facts(pool: Pool) -> Iterator[tuple[str, str]]:
    for host in pool.hosts.values():
        name = host.name_label
        pifs = (x for x in pool.pifs.values() if x.host == host.ref and x.currently_attached)
        bridges = sorted(pool.networks[pif.network].config.bridge for pif in pifs)
        yield f"the bridges of {name}", ", ".join(bridges) or "none"
        yield f"the memory of {name}", f"{allocatable_memory(pool, host.ref)} bytes"
        yield f"the state of {name}", "live" if pool.is_reachable(host.ref) else "unreachable"
        yield f"the watchdog of {name}", "present" if host.has_watchdog else "none"
        if pool.is_reachable(host.ref):
            yield f"the fence device of {name}", "trusted" if host.trusted_fence_device else "none"


def _vm_facts(pool: Pool, refs: list[VmRef]) -> Iterator[tuple[str, str]]:
    for vm in (pool.vms[ref] for ref in refs if ref in pool.vms):
        yield f"the state of {_name(vm)}", f"{vm.power_state} (incarnation {vm.incarnation})"
        if vm.power_state in ALIVE and vm.config.ha_restart_priority:
            hosts = sorted(pool.hosts[ref].name_label for ref in guest_of(pool, vm).may_boot_on)
            yield f"the possible hosts of {_name(vm)}", ", ".join(hosts) or "none"


def _plan_facts(pool: Pool) -> Iterator[tuple[str, str]]:
    layout = layout_of(pool)
    yield "the tolerated host failures", str(max_failures(layout))
    for failed, guests in layout.guests.items():
        placements = layout.without_hosts([failed]).choose_hosts()
        for guest in guests:
            host = pool.hosts[placements[guest.vm]].name_label if guest.vm in placements else "none"
            yield f"the failover host of {_name(pool.vms[guest.vm])}", host


def _name(vm: Vm) -> str:
    return f"VM {vm.config.name_label} ({vm.uuid})"
