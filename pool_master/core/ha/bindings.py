"""Which guests a host stops when its lease ends: only those that the pool may start elsewhere by itself.

One job: keep the log, the leader and the host in agreement on that, and say which guests a lost host may still run.

Rules: bound to the lease are the VMs that high availability restarts, while it is on and not paused. All others run on,
however long the network is away. A host stops every guest that is not in its list of unbound ones. The log's list
(`Host.unbound`) always has at least the host's: a VM is added to it before the host is told, and removed only when the host
has confirmed a list without it. So a VM that is not in the log's list stops with the lease of its host, whoever leads by
then.
"""

from typing import Final

from pool_master.core.ha.planner import BEST_EFFORT, RESTART
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import GuestsUnbound
from pool_master.core.state.host import Host
from pool_master.core.state.pool import HostsOperation, Pool
from pool_master.core.state.task import DeviceOperation, Operation
from pool_master.core.state.vm import Vm
from shared.protocol.unbound import EVERY, common
from shared.xenapi.refs import HostRef, VmRef

_RESTARTED: Final = (RESTART, BEST_EFFORT)


def is_bound(pool: Pool, vm: Vm) -> bool:
    """Return whether the pool may start this VM elsewhere by itself, so that its host must stop it without a lease."""
    return pool.record.ha_guards and vm.config.ha_restart_priority in _RESTARTED


def unbound_on(pool: Pool, host: HostRef) -> tuple[str, ...]:
    """Return the uuids of the guests that this host need not stop."""
    if not pool.record.ha_guards:
        return (EVERY,)
    residents = (pool.vms[ref] for ref in pool.residents_of(host))
    return tuple(vm.uuid for vm in residents if not (vm.is_control_domain or is_bound(pool, vm)))


def told_unbound(pool: Pool, host: Host) -> tuple[str, ...]:
    """Return which of them the host may be told: those that the log has already."""
    return common(unbound_on(pool, host.ref), host.unbound)


def decide_unbound(pool: Pool, ref: HostRef, confirmed: tuple[str, ...] | None) -> list[ev.Event]:
    """Return the event that updates the log's list; `confirmed` is the host's own, None if that is not known."""
    host = pool.hosts.get(ref)
    if host is None:
        return []
    wanted, known = unbound_on(pool, ref), host.unbound
    added = tuple(vm for vm in wanted if vm not in known)
    needed = known if confirmed is None else (*wanted, *confirmed)
    removed = tuple(vm for vm in known if vm not in needed)
    return [GuestsUnbound(host=ref, added=added, removed=removed)] if added or removed else []


def is_heard(pool: Pool) -> bool:
    """Return whether every reachable host is known to stop all guests without a lease that the pool may start elsewhere.

    During a pause: whether the log lets every one of them keep all guests, as their next leases do.
    """
    if not pool.record.ha_enabled:
        return True
    hosts = [host for host in pool.hosts.values() if pool.is_reachable(host.ref)]
    if not pool.record.ha_guards:
        return all(EVERY in host.unbound for host in hosts)
    kept = {vm_uuid: pool.vm_of_uuid(vm_uuid) for host in hosts for vm_uuid in host.unbound}
    return EVERY not in kept and not any(vm and is_bound(pool, vm) for vm in kept.values())


def _is_unbound(host: Host, vm: Vm) -> bool:
    """Whether the host may run this VM on when its lease ends."""
    return EVERY in host.unbound or vm.uuid in host.unbound


def survivors_on(pool: Pool, host: HostRef) -> tuple[VmRef, ...]:
    """Return the VMs that may still run on this host after its lease has certainly ended."""
    return tuple(vm.ref for vm in _guests_on(pool, host) if _is_unbound(pool.hosts[host], vm))


def has_bound_guests(pool: Pool, host: Host) -> bool:
    """Return whether the host may be running a guest that it has to stop when it self-fences."""
    return any(not _is_unbound(host, vm) for vm in _guests_on(pool, host.ref))


def is_drained(pool: Pool, host: Host) -> bool:
    """Return whether the host is disabled, and has no guests and no work other than shutting down.

    This is the state of a host after an orderly shutdown, and of a host that leaves the pool. Such a
    host has nothing that the HA timeout would protect.
    """
    if host.enabled or _guests_on(pool, host.ref):
        return False
    if any(stale.host == host.ref for stale in pool.stale_domains.values()):
        return False
    work = (x for x in pool.operations.values() if isinstance(x, HostsOperation))
    return all(
        isinstance(operation, DeviceOperation) and operation.device == host.ref
        for operation in work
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
