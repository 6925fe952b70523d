"""Decides which guests a host must stop when it self-fences (I1, I12).

Problem: self-fencing prevents split brain, but it is pointless for a guest that the pool never
restarts automatically. Host and leader must agree on the exempt guests, even after a change of
leader.

Mechanism: a VM is *bound* to its host's lease if its restart priority is `restart` or `best-effort`
while high availability is enabled and not paused. All other guests are *unbound*, and keep running
during an outage of any length. The leader sends each host a list of its unbound guests, and records
that list in the event log (`Host.unbound`). A host that self-fences stops every guest that is not
in its list.

Safety: the list in the log always includes the host's list. A VM is added to the log before the
host is notified, and removed only after the host has confirmed a list without it. Every leader can
therefore rely on the host to stop the VMs that are not listed in the log.
"""

from typing import Final

from pool_master.core.ha.planner import BEST_EFFORT, RESTART
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import FencingExemptionsChanged
from pool_master.core.state.derived import cached
from pool_master.core.state.host import Host
from pool_master.core.state.pool import HostOperationRecord, Pool
from pool_master.core.state.task import DeviceOperation, Operation
from pool_master.core.state.vm import Vm
from shared.protocol.fencing_exemptions import ALL_VMS, intersect_vms
from shared.xenapi.refs import HostRef, VmRef

_RESTARTED: Final = (RESTART, BEST_EFFORT)


def is_bound(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM is subject to self-fencing, because HA may restart it elsewhere."""
    return pool.record.is_ha_active and vm.config.ha_restart_priority in _RESTARTED


@cached
def unbound_on(pool: Pool, host: HostRef) -> tuple[str, ...]:
    """Return the UUIDs of the host's guests that should be exempt from self-fencing.

    The result is `(ALL_VMS,)` while high availability is disabled or paused.
    """
    if not pool.record.is_ha_active:
        return (ALL_VMS,)
    residents = (pool.vms[ref] for ref in pool.residents_of(host))
    return tuple(vm.uuid for vm in residents if not (vm.is_control_domain or is_bound(pool, vm)))


def unbound_list_to_send(pool: Pool, host: Host, *, is_returning: bool = False) -> tuple[str, ...]:
    """Return the UUIDs of the guests that the host may be told to exempt from self-fencing.

    A guest is included only if it should be exempt and the event log already records that. ALL_VMS
    stands for all guests.

    A host that `is_returning` after it was declared dead kills the guests that the list omits. It
    therefore keeps those that have become bound meanwhile, which the pool has not restarted.
    """
    wanted = unbound_on(pool, host.ref)
    if is_returning and pool.record.is_ha_active:
        residents = (pool.vms[ref] for ref in pool.residents_of(host.ref))
        wanted = tuple(vm.uuid for vm in residents if not vm.is_control_domain)
    return intersect_vms(wanted, host.unbound)


def decide_unbound(pool: Pool, ref: HostRef, confirmed: tuple[str, ...] | None) -> list[ev.Event]:
    """Return the event that updates which guests of a host are exempt from self-fencing.

    `confirmed` is the list of exempt VM UUIDs that the host is known to use. A VM stays in the
    event log's list while it is in `confirmed`, and no VM is removed if that is None (unknown). The
    result is empty if nothing changes.
    """
    host = pool.hosts.get(ref)
    if host is None:
        return []
    wanted, known = unbound_on(pool, ref), host.unbound
    # The log may cover a confirmed VM only through ALL_VMS, which this event may remove.
    needed = dict.fromkeys((*wanted, *(known if confirmed is None else confirmed)))
    added = tuple(vm for vm in needed if vm not in known)
    removed = tuple(vm for vm in known if vm not in needed)
    return (
        [FencingExemptionsChanged(host=ref, added=added, removed=removed)]
        if added or removed
        else []
    )


def are_bindings_current(pool: Pool) -> bool:
    """Return whether the logged unbound lists of all reachable hosts match the HA settings.

    While HA is active, no list may contain a bound VM. While it is paused, every list must exempt
    all guests, as the next leases will. While it is disabled, the result is always True.
    """
    if not pool.record.ha_enabled:
        return True
    hosts = [host for host in pool.hosts.values() if pool.is_reachable(host.ref)]
    if not pool.record.is_ha_active:
        return all(ALL_VMS in host.unbound for host in hosts)
    listed = {vm_uuid: pool.vm_of_uuid(vm_uuid) for host in hosts for vm_uuid in host.unbound}
    return ALL_VMS not in listed and not any(vm and is_bound(pool, vm) for vm in listed.values())


def _is_unbound(host: Host, vm: Vm) -> bool:
    """Return whether the log exempts the VM from self-fencing on this host."""
    return ALL_VMS in host.unbound or vm.uuid in host.unbound


def survivors_on(pool: Pool, host: HostRef) -> tuple[VmRef, ...]:
    """Return the VMs that may still run on the host after it has self-fenced."""
    return tuple(vm.ref for vm in _guests_on(pool, host) if _is_unbound(pool.hosts[host], vm))


def has_bound_guests(pool: Pool, host: Host) -> bool:
    """Return whether the host may be running a guest that it has to stop when it self-fences."""
    return bool(bound_guests(pool, host))


def bound_guests(pool: Pool, host: Host) -> list[Vm]:
    """Return the VMs that the host may be running, and has to stop when it self-fences."""
    return [vm for vm in _guests_on(pool, host.ref) if not _is_unbound(host, vm)]


def is_drained(pool: Pool, host: Host) -> bool:
    """Return whether the host is disabled and has no guests, stale domains or operations.

    Operations on the host itself, such as its shutdown, do not count. This is the state of a host
    after an orderly shutdown, and of a host that leaves the pool. Such a host has nothing that the
    HA timeout would protect.
    """
    if host.enabled or _guests_on(pool, host.ref):
        return False
    if any(stale.host == host.ref for stale in pool.stale_domains.values()):
        return False
    operations = (x for x in pool.operations.values() if isinstance(x, HostOperationRecord))
    return all(
        isinstance(operation, DeviceOperation) and operation.device == host.ref
        for operation in operations
        if operation.host == host.ref
    )


def _guests_on(pool: Pool, host: HostRef) -> list[Vm]:
    """Return the VMs that the host may be running, except for its control domain."""
    # A host that carries out an operation may run a domain that the log does not know yet.
    operated = (
        operation.vm
        for operation in pool.in_flight(Operation).values()
        if host in {operation.host, operation.destination}
    )
    found = (pool.vms.get(ref) for ref in dict.fromkeys((*pool.residents_of(host), *operated)))
    return [vm for vm in found if vm is not None and not vm.is_control_domain]
