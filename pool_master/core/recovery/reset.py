"""VM.power_state_reset: marks a VM as Halted when its guest has certainly stopped.

A VM on a failed host is still recorded as running, so it cannot start elsewhere until it is reset.
Resetting a VM whose guest still runs would allow split brain. Clients, high availability and
host.declare_dead therefore all use `reset`.

Safety (I1): `reset` fails if any host may still run the VM. It checks the resident host, the
scheduled host, and both ends of every operation in flight. It also fails after the commit point of
a migration to another pool.
"""

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration.hand_over import is_migration_committed
from pool_master.core.rules.allowed.host_operations import live_error
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.storage.suspend_images import discard_saved_memory
from shared.xenapi.enums import PowerState, Role, VmOperation
from shared.xenapi.errors import CannotResetControlDomain, HostIsLive, HostOffline
from shared.xenapi.refs import NULL_HOST


@call(command, operation=VmOperation.POWER_STATE_RESET, role=Role.POOL_OPERATOR)
def power_state_reset(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Reset the power state of the VM to halted, in the database only.

    The call is intended for a VM whose host is dead. It does not wait for other operations, and
    those in progress fail with HOST_OFFLINE. The memory image of a suspended VM is deleted. For a
    control domain, the error is CANNOT_RESET_CONTROL_DOMAIN.

    The call fails with HOST_IS_LIVE while any host may still be running the guest. If that host is
    not responding, a second error parameter advises calling host.declare_dead once the machine is
    known to be off.
    """
    if vm.is_control_domain:
        raise CannotResetControlDomain(vm.ref)
    if error := operation_error(vm, VmOperation.POWER_STATE_RESET):
        raise error
    return [*discard_saved_memory(pool, vm, context.command_id), *reset(pool, vm)]


def reset(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the events that fail the VM's operations and set the VM to Halted.

    The result is empty if the VM is already halted and has no operations.

    Raises:
        HostIsLive: a host of this pool may still run the VM, or the VM's migration to another pool
            has passed its commit point.
    """
    operations = pool.operations_of(vm)
    for operation in operations:
        if isinstance(operation.arguments, args.Outgoing) and is_migration_committed(operation):
            # The guest has left, and only the other pool knows whether it is running.
            destination = operation.arguments.migrate_command
            raise HostIsLive("" if destination is None else destination.destination_host)
    hosts = dict.fromkeys((vm.resident_on, vm.scheduled_to_be_resident_on))
    # A host that executes an operation may already run a domain that is not in the event log yet.
    hosts |= dict.fromkeys(
        host for operation in operations for host in (operation.host, operation.destination)
    )
    hosts.pop(NULL_HOST, None)
    for host in hosts:
        if pool.may_run(vm.ref, host):
            raise live_error(pool, host)
    ends: list[ev.Event] = [
        ev.TaskFailed(
            task=operation.task, error_info=(HostOffline.code, operation.host, "power_state_reset")
        )
        for operation in operations
    ]
    if vm.power_state is PowerState.HALTED and not ends:
        return []
    evidence = "; ".join(f"{pool.hosts[host].name_label} was declared dead" for host in hosts)
    evidence = evidence or "the VM has no host"
    return [
        *ends,
        ev.VmPowerStateReset(vm=vm.ref, evidence=evidence, incarnation_left=vm.incarnation),
    ]
