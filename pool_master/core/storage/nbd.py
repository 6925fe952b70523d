"""VDI.get_nbd_info, which lets backup tools read a snapshot from a host over NBD.

Only snapshots are exported, because their content cannot change during the read. The disks of a
halted VM are also exported to the pool that it is migrating to.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import vdi_of
from pool_master.core.rules.networks.pifs import pifs_of
from pool_master.core.rules.storage.disks import (
    assert_available,
    hosts_with_access,
    is_checkpoint_memory,
)
from pool_master.core.schema.datamodel import Audit, record_of, secret_call, set_of
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from pool_master.core.storage.transfers import export_action
from shared.protocol.storage import ExportDisk
from shared.storage.disk_images import RAW
from shared.xenapi.enums import NetworkPurpose, Role, VdiType
from shared.xenapi.errors import OperationNotAllowed, VdiIncompatibleType
from shared.xenapi.refs import HostRef, VdiRef


@call(
    secret_call,
    name="get_nbd_info",
    audit=Audit.GUEST_DATA,
    returns=set_of(record_of("vdi_nbd_server_info")),
    role=Role.VM_ADMIN,
    errors=(
        *("CANNOT_CONTACT_HOST", "HANDLE_INVALID", "OPERATION_NOT_ALLOWED"),
        *("SR_BACKEND_FAILURE", "VDI_INCOMPATIBLE_TYPE", "VDI_MISSING"),
    ),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class VdiGetNbdInfo:
    """Return the connection details for reading a snapshot over NBD.

    They are valid for as long as the session lasts. The result is empty if no host has the SR
    plugged. A host exports nothing if network.remove_purpose has removed "nbd" from all its
    networks.

    A host exports the snapshot read-only. The result has the address, the port, the `exportname`,
    and the server's `cert` and `subject`. The last two are empty if the host has no certificate.
    The export ends within a minute after its session ends. Disks that are not snapshots are
    OPERATION_NOT_ALLOWED, because their content could change.
    """

    self: VdiRef


def plan_snapshot_export(pool: Pool, request: VdiGetNbdInfo) -> tuple[Host, ExportDisk] | None:
    """Return a host and its export action for a snapshot, or None if no host can export it.

    Raises:
        VdiIncompatibleType: the snapshot's data was destroyed.
        VdiMissing: the snapshot is missing from its SR.
        OperationNotAllowed: the VDI is neither a snapshot nor the memory of a checkpoint.
        HandleInvalid: the VDI does not exist.
    """
    vdi = vdi_of(pool, request.self)
    if vdi.config.type is VdiType.CBT_METADATA:
        raise VdiIncompatibleType(vdi.ref, vdi.config.type)
    if not ((vdi.is_a_snapshot and vdi.config.read_only) or is_checkpoint_memory(pool, vdi)):
        raise OperationNotAllowed(
            "only snapshots can be exported over NBD: create one with VDI.snapshot"
        )
    return plan_export(pool, vdi, partial(_allows_nbd, pool))


def _allows_nbd(pool: Pool, host: HostRef) -> bool:
    """Return whether a host has a network with the purpose "nbd", or no attached PIF at all."""
    pifs = [pif for pif in pifs_of(pool, host) if pif.currently_attached]
    purposes = [pool.networks[pif.network].config.purpose for pif in pifs]
    return not purposes or any(NetworkPurpose.NBD in purpose for purpose in purposes)


def plan_export(
    pool: Pool, vdi: Vdi, may_export: Callable[[HostRef], bool] = lambda _: True
) -> tuple[Host, ExportDisk] | None:
    """Return a host and its raw export action for a disk, or None if no host can export it.

    The caller ensures that nothing writes to the disk. Only hosts that satisfy `may_export` are
    considered.

    Raises:
        VdiMissing: the disk is missing from its SR.
    """
    assert_available(pool, vdi)
    for host in filter(may_export, hosts_with_access(pool, [vdi.config.SR])):
        if export := export_action(pool, host, vdi, RAW, None):
            return pool.hosts[host], export
    return None
