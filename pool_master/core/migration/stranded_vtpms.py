"""Lets local TPM state follow the disks of a guest that was lost in a live migration (I56).

Problem: the TPM state travels with the guest's memory. If the destination fails after the commit
point, the VM gets the disks on that host, which may not have stored the state.

Mechanism: the VTPM records the source host, which has the state of the hand-over. When both hosts
are reachable, the leader copies that state (shell/leader/vtpm_transfers.py). If the VM has
failed over meanwhile, the state still goes to the destination, for the snapshot with those disks.

Safety: state on the destination is at least as new, and is never replaced. The source deletes its
copy only afterwards, and not if the VM has returned to it. No operation waits for the copy, because
either host may never return. A host refuses to start or snapshot a VM whose state it lacks. The VM
cannot move to the source before the copy, because a failure would confuse the two states.
"""

from typing import Final, NamedTuple

from pool_master.core.devices.vtpm import abandon_vtpm_copy
from pool_master.core.log import events as ev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.rules.hardware.vtpms import (
    awaited_vtpm_state,
    has_local_vtpm,
    has_vtpm_state,
    local_host_of,
)
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool, stale_key
from pool_master.core.state.vm import Vm
from pool_master.core.state.vtpm import Vtpm
from shared.protocol.vtpm import VTPM_STATE
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import NULL_HOST, HostRef

_STRANDED: Final = Index[Vtpm]("vtpms", lambda x: x.stranded_on != NULL_HOST)


class StrandedVtpm(NamedTuple):
    """A VTPM with stranded state, its VM, and the host of the disks that need the state.

    `has_state` is false if the TPM of those disks has never had state.
    """

    vtpm: Vtpm
    vm: Vm
    host: HostRef
    has_state: bool


def strand_vtpm(pool: Pool, vm: Vm, destination: HostRef) -> list[ev.Event]:
    """Return the events that record the local TPM state of a guest that has not arrived.

    The source of an earlier failed migration deletes its outdated state, unless a snapshot needs it.
    """
    if not has_local_vtpm(pool, vm) or vm.resident_on in (destination, NULL_HOST):
        return []
    vtpm = pool.vtpms[vm.VTPMs[0]]
    stranded = vev.VtpmStateStranded(vtpm=vtpm.ref, host=vm.resident_on, destination=destination)
    if vtpm.stranded_on in (NULL_HOST, vm.resident_on) or _heir_of(pool, vtpm):
        return [stranded]
    return [*abandon_vtpm_copy(pool, vm, "", writer=vtpm.stranded_on), stranded]


def assert_no_stranded_vtpm(pool: Pool, vm: Vm, host: HostRef) -> None:
    """Raise OperationNotAllowed if the VM would move to the host that has its stranded state."""
    if not has_local_vtpm(pool, vm) or host != pool.vtpms[vm.VTPMs[0]].stranded_on:
        return
    if host != local_host_of(pool, vm):
        raise OperationNotAllowed(
            f"host {pool.hosts[host].name_label} still has TPM state of {vm.config.name_label} "
            "from a failed migration; try again when the destination of that migration is live, "
            "or has been removed"
        )


def _heir_of(pool: Pool, vtpm: Vtpm) -> Vm | None:
    """Return the snapshot that got the migrated disks in a failover, and awaits their TPM state."""
    vm = pool.vms[vtpm.VM]
    entry = pool.stale_domains.get(stale_key(vtpm.stranded_for, vm.uuid, VTPM_STATE))
    # A VM that has returned to the source has replaced the stranded state.
    if entry is None or local_host_of(pool, vm) == vtpm.stranded_on:
        return None
    return pool.vms.get(entry.heir)


def recoverable_vtpms(pool: Pool) -> list[StrandedVtpm]:
    """Return the VTPMs with stranded state whose VM is idle, and whose two hosts are reachable."""
    found = []
    for vtpm in _STRANDED.find(pool):
        vm, heir = pool.vms[vtpm.VM], _heir_of(pool, vtpm)
        host = vtpm.stranded_for if heir else local_host_of(pool, vm)
        is_idle = not vm.current_operations and (heir or not awaited_vtpm_state(pool, vm))
        hosts = (host, vtpm.stranded_on)
        if is_idle and has_local_vtpm(pool, heir or vm) and all(map(pool.is_reachable, hosts)):
            found.append(StrandedVtpm(vtpm, vm, host, has_vtpm_state(pool, heir or vm)))
    return found


def decide_vtpm_recovered(pool: Pool, stranded: StrandedVtpm) -> list[ev.Event]:
    """Return the events that follow the copy. There are none if the VM has changed meanwhile."""
    if stranded not in recoverable_vtpms(pool):
        return []
    vtpm, vm, host, _ = stranded
    source = vtpm.stranded_on
    unused = [] if host == source else abandon_vtpm_copy(pool, vm, "", writer=source)
    return [vev.VtpmStateRecovered(vtpm=vtpm.ref), *unused]
