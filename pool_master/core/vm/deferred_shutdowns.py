"""Delays shutdowns and reboots until earlier migrations and reboots of the VM have ended.

A hard shutdown or reboot cancels conflicting operations, and waits for them to end. Only then are
the guest's host and incarnation known. If it were sent earlier, a reboot could start a second guest
on the source of a migration that has just succeeded (split brain). A shutdown could succeed there
without having destroyed the guest.

Clean shutdowns and reboots are allowed during VM.migrate_send. They do not cancel it, but wait for
it for the same reason.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.storage.disks import can_access_sr, destination_vdis
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.vm.operations import advance_operation
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import HostOffline, VmRequiresSr
from shared.xenapi.refs import HostRef

# Operations after which the guest has another host or incarnation.
RELOCATING_OPERATIONS: Final = (*operations_with(Trait.MIGRATES), *operations_with(Trait.REBOOTS))
WAITS_FOR: Final = {
    VmOperation.HARD_SHUTDOWN: RELOCATING_OPERATIONS,
    VmOperation.HARD_REBOOT: RELOCATING_OPERATIONS,
    VmOperation.CLEAN_SHUTDOWN: (VmOperation.MIGRATE_SEND,),
    VmOperation.CLEAN_REBOOT: (VmOperation.MIGRATE_SEND,),
}
SHUTDOWNS: Final = (VmOperation.CLEAN_SHUTDOWN, VmOperation.HARD_SHUTDOWN)


def is_waiting(pool: Pool, operation: Operation, vm: Vm) -> bool:
    """Return whether the operation must wait for an earlier one before it is sent to a host."""
    return bool(_blocking_operations(pool, operation, vm))


def _blocking_operations(pool: Pool, operation: Operation, vm: Vm) -> list[Operation]:
    """Return the VM's earlier operations for which this operation must wait."""
    awaited = WAITS_FOR.get(operation.kind)
    if awaited is None:
        return []
    in_flight = pool.operations_of(vm)  # In the order in which they were accepted.
    return [other for other in in_flight[: in_flight.index(operation)] if other.kind in awaited]


def release_waiting(
    pool: Pool,
    ended: Operation,
    vm: Vm,
    guest_host: HostRef,
    *,
    is_gone: bool = False,
    have_disks_moved: bool = False,
) -> list[ev.Event]:
    """Return the events that continue or end the operations which waited only for `ended`.

    Args:
        guest_host: the host on which the guest is or last was. The operations continue there, or
            fail if that host may no longer run the VM.
        is_gone: no guest remains, so a shutdown succeeds immediately. A reboot still starts the VM.
        have_disks_moved: the VM gets the new disks of the migration `ended`. A reboot fails if
            `guest_host` has no access to them.
    """
    new_disks = destination_vdis(ended) if have_disks_moved else ()
    srs = (pool.vdis[vdi].config.SR for vdi in new_disks if vdi in pool.vdis)
    unreachable_sr = next((sr for sr in srs if not can_access_sr(pool, guest_host, sr)), None)
    released: list[ev.Event] = []
    for waiting in pool.operations_of(vm):
        if _blocking_operations(pool, waiting, vm) != [ended]:
            continue
        if is_gone and waiting.kind in SHUTDOWNS:
            released.append(ev.TaskSucceeded(task=waiting.task))
        elif not pool.may_run(vm.ref, guest_host):
            error = tuple(HostOffline(guest_host).description)
            released.append(ev.TaskFailed(task=waiting.task, error_info=error))
        elif unreachable_sr is not None:
            error = tuple(VmRequiresSr(vm.ref, unreachable_sr).description)
            released.append(ev.TaskFailed(task=waiting.task, error_info=error))
        else:
            released.append(advance_operation(waiting, guest_host))
    return released
