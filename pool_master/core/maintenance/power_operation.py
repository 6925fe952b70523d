"""The operation that reboots or shuts down a host: its command and its result.

After the command, the host is expected to stop responding (`Host.pending_power_action`). That does
not count as a host failure while the host is out of service.
"""

from dataclasses import replace

from pool_master.core.devices.operations import end_device_task
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import DeviceOperation
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import CommandFailed, CommandSucceeded, StopMachine
from shared.xenapi.enums import HostOperation
from shared.xenapi.refs import NULL_VM, HostRef


def accept_stop(host: Host, operation: HostOperation, context: Context) -> ev.Event:
    """Return the event that accepts a reboot or shutdown of a host without guests."""
    return ev.DeviceOperationAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        object_class="host",
        device=host.ref,
        name=host.boot_id,
        operation=operation,
        vm=NULL_VM,
        host=host.ref,
        incarnation=0,
    )


def accept_stop_after_evacuation(
    host: Host, operation: HostOperation, context: Context
) -> ev.Event:
    """Return the event that accepts an evacuated host's reboot or shutdown as a new task."""
    stop_context = replace(
        context, command_id=f"{context.command_id}/{host.uuid}/power", label=f"host.{operation}"
    )
    return accept_stop(host, operation, stop_context)


def stop_target(pool: Pool, operation: DeviceOperation) -> tuple[str, int] | None:
    """Return the command's target: the host's UUID and incarnation 0, or None if it is gone."""
    host = pool.hosts.get(HostRef(operation.device))
    return None if host is None else (host.uuid, 0)


def stop_action(_pool: Pool, operation: DeviceOperation) -> StopMachine:
    """Return the action that reboots or shuts down the machine."""
    reboots = operation.operation == HostOperation.REBOOT
    return StopMachine(reboots=reboots, boot_id=operation.name)


def handle_stop_result(
    pool: Pool,
    operation: DeviceOperation,
    result: CommandSucceeded | CommandFailed,
    _context: Context,
) -> list[ev.Event]:
    """Return the events that end the operation and any evacuation with the host's result."""
    ended = end_device_task(pool, operation, result)
    evacuation = pool.evacuation_of(operation.host)
    return [ended] if evacuation is None else [ended, with_changes(ended, task=evacuation)]


def complete_stop_on_host_loss(pool: Pool, operation: DeviceOperation) -> list[ev.Event]:
    """Return the events that let the operation and any evacuation succeed.

    The host was declared dead before its response arrived, which is the expected effect of the
    command.
    """
    evacuation = pool.evacuation_of(operation.host)
    return [
        ev.TaskSucceeded(task=task) for task in (operation.task, evacuation) if task is not None
    ]
