"""Defines for each kind of operation how its commands are derived and how it ends.

Commands are derived from the pool state, so a new leader resumes all operations in flight.
Evacuations are not listed here, because the leader executes them instead of a host (see
`hosts.evacuation_steps`).
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from pool_master.core.devices.limits import handle_limits_result, limits_action
from pool_master.core.devices.operations import undo_failed_plug
from pool_master.core.devices.removal import complete_removal
from pool_master.core.devices.running_disks import disk_action, handle_disk_result
from pool_master.core.devices.vif import handle_vif_result, vif_action
from pool_master.core.devices.vusb import handle_vusb_result, vusb_action
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.power_operation import (
    complete_stop_on_host_loss,
    handle_stop_result,
    stop_action,
    stop_target,
)
from pool_master.core.migration.hand_over import is_migration_committed
from pool_master.core.networks.uplinks import handle_pif_result, pif_action, pif_target
from pool_master.core.reconciler.sagas import decide_vm_host_lost, decide_vm_result, vm_action
from pool_master.core.reconciler.storage.sagas import (
    decide_storage_host_lost,
    decide_storage_result,
    storage_action,
    storage_target,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import HostOperationRecord, Pool
from pool_master.core.state.task import DEVICE_LIMITS, DeviceOperation, Operation
from pool_master.core.vm.suspend import STEP_RESTORE
from shared.protocol.messages import CommandFailed, CommandSucceeded, HostAction
from shared.xenapi.errors import HostOffline


def _fail_as_host_offline(_pool: Pool, operation: HostOperationRecord) -> list[ev.Event]:
    error = tuple(HostOffline(operation.host).description)
    return [ev.TaskFailed(task=operation.task, error_info=error)]


@dataclass(frozen=True, slots=True, kw_only=True)
class OperationKind:
    """The handlers for one kind of operation that hosts execute.

    `core/apply` applies the events that begin and end the operation.

    Attributes:
        target: returns the UUID by which the host serializes the command, and an incarnation. It
            returns None if the object no longer exists, and the operation then fails.
        action: returns the action of the current step, or None if there is nothing to send yet.
        on_result: returns the events that follow the host's result.
        on_host_lost: returns the events that follow when the host is declared dead.
        is_past_cancel: returns whether it is too late to send a cancel command.
    """

    target: Callable[[Pool, Any], tuple[str, int] | None]
    action: Callable[[Pool, Any], HostAction | None]
    on_result: Callable[[Pool, Any, CommandSucceeded | CommandFailed, Context], list[ev.Event]]
    on_host_lost: Callable[[Pool, Any], list[ev.Event]] = _fail_as_host_offline
    is_past_cancel: Callable[[Any], bool] = lambda _operation: False


def _vm_target(pool: Pool, operation: Operation | DeviceOperation) -> tuple[str, int] | None:
    vm = pool.vms.get(operation.vm)
    return None if vm is None else (vm.uuid, operation.incarnation)


def _handle_device_result(
    pool: Pool,
    operation: DeviceOperation,
    result: CommandSucceeded | CommandFailed,
    context: Context,
) -> list[ev.Event]:
    handle = handle_vif_result if operation.object_class == "VIF" else handle_disk_result
    events = handle(pool, operation, result, context)
    if operation.is_removal:
        return complete_removal(pool, operation, context, events)
    return undo_failed_plug(operation, result, events)


def _is_committed(operation: Operation) -> bool:
    """Return whether a migration has passed its commit point, or a resume has restored its guest."""
    is_restored = isinstance(operation.arguments, args.Resume) and operation.step > STEP_RESTORE
    return is_restored or is_migration_committed(operation)


# Keyed by the operation's `object_class`: the class of the object that it changes.
KINDS: Final[Mapping[str, OperationKind]] = {
    "VM": OperationKind(
        target=_vm_target,
        action=vm_action,
        on_result=decide_vm_result,
        on_host_lost=decide_vm_host_lost,
        is_past_cancel=_is_committed,
    ),
    "VBD": OperationKind(target=_vm_target, action=disk_action, on_result=_handle_device_result),
    "VIF": OperationKind(target=_vm_target, action=vif_action, on_result=_handle_device_result),
    "VUSB": OperationKind(target=_vm_target, action=vusb_action, on_result=handle_vusb_result),
    DEVICE_LIMITS: OperationKind(
        target=_vm_target, action=limits_action, on_result=handle_limits_result
    ),
    "PIF": OperationKind(target=pif_target, action=pif_action, on_result=handle_pif_result),
    "host": OperationKind(
        target=stop_target,
        action=stop_action,
        on_result=handle_stop_result,
        on_host_lost=complete_stop_on_host_loss,
    ),
    "SR": OperationKind(
        target=storage_target,
        action=storage_action,
        on_result=decide_storage_result,
        on_host_lost=decide_storage_host_lost,
    ),
}
