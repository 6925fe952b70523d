"""Affinity rules of a VM: its preferred hosts, its allowed hosts and its VM groups.

Hosts are listed by UUID in VM.other_config, because XenAPI's `affinity` holds only one host. A VM
counts on the host to which it is being started or migrated, and otherwise on its current host.
"""

from collections import Counter
from collections.abc import Container, Iterable
from typing import Final

from pool_master.core.rules.scheduling.scheduler import GroupRule
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.settings.definitions import ALLOWED_HOSTS, PREFERRED_HOSTS
from shared.xenapi.enums import PlacementPolicy
from shared.xenapi.refs import NULL_HOST, HostRef, VmGroupRef, VmRef

MEMBERS: Final = "VM_group.VMs"
# (is_apart, is_strict) for each placement policy.
_GROUP_RULES: Final = {
    PlacementPolicy.ANTI_AFFINITY: (True, False),
    PlacementPolicy.STRICT_ANTI_AFFINITY: (True, True),
    PlacementPolicy.AFFINITY: (False, False),
    PlacementPolicy.STRICT_AFFINITY: (False, True),
}


def has_affinity(vm: Vm) -> bool:
    """Return whether the VM has an affinity host, preferred or allowed hosts, or a VM group."""
    config = vm.config
    return (
        config.affinity != NULL_HOST
        or bool(vm.groups)
        or PREFERRED_HOSTS.key in config.other_config
        or ALLOWED_HOSTS.key in config.other_config
    )


def preferred_hosts(pool: Pool, vm: Vm) -> tuple[HostRef, ...]:
    """Return the existing hosts that the VM prefers, best first: `affinity`, then the listed ones."""
    first = (vm.config.affinity,) if vm.config.affinity in pool.hosts else ()
    if PREFERRED_HOSTS.key not in vm.config.other_config:
        return first
    others = map(pool.host_of_uuid, PREFERRED_HOSTS.value_in(vm.config.other_config))
    return tuple(dict.fromkeys((*first, *(host.ref for host in others if host is not None))))


def allowed_hosts(vm: Vm) -> tuple[str, ...] | None:
    """Return the UUIDs of the only hosts that may run the VM, or None if any host may."""
    config = vm.config.other_config
    return ALLOWED_HOSTS.value_in(config) if ALLOWED_HOSTS.key in config else None


def group_rules_of(pool: Pool, vm: Vm) -> tuple[GroupRule, ...]:
    """Return the affinity and anti-affinity rules of the VM's groups."""
    groups = (pool.vm_groups.get(ref) for ref in vm.groups)
    return tuple(
        GroupRule(group.ref, *_GROUP_RULES[group.config.placement])
        for group in groups
        if group is not None and group.config.placement in _GROUP_RULES
    )


def colocated_vms(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the VM and all placed VMs that strict affinity groups tie to it, transitively.

    The result is sorted by reference, so the order does not depend on which member is passed.
    """
    found = {vm.ref: vm}
    queue = [vm]
    while queue:
        for group, is_apart, is_strict in group_rules_of(pool, queue.pop()):
            new = placed_members(pool, found, group) if is_strict and not is_apart else []
            found.update((mate.ref, mate) for mate in new)
            queue += new
    return [found[ref] for ref in sorted(found)]


def placed_members(pool: Pool, without: Container[VmRef], group: VmGroupRef) -> list[Vm]:
    """Return the group's VMs that have a host, except those in `without`.

    VMs on dead hosts do not count. Otherwise a strict group would tie its other VMs to such a host.
    """
    refs = map(VmRef, pool.linked_refs(MEMBERS, group))
    others = (pool.vms[ref] for ref in refs if ref not in without)
    return [other for other in others if not pool.is_lost(effective_host(other))]


def count_members(
    pool: Pool, groups: Iterable[VmGroupRef], *, without: Container[VmRef] = ()
) -> dict[VmGroupRef, dict[HostRef, int]]:
    """Return the number of VMs per host for each group, not counting the VMs in `without`."""
    return {
        group: dict(Counter(effective_host(mate) for mate in placed_members(pool, without, group)))
        for group in groups
    }


def effective_host(vm: Vm) -> HostRef:
    """Return the host that the VM is scheduled to move to, else its current host, or NULL_HOST."""
    is_scheduled = vm.scheduled_to_be_resident_on != NULL_HOST
    return vm.scheduled_to_be_resident_on if is_scheduled else vm.resident_on


def is_migrating(vm: Vm) -> bool:
    """Return whether the VM runs on one host, and is scheduled to move to another host."""
    return vm.resident_on not in (NULL_HOST, effective_host(vm))


def migration_sources(pool: Pool, group: VmGroupRef) -> list[HostRef]:
    """Return the host that each migrating VM of the group is leaving."""
    members = (pool.vms[VmRef(ref)] for ref in pool.linked_refs(MEMBERS, group))
    return [vm.resident_on for vm in members if is_migrating(vm)]
