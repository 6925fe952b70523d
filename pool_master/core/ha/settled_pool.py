"""The pool as it will be after its running migrations.

A migrating VM occupies two hosts, which can suspend the failover plan. Checks that protect only an
existing plan would then allow anything, so they also examine the pool that this module returns.
"""

from collections.abc import Mapping

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.scheduling.affinity import effective_host, is_migrating
from pool_master.core.rules.storage.disks import can_access_sr, inaccessible_media, srs_of_vm
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import HostRef, VmRef


def after_migrations(pool: Pool, context: Context) -> Pool | None:
    """Return a fork in which the running migrations have succeeded, or None if there are none.

    Migrations that copy disks stay in progress, because the disks decide where a VM can restart.
    """
    vms = (pool.vms.get(operation.vm) for operation in pool.in_flight(Operation).values())
    destinations = {vm.ref: effective_host(vm) for vm in vms if vm and _moves_only_memory(pool, vm)}
    if not destinations:
        return None
    draft = Draft(pool, context)
    draft.add(*expected_migrations(pool, destinations))
    return draft.pool


def expected_migrations(pool: Pool, destinations: Mapping[VmRef, HostRef]) -> list[ev.Event]:
    """Return the events that will move each VM to its host, and eject the CDs that stay behind."""
    events: list[ev.Event] = []
    for vm, host in destinations.items():
        events.append(ev.VmMigrated(vm=vm, host=host, domid=0))
        events += (sev.VbdEjected(vbd=vbd.ref) for vbd in inaccessible_media(pool, vm, [host]))
    return events


def _moves_only_memory(pool: Pool, vm: Vm) -> bool:
    return is_migrating(vm) and all(
        can_access_sr(pool, effective_host(vm), sr)
        for sr in srs_of_vm(pool, vm.ref, with_media=False)
    )
