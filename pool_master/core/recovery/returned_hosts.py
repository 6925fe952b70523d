"""Restarts the VMs that a host has lost, if the host returns before these VMs were reset.

A host failure does not always end with a reset of the host's VMs (restarts.py). After a short power
failure the host is never declared dead, and after a failure of many hosts the pool waits for them.
The host itself then reports that the guests are gone: in its inventory, or in the result of an
operation that was in flight. The same VMs must restart in all these cases.

Safety (I1): a restart is scheduled only together with the VmHalted event that the report causes.
"""

from typing import Final

from pool_master.core.ha.desired_state import STOPPING, starts_with_its_host
from pool_master.core.log import events as ev
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.migration.hand_over import is_migration_committed
from pool_master.core.recovery.restarts import restarts_after_host_failure
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import VmOperation

# A guest that ended with its host's boot is reported with one of these causes.
_UNSPECIFIC_CAUSES: Final = (HaltCause.OTHER, HaltCause.DESTROYED, HaltCause.NOT_FOUND)


def restarts_of_lost_guests(
    pool: Pool, events: list[ev.Event], *, is_inventory: bool
) -> list[ev.Event]:
    """Return the restarts of the VMs that `events` halt because their host was down.

    `events` follow from one report. If that is an inventory, a VM that starts with its host is
    restarted after any stop but its own power-off, because its agent may have been down. A VM whose
    restart is already among `events` is skipped.
    """
    due = {event.vm for event in events if isinstance(event, ev.VmRestartScheduled)}
    restarts: list[ev.Event] = []
    for event in events:
        if not isinstance(event, ev.VmHalted) or event.vm in due or event.vm not in pool.vms:
            continue
        vm = pool.vms[event.vm]
        if _has_ended_with_its_host(pool, vm, event.cause):
            is_due = restarts_after_host_failure(pool, vm)
        else:
            is_unwanted = is_inventory and event.cause is not HaltCause.POWERED_OFF
            is_due = is_unwanted and starts_with_its_host(pool, vm)
        if is_due and not any(map(_is_meant_to_halt, pool.operations_of(vm))):
            restarts.append(ev.VmRestartScheduled(vm=vm.ref, cause=RestartCause.HOST_WAS_DOWN))
    return restarts


def _has_ended_with_its_host(pool: Pool, vm: Vm, cause: HaltCause) -> bool:
    host = pool.hosts.get(vm.resident_on)
    is_of_earlier_boot = host is not None and host.lost_guests.get(vm.ref) == vm.incarnation
    return cause.is_host_failure or (is_of_earlier_boot and cause in _UNSPECIFIC_CAUSES)


def _is_meant_to_halt(operation: Operation) -> bool:
    """Return whether a user stops the VM, or the guest may already run in another pool."""
    has_left = isinstance(operation.arguments, args.Outgoing) and is_migration_committed(operation)
    return has_left or operation.kind in (*STOPPING, VmOperation.REVERT)
