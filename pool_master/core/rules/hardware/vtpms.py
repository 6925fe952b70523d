"""Decides which hosts can run VMs with a VTPM, and which hosts can access its state.

A VTPM stores its state in a shared SR, or in the hosts' VTPM directory
(docs/design/guests.md#tpm-state). Only hosts that have plugged that SR can use the VTPM. The state
moves to another shared SR with the VM's disks.

If the VTPM directory is local to each host, a VM with its state there must have a disk on a
non-shared SR. Otherwise the VM could start on a host that lacks the state, and fail.

A VM without disks gets any shared SR. The SR cannot be unplugged where the VM runs. It cannot be
forgotten while it has the state of a VM whose disks are elsewhere. The state returns to a host's
directory only if that host lacks the state's SR. A host then deletes the unused copy, before any
other move. A host failure can leave one.

A destroyed VTPM's state is removed like a stale domain, and until then the VM gets no new one.
Another pool refuses a VM whose state it already has, which the source would delete.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from pool_master.core.rules.storage.disks import can_access_sr, disks_of, vdi_in
from pool_master.core.rules.storage.relocated import hosts_with_outdated_storage
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool, StaleDomain
from pool_master.core.state.vm import Vm
from shared.protocol.vtpm import LOCAL_VTPM, VTPM, VTPM_STATE
from shared.xenapi.errors import OperationNotAllowed, VmIncompatibleWithThisHost, XenApiError
from shared.xenapi.refs import NULL_HOST, NULL_SR, NULL_VM, HostRef, PbdRef, SrRef, VtpmRef

# The target of state that leaves a shared SR for the VTPM directory of its VM's new host.
# Key of stored data: do not reword.
HOST_DIRECTORY: Final = "host"
_STATE_BY_HEIR: Final = Index[StaleDomain]("stale_domains", lambda x: x.heir != NULL_VM and x.heir)


def vtpms_of(pool: Pool, vm: Vm) -> tuple[VtpmRef, ...]:
    """Return the VM's VTPMs. A snapshot without its own shows the VTPMs of its VM.

    A snapshot has none of its own if it has no disks, or if its host could not copy the TPM state.
    """
    origin = pool.vms.get(vm.snapshot_of)
    return vm.VTPMs if vm.VTPMs or origin is None else origin.VTPMs


def vtpm_sr_of(pool: Pool, vm: Vm) -> str:
    """Return the UUID of the SR that holds the VM's TPM state, or "" if no SR does."""
    return next((pool.vtpms[ref].sr_uuid for ref in vtpms_of(pool, vm) if ref in pool.vtpms), "")


