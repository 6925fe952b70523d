"""Where a VM's users want it: the hosts that it prefers, those outside of which it never runs, and its groups.

Rules: hosts are named by their uuids in VM.other_config, as XenAPI has only one `affinity`. A VM counts on its present host,
or on the one where it is being started or migrated to.
"""

from collections import Counter
from collections.abc import Container, Iterable
from typing import Final

from pool_master.core.rules.scheduler import Tie
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.settings import ALLOWED_HOSTS, PREFERRED_HOSTS
from shared.xenapi.enums import PlacementPolicy
from shared.xenapi.refs import NULL_HOST, HostRef, VmGroupRef, VmRef

MEMBERS: Final = "VM_group.VMs"
# Whether a group keeps its VMs apart, or else together, and whether it does so at any price.
_TIES: Final = {
    PlacementPolicy.ANTI_AFFINITY: (True, False),
    PlacementPolicy.STRICT_ANTI_AFFINITY: (True, True),
    PlacementPolicy.AFFINITY: (False, False),
    PlacementPolicy.STRICT_AFFINITY: (False, True),
}


def has_affinity(vm: Vm) -> bool:
    """Whether users have said anything about where the VM is to run."""
    config = vm.config
    return (
        config.affinity != NULL_HOST
        or bool(vm.groups)
        or PREFERRED_HOSTS.key in config.other_config
        or ALLOWED_HOSTS.key in config.other_config
    )


def preferred_hosts(pool: Pool, vm: Vm) -> tuple[HostRef, ...]:
    """Return the hosts that the VM prefers, the first choice first: its affinity, then others."""
    first = (vm.config.affinity,) if vm.config.affinity in pool.hosts else ()
    if PREFERRED_HOSTS.key not in vm.config.other_config:
        return first
    others = map(pool.host_of_uuid, PREFERRED_HOSTS.of(vm.config.other_config))
    return tuple(dict.fromkeys((*first, *(host.ref for host in others if host is not None))))


def allowed_hosts(vm: Vm) -> tuple[str, ...] | None:
    """Return the uuids of the only hosts that may run the VM, None if all may."""
    config = vm.config.other_config
    return ALLOWED_HOSTS.of(config) if ALLOWED_HOSTS.key in config else None


def ties_of(pool: Pool, vm: Vm) -> tuple[Tie, ...]:
    """Return the VM's groups that say where their VMs go."""
    groups = (pool.vm_groups.get(ref) for ref in vm.groups)
    return tuple(
        Tie(group.ref, *_TIES[group.config.placement])
        for group in groups
        if group is not None and group.config.placement in _TIES
    )


def one_with(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the VM and those on hosts that strict groups keep together with it, in an order that is the same for all."""
    found = {vm.ref: vm}
    queue = [vm]
    while queue:
        for group, is_apart, is_strict in ties_of(pool, queue.pop()):
            new = mates_of(pool, found, group) if is_strict and not is_apart else []
            found.update((mate.ref, mate) for mate in new)
            queue += new
    return [found[ref] for ref in sorted(found)]


def mates_of(pool: Pool, without: Container[VmRef], group: VmGroupRef) -> list[Vm]:
    """Return the VMs of the group that are on a host, except these.

    VMs on lost hosts do not count. Otherwise a strict group would tie its other VMs to such a host.
    """
    refs = map(VmRef, pool.linked(MEMBERS, group))
    others = (pool.vms[ref] for ref in refs if ref not in without)
    return [other for other in others if not pool.is_lost(place_of(other))]


def members_of(
    pool: Pool, groups: Iterable[VmGroupRef], *, without: Container[VmRef] = ()
) -> dict[VmGroupRef, dict[HostRef, int]]:
    """Count the VMs of these groups, host by host; the VMs `without` are not counted."""
    return {
        group: dict(Counter(place_of(mate) for mate in mates_of(pool, without, group)))
        for group in groups
    }


def place_of(vm: Vm) -> HostRef:
    """Return the host on which the VM is, or to which it is on its way."""
    is_coming = vm.scheduled_to_be_resident_on != NULL_HOST
    return vm.scheduled_to_be_resident_on if is_coming else vm.resident_on
