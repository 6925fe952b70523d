"""Changed block tracking (CBT): finds the blocks that differ between two snapshots.

No bitmap is maintained while a guest writes. The data written between two snapshots is in the
images that are in only one of their two disk chains, which remains true after any failure. On
Ceph, the storage compares the snapshots (docs/design/storage.md#ceph). If the two have no common
image, all allocated blocks count as changed.

A snapshot whose data was destroyed retains its images, but can only be used to list changed blocks.
"""

from dataclasses import dataclass

from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import vdi_of
from pool_master.core.rules.storage.disks import (
    assert_available,
    hosts_with_access,
    is_merge,
    is_related,
    vbds_of_vdi,
)
from pool_master.core.schema.datamodel import STRING, command, shell_call
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.transfers import export_action
from pool_master.core.storage.vdi import can_link, guard_unused_vdi, guard_vdi
from shared.protocol.storage import ExportDisk
from shared.storage.disk_images import RAW
from shared.storage.sr_types import QCOW2
from shared.xenapi.enums import Role, VdiOperation, VdiType
from shared.xenapi.errors import (
    OperationNotAllowed,
    SrHasNoPbds,
    SrOperationNotSupported,
    VdiContentIdMismatch,
    VdiNoCbtMetadata,
    VdiStillInUse,
)
from shared.xenapi.refs import VdiRef


@call(
    shell_call,
    name="list_changed_blocks",
    returns=STRING,
    role=Role.VM_OPERATOR,
    errors=(
        *("CANNOT_CONTACT_HOST", "HANDLE_INVALID", "SR_HAS_NO_PBDS", "VDI_CONTENT_ID_MISMATCH"),
        *("VDI_IN_USE", "VDI_IO_ERROR", "VDI_MISSING", "VDI_NO_CBT_METADATA"),
    ),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class VdiListChangedBlocks:
    """Return the 64 KiB blocks that differ between two snapshots, as a base64 bitmap.

    The bitmap has one bit per block, and the first block is the most significant bit. The bit of
    every block that differs is set, and other bits may be set too. Without changed block tracking,
    the error is VDI_NO_CBT_METADATA.
    """

    vdi_from: VdiRef
    vdi_to: VdiRef


@call(command, role=Role.VM_ADMIN)
def enable_cbt(pool: Pool, self: Vdi) -> list[ev.Event]:
    """Enable changed block tracking for the VDI, so that later snapshots can be compared.

    This call is idempotent. Only qcow2 disks and disks on Ceph support it
    (SR_OPERATION_NOT_SUPPORTED). The setting of a snapshot cannot be changed
    (OPERATION_NOT_ALLOWED).
    """
    # Tracking a qcow2 disk relies on its overlays.
    if self.format != QCOW2 and not can_link(pool, self):
        raise SrOperationNotSupported(self.config.SR)
    return _set_cbt(self, value=True)


@call(command, role=Role.VM_ADMIN)
def disable_cbt(self: Vdi) -> list[ev.Event]:
    """Disable changed block tracking for the VDI. This call is idempotent."""
    return _set_cbt(self, value=False)


def _set_cbt(vdi: Vdi, *, value: bool) -> list[ev.Event]:
    if vdi.is_a_snapshot or not vdi.managed:
        raise OperationNotAllowed(
            "changed block tracking cannot be switched for a snapshot or base image"
        )
    if vdi.cbt_enabled is value:
        return []
    return [ev.FieldSet(object_class="VDI", ref=vdi.ref, field="cbt_enabled", value=value)]


@call(command, role=Role.VM_ADMIN, waits=True)
def data_destroy(pool: Pool, self: Vdi) -> list[ev.Event]:
    """Make a snapshot's content inaccessible, but retain its changed block metadata.

    The type of the VDI becomes cbt_metadata. The snapshot can then only be used for
    VDI.list_changed_blocks (VDI_INCOMPATIBLE_TYPE). If the disk still belongs to a VM snapshot, the
    call waits up to 4 s for it to be detached, and then fails with VDI_IN_USE.
    """
    if self.config.type is VdiType.CBT_METADATA:
        return []
    self = guard_vdi(pool, self, VdiOperation.DESTROY)
    if not self.is_a_snapshot:
        raise OperationNotAllowed("only a snapshot's data can be destroyed")
    if not self.cbt_enabled:
        raise VdiNoCbtMetadata(self.ref)
    if vbds_of_vdi(pool, self.ref):
        raise VdiStillInUse(self.ref, VdiOperation.DATA_DESTROY)
    kind = VdiType.CBT_METADATA.value
    return [ev.FieldSet(object_class="VDI", ref=self.ref, field="type", value=kind)]


def plan_changed_blocks(pool: Pool, request: VdiListChangedBlocks) -> tuple[Host, ExportDisk]:
    """Return a host to query, and the differential export that holds the changed blocks.

    Raises:
        VdiNoCbtMetadata: `vdi_from` was taken without changed block tracking.
        VdiContentIdMismatch: the two VDIs do not derive from the same disk.
        VdiInUse, VdiMissing, SrHasNoPbds: the VDIs cannot be read now.
        HandleInvalid: one of the VDIs does not exist.
    """
    base, vdi = vdi_of(pool, request.vdi_from), vdi_of(pool, request.vdi_to)
    if not base.cbt_enabled:
        raise VdiNoCbtMetadata(base.ref)
    if not is_related(pool, vdi, base):
        raise VdiContentIdMismatch(vdi.ref, base.ref)
    for each in (base, vdi):
        assert_available(pool, each)
    if vdi.config.type is not VdiType.CBT_METADATA:
        # A merge changes neither the disk's content nor the images between two snapshots.
        operations = {
            x: kind for x, kind in vdi.current_operations.items() if not is_merge(pool, x)
        }
        guard_unused_vdi(pool, with_changes(vdi, current_operations=operations), VdiOperation.COPY)
    hosts = hosts_with_access(pool, [vdi.config.SR, base.config.SR])
    if not hosts:
        raise SrHasNoPbds(vdi.config.SR)
    export = export_action(pool, hosts[0], vdi, RAW, base)
    assert export is not None, "the host can access both SRs"
    return pool.hosts[hosts[0]], export