def has_vtpm_state(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM's TPM has had state, which hosts must therefore find."""
    return any(pool.vtpms[ref].has_state for ref in vtpms_of(pool, vm) if ref in pool.vtpms)


def vtpm_incarnation_min(pool: Pool, vm: Vm) -> int:
    """Return the incarnation before which every copy of the VM's TPM state is outdated, or 0."""
    return next((pool.vtpms[ref].incarnation_min for ref in vm.VTPMs if ref in pool.vtpms), 0)


def target_sr_uuid(target: str) -> str:
    """Return `Vtpm.sr_uuid` for state in this result of `choose_vtpm_target`."""
    return "" if target == HOST_DIRECTORY else target


def stranded_source(pool: Pool, vm_uuid: str, destination: HostRef) -> HostRef:
    """Return the host on which a failed migration to `destination` has left the VM's TPM state.

    The result is NULL_HOST if there is none. The host may have been removed since.
    """
    vm = pool.vm_of_uuid(vm_uuid)
    vtpms = (pool.vtpms[ref] for ref in (vm.VTPMs if vm else ()))
    return next((x.stranded_on for x in vtpms if x.stranded_for == destination), NULL_HOST)


def choose_vtpm_sr(pool: Pool, srs: Sequence[SrRef]) -> str:
    """Return the UUID of the SR for the TPM state of a VM with disks in `srs`, or "" for none.

    A shared VTPM directory is preferred, and then a shared SR that holds one of the disks. A VM
    with only local disks cannot leave its host anyway. A VM without disks gets the default SR if
    that is shared, or else the first shared SR.
    """
    if shares_vtpms(pool):
        return ""
    others = () if _has_local_sr(pool, srs) else (pool.record.default_SR, *sorted(pool.srs))
    return _first_shared_sr(pool, (*srs, *others), list(pool.hosts), any)


def choose_vtpm_target(pool: Pool, vm: Vm, srs: Sequence[SrRef], hosts: Sequence[HostRef]) -> str:
    """Return the UUID of the SR to which the TPM state moves with the VM's disks, or "" if it stays.

    The state stays in a shared VTPM directory, and in an SR that still holds a disk. Otherwise it
    moves to the first shared SR of the disks that all `hosts` have plugged. Without one, the result
    is HOST_DIRECTORY if none of them can access the state's SR.

    Args:
        srs: the SRs of the VM's disks after the move.
        hosts: the hosts that write to the target.

    Raises:
        OperationNotAllowed: a host has yet to delete an earlier copy, which may be in that SR.
    """
    current = vtpm_sr_of(pool, vm)
    if not vm.VTPMs or (find_vtpm_sr(pool, current) in srs if current else shares_vtpms(pool)):
        return ""
    target = _first_shared_sr(pool, srs, hosts, all)
    if not target and hosts and not any(can_access_vtpm_sr(pool, x, current) for x in hosts):
        target = HOST_DIRECTORY
    if target:
        assert_no_obsolete_vtpm_state(pool, vm)
    return target


def assert_no_obsolete_vtpm_state(pool: Pool, vm: Vm, host: HostRef = NULL_HOST) -> None:
    """Raise OperationNotAllowed if `host`, or any host, has yet to delete TPM state of the VM.

    The deletion could otherwise remove state that has arrived meanwhile. The error is also raised
    until the VM's state has arrived after a failover.
    """
    assert_vtpm_state_arrived(pool, vm)
    if has_obsolete_vtpm_state(pool, vm.uuid, host):
        raise OperationNotAllowed(
            "an earlier copy of the VM's TPM state has not been deleted yet; try again later"
        )


def assert_vtpm_state_arrived(pool: Pool, vm: Vm) -> None:
    """Raise OperationNotAllowed if the VM or snapshot has `awaited_vtpm_state`."""
    if entry := awaited_vtpm_state(pool, vm):
        raise OperationNotAllowed(
            f"host {pool.hosts[entry.host].name_label} has yet to hand over the TPM state of "
            f"{vm.config.name_label} after a failover; try again when that host is available"
        )


def awaited_vtpm_state(pool: Pool, vm: Vm) -> StaleDomain | None:
    """Return the state that a failover has given to the VM, while it is stored under another UUID."""
    entries = _STATE_BY_HEIR.find(pool, vm.ref) if vm.VTPMs else ()
    return next(
        (x for x in entries if not x.is_unverified or x.host == local_host_of(pool, vm)), None
    )


def _first_shared_sr(
    pool: Pool,
    srs: Sequence[SrRef],
    hosts: Sequence[HostRef],
    quantifier: Callable[[Iterable[bool]], bool],
) -> str:
    """Return the UUID of the first shared SR for disks that any or all hosts have plugged, or ""."""
    for sr in (pool.srs[ref] for ref in srs if ref in pool.srs):
        is_suitable = sr.shared and not type_of(sr).has_isos
        if is_suitable and quantifier(can_access_sr(pool, host, sr.ref) for host in hosts):
            return sr.uuid
    return ""


def has_obsolete_vtpm_state(pool: Pool, vm_uuid: str, host: HostRef = NULL_HOST) -> bool:
    """Return whether `host`, or any host, has yet to delete TPM state of the VM with this UUID.

    State that a failover has left on a host concerns only that host.
    """
    return any(
        (stale.vm_uuid, stale.incarnation) == (vm_uuid, VTPM_STATE)
        and (host == stale.host or (host == NULL_HOST and not stale.is_retained))
        for stale in pool.stale_domains.values()
    )


def find_vtpm_sr(pool: Pool, sr_uuid: str) -> SrRef:
    """Return the SR with this UUID, or NULL_SR for "" and for an SR that has been forgotten."""
    return next((sr.ref for sr in pool.srs.values() if sr.uuid == sr_uuid), NULL_SR)


def can_access_vtpm_sr(pool: Pool, host: HostRef, sr_uuid: str) -> bool:
    """Return whether the host has plugged the SR with this UUID. That is true for ""."""
    return not sr_uuid or can_access_sr(pool, host, find_vtpm_sr(pool, sr_uuid))


def has_shared_vtpm_state(pool: Pool, vm: Vm) -> bool:
    """Return whether other hosts than the VM's own can read its TPM state."""
    return shares_vtpms(pool) or bool(vtpm_sr_of(pool, vm))


def has_local_vtpm(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM or snapshot has its own VTPM, whose state only one host can read."""
    return bool(vm.VTPMs) and not has_shared_vtpm_state(pool, vm)


def local_host_of(pool: Pool, vm: Vm) -> HostRef:
    """Return the host of the VM's first local disk, which has its local TPM state, or NULL_HOST."""
    hosts = (local_host_of_sr(pool, vdi_in(pool, vbd).config.SR) for vbd in disks_of(pool, vm))
    return next((host for host in hosts if host != NULL_HOST), NULL_HOST)


def local_host_of_sr(pool: Pool, sr: SrRef) -> HostRef:
    """Return the host of an SR that is not shared, or NULL_HOST."""
    pbds = () if pool.srs[sr].shared else pool.linked_refs("SR.PBDs", sr)
    return next((pool.pbds[PbdRef(ref)].host for ref in pbds), NULL_HOST)


def vtpm_error(
    pool: Pool, vm: Vm, host: HostRef, srs: Sequence[SrRef], sr_uuid: str
) -> XenApiError | None:
    """Return why the VM's VTPM prevents it from running on the host, or None.

    `sr_uuid` names the SR that holds the state, if any. State in a local VTPM directory is accepted
    only if one of `srs`, the SRs of the VM's disks, is not shared.
    """
    capabilities = pool.hosts[host].capabilities
    if not vm.VTPMs:
        return None
    if VTPM not in capabilities and LOCAL_VTPM not in capabilities:
        return VmIncompatibleWithThisHost(vm.ref, host, "the host does not support VTPMs")
    if not can_access_vtpm_sr(pool, host, sr_uuid):
        reason = f"the host has not plugged the SR {sr_uuid}, which holds the VM's TPM state"
        return VmIncompatibleWithThisHost(vm.ref, host, reason)
    if not sr_uuid and host in hosts_with_outdated_storage(pool):
        reason = "the storage with the VM's TPM state is being relocated; try again in a minute"
        return VmIncompatibleWithThisHost(vm.ref, host, reason)
    if sr_uuid or VTPM in capabilities or _has_local_sr(pool, srs):
        return None
    reason = (
        "the VM's TPM state is stored only on one host, but its disks are not; migrate a disk of "
        "the VM from that host's local storage to a shared SR that the host has plugged"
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
