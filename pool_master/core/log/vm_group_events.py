"""Events about VM groups. The rules in events.py apply."""

from pool_master.core.schema.event import Event
from pool_master.core.state.vm_group import VmGroupConfig
from shared.xenapi.refs import VmGroupRef, VmRef


class VmGroupCreated(Event, frozen=True, kw_only=True):
    """A VM group was created."""

    group: VmGroupRef
    uuid: str
    config: VmGroupConfig


class VmGroupDestroyed(Event, frozen=True, kw_only=True):
    """The group was destroyed; its VMs are no longer in any group."""

    group: VmGroupRef


class VmGroupsSet(Event, frozen=True, kw_only=True):
    """The VM is now in exactly these groups."""

    vm: VmRef
    groups: tuple[VmGroupRef, ...] = ()
