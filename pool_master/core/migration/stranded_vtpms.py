"""Lets local TPM state follow the disks of a guest that was lost in a live migration (I56).

Problem: the TPM state travels with the guest's memory. If the destination fails after the commit
point, the VM gets the disks on that host, which may not have stored the state.

Mechanism: the VTPM records the source host, which has the state of the hand-over. When both hosts
are reachable, the leader copies that state (shell/leader/vtpm_transfers.py).

Safety: state on the destination is at least as new, and is never replaced. The source deletes its
copy only afterwards, and not if the VM has returned to it. No operation waits for the copy, because
either host may never return. A host refuses to start a VM whose state it lacks.
"""

from typing import Final, NamedTuple

from pool_master.core.devices.vtpm import abandon_vtpm_copy
from pool_master.core.log import events as ev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.rules.hardware.vtpms import awaited_vtpm_state, has_local_vtpm, local_host_of
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.vtpm import Vtpm
from shared.xenapi.refs import NULL_HOST, HostRef

_STRANDED: Final = Index[Vtpm]("vtpms", lambda x: x.stranded_on != NULL_HOST)


class StrandedVtpm(NamedTuple):
    """A VTPM with stranded state, its VM, and the host of that VM's disks."""

    vtpm: Vtpm
    vm: Vm
    host: HostRef


def strand_vtpm(pool: Pool, vm: Vm, destination: HostRef) -> list[ev.Event]:
    """Return the event that records the local TPM state of a guest that has not arrived."""
    if not has_local_vtpm(pool, vm) or vm.resident_on in (destination, NULL_HOST):
        return []
    return [vev.VtpmStateStranded(vtpm=vm.VTPMs[0], host=vm.resident_on)]


def recoverable_vtpms(pool: Pool) -> list[StrandedVtpm]:
    """Return the VTPMs with stranded state whose VM is idle, and whose two hosts are reachable."""
    found = []
    for vtpm in _STRANDED.find(pool):
        vm = pool.vms[vtpm.VM]
        host = local_host_of(pool, vm)
        is_idle = not (vm.current_operations or awaited_vtpm_state(pool, vm))
        hosts = (host, vtpm.stranded_on)
        if is_idle and has_local_vtpm(pool, vm) and all(map(pool.is_reachable, hosts)):
            found.append(StrandedVtpm(vtpm, vm, host))
    return found


def decide_vtpm_recovered(pool: Pool, stranded: StrandedVtpm) -> list[ev.Event]:
    """Return the events that follow the copy. There are none if the VM has changed meanwhile."""
    if stranded not in recoverable_vtpms(pool):
        return []
    vtpm, vm, host = stranded
    source = vtpm.stranded_on
    unused = [] if host == source else abandon_vtpm_copy(pool, vm, "", writer=source)
    return [vev.VtpmStateRecovered(vtpm=vtpm.ref), *unused]
