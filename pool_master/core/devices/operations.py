"""Accepts and completes operations on the devices of a running VM.

Device operations work like VM operations, but appear in the `current_operations` of the device
instead of the VM. Whether the command succeeds or fails, the device's new state is the state that
the host observes in the domain.
"""

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.network_events import VifDestroyed, VifPlugged
from pool_master.core.log.storage_events import VbdDestroyed, VbdPlugged
from pool_master.core.rules.storage.disks import missing_disk_refs
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import DeviceOperation
from pool_master.core.state.vm import Vm
from shared.protocol.messages import CommandFailed, CommandSucceeded, DomainObservation
from shared.xenapi.refs import NULL_VDI, VbdRef, VdiRef, VifRef

# How long a guest may take to release a device.
DETACH_TIMEOUT_S = 20.0


def accept_device_operation(
    vm: Vm,
    device: str,
    operation: str,
    context: Context,
    *,
    object_class: str,
    name: str,
    vdi: VdiRef = NULL_VDI,
) -> ev.DeviceOperationAccepted:
    """Return the event that accepts an operation on a device of a running VM.

    Args:
        device: the reference of the VBD, VIF or VUSB.
        operation: the XenAPI name of the operation, such as "plug".
        object_class: the device's XenAPI class: "VBD", "VIF" or "VUSB".
        name: the name by which the host identifies the device, such as "vda" or a MAC address.
        vdi: the medium for VBD.insert.
    """
    return ev.DeviceOperationAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        object_class=object_class,
        device=device,
        name=name,
        operation=operation,
        vm=vm.ref,
        host=vm.resident_on,
        incarnation=vm.incarnation,
        vdi=vdi,
    )


def observed_domain(
    pool: Pool, operation: DeviceOperation, result: CommandSucceeded | CommandFailed
) -> DomainObservation | None:
    """Return the host's observation of the operation's domain.

    The result is None if there is no observation, or if the VM was destroyed or has another
    incarnation by now.
    """
    vm, observation = pool.vms.get(operation.vm), result.observation
    if vm is None or observation is None:
        return None
    return (
        observation if vm.incarnation == observation.incarnation == operation.incarnation else None
    )


def end_device_task(
    pool: Pool, operation: DeviceOperation, result: CommandSucceeded | CommandFailed
) -> ev.TaskSucceeded | ev.TaskFailed:
    """Return the event that ends the task of a device operation.

    In an error, the names that the host uses are replaced by the pool's references.
    """
    if isinstance(result, CommandSucceeded):
        return ev.TaskSucceeded(task=operation.task)
    vm = pool.vms.get(operation.vm)
    refs: dict[str, str] = {} if vm is None else {vm.uuid: vm.ref}
    refs[operation.name] = operation.device
    refs |= missing_disk_refs(pool, operation.host, result.code, result.parameters)
    error = (result.code, *(refs.get(parameter, parameter) for parameter in result.parameters))
    return ev.TaskFailed(task=operation.task, error_info=error)


def undo_failed_plug(
    operation: DeviceOperation, result: CommandSucceeded | CommandFailed, events: list[ev.Event]
) -> list[ev.Event]:
    """Return `events`, and the removal of a new device that its guest has not received.

    A device that the host cannot provide would prevent the next start. One that only lacks a free
    slot is kept for that start.
    """
    is_plugged = any(isinstance(event, VifPlugged | VbdPlugged) for event in events)
    has_failed = isinstance(result, CommandFailed) and result.code != "VM_PCI_BUS_FULL"
    if is_plugged or not (operation.is_new and has_failed):
        return events
    if operation.object_class == "VIF":
        return [*events, VifDestroyed(vif=VifRef(operation.device))]
    return [*events, VbdDestroyed(vbd=VbdRef(operation.device))]
