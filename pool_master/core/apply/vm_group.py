"""Applies events about VM groups."""

from pool_master.core.apply.applies import applies
from pool_master.core.log import vm_group_events as gev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.rules.scheduling.affinity import MEMBERS
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.vm import Vm
from pool_master.core.state.vm_group import VmGroup
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.refs import NULL_HOST, VmRef


@applies
def _(pool: Pool, event: gev.VmGroupCreated, _recorded: RecordedEvent) -> Touched:
    return pool.put(VmGroup(ref=event.group, uuid=event.uuid, config=event.config))


@applies
def _(pool: Pool, event: gev.VmGroupDestroyed, _recorded: RecordedEvent) -> Touched:
    touched = pool.drop("VM_group", event.group)
    for ref in pool.linked_refs(MEMBERS, event.group):
        vm = pool.vms[VmRef(ref)]
        touched += pool.put(
            with_changes(vm, groups=tuple(x for x in vm.groups if x != event.group))
        )
    return touched


@applies
def _(pool: Pool, event: gev.VmGroupsSet, _recorded: RecordedEvent, vm: Vm) -> Touched:
    existing = tuple(group for group in event.groups if group in pool.vm_groups)
    # A new group rule overrides the host that a user chose earlier.
    return pool.put(with_changes(vm, groups=existing, chosen_host=NULL_HOST))
