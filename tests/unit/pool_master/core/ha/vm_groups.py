"""Builders of VM groups."""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import vm_group_events as gev
from pool_master.core.state.vm_group import VmGroupConfig
from shared.xenapi.enums import PlacementPolicy
from shared.xenapi.refs import VmGroupRef, VmRef, derive_ref

GROUP: Final = VmGroupRef("OpaqueRef:group")


def made(
    group: VmGroupRef = GROUP, placement: PlacementPolicy = PlacementPolicy.ANTI_AFFINITY
) -> ev.Event:
    config = VmGroupConfig(name_label="web", placement=placement)
    return gev.VmGroupCreated(group=group, uuid=f"uuid of {group}", config=config)


def vm_ref(name: str) -> VmRef:
    return VmRef(derive_ref(name, "VM"))
