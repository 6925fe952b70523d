"""Cancels the starts that wait for a broken dependency of their host.

A cancellation is only a request. The host fails the start once it has proof that the guest cannot
run (I1), and a restart then continues on another host. A start that no healthy host could take over
is left alone, because it can still succeed where it is.

A start or resume is cancelled if its host's hypervisor or storage has failed, its system disk is
full, or a dependency hangs.

See docs/design/host-health.md#a-hung-libvirtd.
"""

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.host_operations import is_blocking
from pool_master.core.rules.capacity.impairments import conditions_affecting
from pool_master.core.rules.capacity.placement import fitting_hosts
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import HostRef


def decide_stuck_starts(pool: Pool, _context: Context) -> list[ev.Event]:
    """Return the events that cancel the starts and resumes that another host would complete."""
    if not any(host.reported_conditions for host in pool.hosts.values()):
        return []
    events: list[ev.Event] = []
    for operation in pool.in_flight(Operation).values():
        is_start = isinstance(operation.arguments, args.Start | args.Resume) and operation.step == 0
        vm = pool.vms.get(operation.vm)
        if vm is None or not is_start or operation.is_cancelling:
            continue
        if _is_blocked(pool, vm, operation.host) and not all(
            _is_blocked(pool, vm, host) for host in fitting_hosts(pool, vm)
        ):
            error = OperationNotAllowed(
                f"{pool.hosts[operation.host].name_label} is degraded, and cannot complete the "
                "start; start the VM on another host"
            )
            events.append(
                ev.CancelRequested(task=operation.task, error_info=tuple(error.description))
            )
    return events


def _is_blocked(pool: Pool, vm: Vm, host: HostRef) -> bool:
    return any(map(is_blocking, conditions_affecting(pool, vm, host)))
