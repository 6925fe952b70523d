"""VM_group.create, VM_group.destroy and VM.set_groups."""

from typing import Annotated

from pool_master.core.log import events as ev
from pool_master.core.log import vm_group_events as gev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import lookup_record
from pool_master.core.schema.datamodel import command, record_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.vm_group import VmGroup, VmGroupConfig
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import VmGroupRef, derive, derive_ref


def created_vm_group(context: Context) -> VmGroupRef:
    """Return the reference of the group that this command creates."""
    return VmGroupRef(derive_ref(context.command_id, "VM_group"))


@call(command, role=Role.VM_ADMIN, result=created_vm_group)
def create(
    pool: Pool, context: Context, args: Annotated[VmGroupConfig, record_of("VM_group")]
) -> list[ev.Event]:
    """Create a new VM_group instance, and return its handle.

    With the placement "anti_affinity", the group's VMs run on different hosts if memory allows.
    With "affinity", they run on the same host if memory allows. With the prefix "strict_", the rule
    is mandatory, and a VM that would violate it does not start.
    """
    if created_vm_group(context) in pool.vm_groups:
        return []
    uuid = derive(context.command_id, "VM_group")
    return [gev.VmGroupCreated(group=created_vm_group(context), uuid=uuid, config=args)]


@call(command, role=Role.VM_ADMIN)
def destroy(self: VmGroup) -> list[ev.Event]:
    """Destroy the specified VM_group instance. Its VMs are kept."""
    return [gev.VmGroupDestroyed(group=self.ref)]


@call(command, role=Role.VM_ADMIN, of="VM")
def set_groups(pool: Pool, self: Vm, value: tuple[VmGroupRef, ...]) -> list[ev.Event]:
    """Set the VM groups to which this VM belongs."""
    if self.is_control_domain:
        raise OperationNotAllowed("Control domains cannot be added to VM groups")
    groups = tuple(
        dict.fromkeys(lookup_record(pool.vm_groups, "VM_group", ref).ref for ref in value)
    )
    return [] if groups == self.groups else [gev.VmGroupsSet(vm=self.ref, groups=groups)]
