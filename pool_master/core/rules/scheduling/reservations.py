"""Reservations of protected VMs that wait for their restart.

A protected VM may wait for minutes: for its start order, for a VM that it needs, or for a retry.
Meanwhile `Restart.host` reserves its memory, and its place in its groups and internal networks, on
one host. All placement checks count the reservations of other VMs, so no start, migration or memory
change can take them. During a start attempt the VM counts as a resident of its host instead.

`ha/restart_plan.py` chooses the hosts.
"""

from collections import Counter
from collections.abc import Container, Iterable
from typing import Final

from pool_master.core.rules.scheduling.affinity import MEMBERS, count_members, effective_host
from pool_master.core.state.derived import Index
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import NULL_HOST, HostRef, VmGroupRef, VmRef

# Restarts without a reservation have the key NULL_HOST.
RESTARTS_BY_HOST: Final = Index[Restart]("restarts", lambda x: x.host)


def reserved_host(pool: Pool, vm: Vm) -> HostRef:
    """Return the host that is reserved for the VM's restart, or NULL_HOST."""
    restart = pool.restarts.get(vm.ref)
    if restart is None or not _can_reserve(vm):
        return NULL_HOST
    return restart.host if _can_be_reserved(pool, restart.host) else NULL_HOST


def reserved_vms(pool: Pool, host: HostRef) -> list[Vm]:
    """Return the VMs whose `reserved_host` is this host."""
    refs = RESTARTS_BY_HOST.refs(pool, host)
    vms = map(pool.vms.get, refs if refs and _can_be_reserved(pool, host) else ())
    return [vm for vm in vms if vm and _can_reserve(vm)]


def _can_reserve(vm: Vm) -> bool:
    return vm.config.ha_always_run and effective_host(vm) == NULL_HOST


def _can_be_reserved(pool: Pool, host: HostRef) -> bool:
    return host != NULL_HOST and pool.record.ha_enabled and pool.is_reachable(host)


def members_with_reservations(
    pool: Pool, groups: Iterable[VmGroupRef], *, without: Container[VmRef] = ()
) -> dict[VmGroupRef, dict[HostRef, int]]:
    """Return the number of VMs per host for each group, including pending restarts.

    A VM that waits for its restart counts on its reserved host. The VMs in `without` are not
    counted.
    """
    members = count_members(pool, groups, without=without)
    for group in members if pool.restarts else ():
        refs = map(VmRef, pool.linked_refs(MEMBERS, group))
        hosts = (reserved_host(pool, pool.vms[ref]) for ref in refs if ref not in without)
        reserved = Counter(host for host in hosts if host != NULL_HOST)
        members[group] = dict(reserved + Counter(members[group]))
    return members
