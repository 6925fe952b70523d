"""Decides which hosts can run VMs with a VTPM, and which hosts can access its state.

If each host stores TPM state only locally, a VM with a VTPM must have a disk on a non-shared SR.
Otherwise the VM could start on a host that lacks its TPM state, and would get an empty TPM.

In a pool with an SR on a shared LUN, a new VTPM stores its state in a volume of that SR instead
(ADR 94). It keeps that SR for its lifetime, and only hosts that have plugged the SR can use it.
"""

from collections.abc import Sequence

from pool_master.core.rules.storage.disks import can_access_sr
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.vtpm import LOCAL_VTPM, VTPM
from shared.xenapi.errors import VmIncompatibleWithThisHost, XenApiError
from shared.xenapi.refs import HostRef, SrRef, VtpmRef


def vtpms_of(pool: Pool, vm: Vm) -> tuple[VtpmRef, ...]:
    """Return the VM's VTPMs. A snapshot without its own shows the VTPMs of its VM.

    A snapshot has none of its own if it has no disks, or if its host could not copy the TPM state.
    """
    origin = pool.vms.get(vm.snapshot_of)
    return vm.VTPMs if vm.VTPMs or origin is None else origin.VTPMs


def vtpm_sr_of(pool: Pool, vm: Vm) -> str:
    """Return the UUID of the SR that holds the VM's TPM state, or "" if no SR does."""
    return next((pool.vtpms[ref].sr_uuid for ref in vtpms_of(pool, vm) if ref in pool.vtpms), "")


def choose_vtpm_sr(pool: Pool, srs: Sequence[SrRef]) -> str:
    """Return the UUID of the SR for the TPM state of a VM with disks in `srs`, or "" for none.

    A shared VTPM directory is preferred, and then a shared LUN that holds one of the disks. A VM
    with a local disk cannot leave its host anyway. Any other VM gets the default SR if that is on
    a shared LUN, or else the first such SR.
    """
    if shares_vtpms(pool):
        return ""
    others = () if _has_local_sr(pool, srs) else (pool.record.default_SR, *sorted(pool.srs))
    for ref in (*srs, *others):
        is_on_lun = ref in pool.srs and type_of(pool.srs[ref]).needs_fencing
        if is_on_lun and any(can_access_sr(pool, host, ref) for host in pool.hosts):
            return pool.srs[ref].uuid
    return ""


def can_access_vtpm_sr(pool: Pool, host: HostRef, sr_uuid: str) -> bool:
    """Return whether the host has plugged the SR with this UUID. That is true for ""."""
    srs = (sr for sr in pool.srs.values() if sr.uuid == sr_uuid)
    return not sr_uuid or any(can_access_sr(pool, host, sr.ref) for sr in srs)


def has_shared_vtpm_state(pool: Pool, vm: Vm) -> bool:
    """Return whether other hosts than the VM's own can read its TPM state."""
    return shares_vtpms(pool) or bool(vtpm_sr_of(pool, vm))


def vtpm_error(pool: Pool, vm: Vm, host: HostRef, srs: Sequence[SrRef]) -> XenApiError | None:
    """Return why the VM's VTPM prevents it from running on the host, or None.

    A host that stores TPM state only locally is accepted only if one of `srs`, the SRs of the VM's
    disks, is not shared.
    """
    capabilities = pool.hosts[host].capabilities
    if not vm.VTPMs:
        return None
    if VTPM not in capabilities and LOCAL_VTPM not in capabilities:
        return VmIncompatibleWithThisHost(vm.ref, host, "the host does not support VTPMs")
    if not can_access_vtpm_sr(pool, host, sr_uuid := vtpm_sr_of(pool, vm)):
        reason = f"the host has not plugged the SR {sr_uuid}, which holds the VM's TPM state"
        return VmIncompatibleWithThisHost(vm.ref, host, reason)
    if sr_uuid or VTPM in capabilities or _has_local_sr(pool, srs):
        return None
    reason = (
        "the VM's TPM state would be stored only on this host, but its disks are not; "
        "configure a shared vtpm_directory on the hosts, or recreate the VTPM on a SAN"
    )
    return VmIncompatibleWithThisHost(vm.ref, host, reason)


def _has_local_sr(pool: Pool, srs: Sequence[SrRef]) -> bool:
    return any(sr in pool.srs and not pool.srs[sr].shared for sr in srs)


def shares_vtpms(pool: Pool) -> bool:
    """Return whether any host reports that it stores TPM state in a shared directory."""
    return any(VTPM in host.capabilities for host in pool.hosts.values())


def hosts_with_vtpms(pool: Pool, srs: Sequence[SrRef] = (), sr_uuid: str = "") -> list[HostRef]:
    """Return the hosts that can read and write the TPM state of a VM with disks in these SRs.

    If the SR `sr_uuid` holds the state, these are the hosts that have plugged it.

    If any host has shared TPM storage, these are all such hosts. Otherwise they are the hosts with
    local TPM support that can access all the SRs, or all hosts with local support if none can.
    Liveness is not checked.
    """
    if sr_uuid:
        return [ref for ref in pool.hosts if can_access_vtpm_sr(pool, ref, sr_uuid)]
    if shares_vtpms(pool):
        return [ref for ref, host in pool.hosts.items() if VTPM in host.capabilities]
    local = [ref for ref, host in pool.hosts.items() if LOCAL_VTPM in host.capabilities]
    return [ref for ref in local if all(can_access_sr(pool, ref, sr) for sr in srs)] or local
