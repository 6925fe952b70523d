"""Builders of VMs with host preferences, and of groups with affinity rules."""

from typing import Any

from pool_master.core.log import events as ev
from pool_master.core.log import vm_group_events as gev
from pool_master.core.state.vm_group import VmGroupConfig
from shared.xenapi.enums import PlacementPolicy
from shared.xenapi.refs import HostRef, VmGroupRef, derive
from tests.support.facts import host_uuid, vm_created, vm_started
from tests.unit.pool_master.core.ha.vm_groups import vm_ref

LICENCE = VmGroupRef("OpaqueRef:licence")


def wishing(**hosts: tuple[int, ...]) -> dict[str, Any]:
    """Settings of a VM that names these hosts."""
    named = {
        key.replace("_", "-"): ", ".join(map(host_uuid, numbers)) for key, numbers in hosts.items()
    }
    return {"other_config": {"mac_seed": "seed", **named}}


def grouped(policy: PlacementPolicy, *hosts: HostRef | None) -> list[ev.Event]:
    """VMs vm0, vm1 and so on of one group, each running on a host, or Halted."""
    config = VmGroupConfig(name_label="g", placement=policy)
    facts: list[ev.Event] = [gev.VmGroupCreated(group=LICENCE, uuid="g", config=config)]
    for number, host in enumerate(hosts):
        vm = vm_ref(f"vm{number}")
        facts += [vm_created(vm, derive(f"vm{number}", "VM"))]
        facts += [gev.VmGroupsSet(vm=vm, groups=(LICENCE,))]
        facts += [] if host is None else [vm_started(vm, host)]
    return facts
