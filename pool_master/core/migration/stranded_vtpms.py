"""Keeps the old TPM state of a guest that was lost after a live migration's commit point (I56).

Problem: the VM gets the disks and the TPM state on the destination, which may never return. Its old
disks are kept for that case, and are useless without their state.

Mechanism: the VTPM records the source's copy, which is deleted when both hosts are reachable. A
destination with release 0.3.0 may have resumed the guest without storing the state, so the leader
first copies it if it is missing there (shell/leader/vtpm_transfers.py). If the VM has failed over
meanwhile, the state still goes to the destination, for the snapshot with those disks.

Safety: state on the destination is replaced only if it is from before the guest's last boot. The
source deletes its copy only afterwards, and not if the VM has returned to it. No operation waits
for the copy, because either host may never return. A host refuses to start or snapshot a VM whose
state it lacks. The VM cannot move to the source before the copy, because a failure would confuse
the two states.
"""

from typing import Final, NamedTuple

from pool_master.core.devices.vtpm import abandon_stranded_vtpm, abandon_vtpm_copy
from pool_master.core.log import events as ev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.rules.hardware.vtpms import (
    awaited_vtpm_state,
    has_local_vtpm,
    has_vtpm_state,
    local_host_of,
    vtpm_incarnation_min,
    vtpm_sr_of,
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

    `has_state` is false if those disks need no copy. `incarnation_min` is as in `ReadVtpm`.
    """

    vtpm: Vtpm
    vm: Vm
    host: HostRef
    has_state: bool = False
    incarnation_min: int = 0


def strand_vtpm(pool: Pool, vm: Vm, destination: HostRef) -> list[ev.Event]:
    """Return the events that record the source's TPM state of a guest that has not arrived.

    The outdated copy of an earlier failed migration is deleted.
    """
    if vm.resident_on in (destination, NULL_HOST):
        return []
    vtpm, source, sr_uuid = pool.vtpms[vm.VTPMs[0]], vm.resident_on, vtpm_sr_of(pool, vm)
    is_same = vtpm.stranded_sr == sr_uuid and (bool(sr_uuid) or vtpm.stranded_on == source)
    return [
        *([] if is_same else abandon_stranded_vtpm(pool, vm)),
        vev.VtpmStateStranded(vtpm=vtpm.ref, host=source, destination=destination, sr_uuid=sr_uuid),
    ]


def assert_no_stranded_vtpm(pool: Pool, vm: Vm, host: HostRef) -> None:
    """Raise OperationNotAllowed if the VM would move to the host that has its stranded state."""
    if not vm.VTPMs or host != pool.vtpms[vm.VTPMs[0]].stranded_on:
        return
    if has_local_vtpm(pool, vm) and host != local_host_of(pool, vm):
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
    """Return the VTPMs with stranded state whose VM is idle, and can do without that copy.

    That is so if both hosts are reachable, or if the VM's state has moved to shared storage since.
    """
    found = []
    for vtpm in _STRANDED.find(pool):
        vm, heir = pool.vms[vtpm.VM], _heir_of(pool, vtpm)
        host = vtpm.stranded_for if heir else local_host_of(pool, vm)
        is_idle = not vm.current_operations and (heir or not awaited_vtpm_state(pool, vm))
        if not is_idle:
            continue
        if not has_local_vtpm(pool, heir or vm):
            found.append(StrandedVtpm(vtpm, vm, NULL_HOST))
        elif vtpm.stranded_sr and (host == NULL_HOST or pool.is_reachable(host)):
            found.append(StrandedVtpm(vtpm, vm, host))
        elif pool.is_reachable(host) and pool.is_reachable(vtpm.stranded_on):
            oldest = 0 if heir else vtpm_incarnation_min(pool, vm)
            found.append(StrandedVtpm(vtpm, vm, host, has_vtpm_state(pool, heir or vm), oldest))
    return found


def decide_vtpm_recovered(pool: Pool, stranded: StrandedVtpm) -> list[ev.Event]:
    """Return the events that follow the copy. There are none if the VM has changed meanwhile."""
    if stranded not in recoverable_vtpms(pool):
        return []
    vtpm, vm, host, *_ = stranded
    recovered = vev.VtpmStateRecovered(vtpm=vtpm.ref)
    if vtpm.stranded_sr and host == NULL_HOST and has_local_vtpm(pool, vm):
        # The VM has lost its new disks, or has its old ones again.
        unused = abandon_vtpm_copy(pool, vm, "", writer=vtpm.stranded_for)
        return [recovered, vev.VtpmMoved(vtpm=vtpm.ref, sr_uuid=vtpm.stranded_sr), *unused]
    is_in_use = vtpm.stranded_sr == vtpm.sr_uuid if vtpm.stranded_sr else host == vtpm.stranded_on
    return [recovered, *([] if is_in_use else abandon_stranded_vtpm(pool, vm))]
