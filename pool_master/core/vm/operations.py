"""Helpers that accept, advance and cancel operations on VMs.

API methods perform all checks first, and create events last. They do not create host commands,
which reconciler/commands.py derives from the accepted operation.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.state import arguments as args
from pool_master.core.state.pci import PciClaim
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import VmOperation
from shared.xenapi.refs import HostRef


def host_for_operation(pool: Pool, vm: Vm, kind: VmOperation) -> HostRef:
    """Check that the operation is allowed on the VM now, and return the VM's host.

    Raises:
        HostOffline: the VM's host is offline, so the operation cannot be executed.
        XenApiError: the VM's state does not allow the operation.
    """
    if error := operation_error(vm, kind, is_host_offline=pool.is_host_offline(vm)):
        raise error
    return vm.resident_on


def accept(
    vm: Vm,
    kind: VmOperation,
    context: Context,
    *,
    host: HostRef,
    incarnation: int | None = None,
    arguments: args.VmArguments | None = None,
    pci_claims: tuple[PciClaim, ...] = (),
) -> ev.OperationAccepted:
    """Return the event that accepts an operation on a VM.

    Once this event is in the event log, the operation ends exactly once (I5). `incarnation`
    defaults to the VM's current incarnation.
    """
    return ev.OperationAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        operation=kind,
        vm=vm.ref,
        host=host,
        incarnation=vm.incarnation if incarnation is None else incarnation,
        arguments=arguments,
        pci_claims=pci_claims,
    )


def advance_operation(operation: Operation, host: HostRef) -> ev.OperationAdvanced:
    """Return the event that advances the operation to its next step, which runs on `host`."""
    return ev.OperationAdvanced(task=operation.task, step=operation.step + 1, host=host)


# The operations that a hard shutdown or reboot cancels.
_PREEMPTED: Final = {
    VmOperation.HARD_SHUTDOWN: (*operations_with(Trait.CANCELLABLE), VmOperation.HARD_REBOOT),
    VmOperation.HARD_REBOOT: operations_with(Trait.CANCELLABLE),
}


def cancel_preempted(pool: Pool, vm: Vm, kind: VmOperation) -> list[ev.Event]:
    """Return the events that cancel the operations which a hard shutdown or reboot preempts.

    The list is empty for any other `kind`.
    """
    preempted = _PREEMPTED.get(kind, ())
    return [
        ev.CancelRequested(task=running.task)
        for running in pool.operations_of(vm)
        if running.kind in preempted and not running.is_cancelling
    ]
