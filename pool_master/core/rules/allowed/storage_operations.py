"""Decides which operations are allowed on an SR or a VDI.

For each class, one predicate both refuses calls and fills `allowed_operations`.
"""

from typing import Final

from pool_master.core.rules.storage.conversion_clones import unchanged_original
from pool_master.core.rules.storage.deletion_protection import vdi_protection_error
from pool_master.core.rules.storage.disks import (
    children_of,
    hosts_with_access,
    is_checkpoint_memory,
    is_image_held,
    leftover_error,
    srs_of_vm,
    users_of,
    writers_of,
)
from pool_master.core.rules.storage.generations import rollback_error
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import RestoreResult, Sr, Vbd, Vdi
from shared.storage.disk_names import boot_image
from shared.storage.sr_types import QCOW2
from shared.xenapi.enums import OnBoot, StorageOperation, VbdMode, VdiOperation, VdiType
from shared.xenapi.errors import (
    OperationNotAllowed,
    OtherOperationInProgress,
    SrHasNoPbds,
    SrHasPbd,
    SrNotEmpty,
    SrOperationNotSupported,
    SrRolledBack,
    VdiIncompatibleType,
    VdiInUse,
    VdiMissing,
    VdiNotAvailable,
    VdiOnBootModeIncompatibleWithOperation,
    VdiReadonly,
    XenApiError,
)
from shared.xenapi.refs import NULL_VDI, PbdRef

_Op, _Sr = VdiOperation, StorageOperation

# In the order of allowed_operations. Operations without an API method are omitted.
VDI_OPERATIONS: Final = (
    _Op.CLONE,
    _Op.COPY,
    _Op.RESIZE,
    _Op.RESIZE_ONLINE,
    _Op.SNAPSHOT,
    _Op.DESTROY,
    _Op.FORGET,
    _Op.UPDATE,
    _Op.SET_ON_BOOT,
)
SR_OPERATIONS: Final = (
    _Sr.SCAN,
    _Sr.DESTROY,
    _Sr.FORGET,
    _Sr.PLUG,
    _Sr.UNPLUG,
    _Sr.UPDATE,
    _Sr.VDI_CREATE,
    _Sr.VDI_INTRODUCE,
    _Sr.VDI_DESTROY,
    _Sr.VDI_RESIZE,
    _Sr.VDI_CLONE,
    _Sr.VDI_SNAPSHOT,
    _Sr.VDI_SET_ON_BOOT,
    _Sr.PBD_CREATE,
    _Sr.PBD_DESTROY,
)
# These are also allowed on a missing disk, and on an unmanaged base image.
_ALLOWED_ON_ANY_DISK: Final = (_Op.DESTROY, _Op.FORGET, _Op.UPDATE)
_REMOVING: Final = (_Op.DESTROY, _Op.FORGET)
# These change the content of a disk. DATA_DESTROY also stands for an import.
_MODIFYING: Final = (_Op.RESIZE, _Op.DATA_DESTROY)
# These only read the content of a disk.
_READING: Final = (_Op.CLONE, _Op.SNAPSHOT, _Op.COPY)
# These act on the data that a guest has written, if a guest uses the disk.
_NEED_GUEST_WRITES: Final = (*_READING, _Op.RESIZE)
_EXCLUSIVE: Final = (_Sr.DESTROY, _Sr.FORGET, _Sr.UNPLUG, _Sr.SCAN)
# Their host compares the SR's generation first, and so notices that the current storage is back.
_SCANNING: Final = (_Sr.SCAN, _Sr.UPDATE)
_DETACHED: Final = (_Sr.DESTROY, _Sr.FORGET)
# Carried out by a host that has the SR plugged.
_PLUGGED: Final = (
    _Sr.SCAN,
    _Sr.UPDATE,
    _Sr.VDI_CREATE,
    _Sr.VDI_INTRODUCE,
    _Sr.VDI_DESTROY,
    _Sr.VDI_RESIZE,
    _Sr.VDI_CLONE,
    _Sr.VDI_SNAPSHOT,
)


# Files can be added to and removed from an ISO library, but not modified.
_NOT_ON_ISO_LIBRARY: Final = (
    _Sr.VDI_INTRODUCE,
    _Sr.VDI_RESIZE,
    _Sr.VDI_CLONE,
    _Sr.VDI_SNAPSHOT,
    _Sr.VDI_SET_ON_BOOT,
)


def vdi_operation_error(pool: Pool, vdi: Vdi, operation: VdiOperation) -> XenApiError | None:
    """Return why `operation` is not allowed on `vdi` now; None if it is.

    Unlike `allowed_vdi_operations`, this also checks the SR: a live host must have access to it,
    except for `forget`, and `update` must be able to scan it.
    """
    error = _protection_error(pool, vdi, operation) or _disk_error(pool, vdi, operation)
    if error or operation is _Op.FORGET:
        return error
    if operation is _Op.UPDATE:
        return sr_operation_error(pool, pool.srs[vdi.config.SR], _Sr.SCAN)
    return _access_error(pool, vdi)


def replaced_disk_error(pool: Pool, vdi: Vdi) -> XenApiError | None:
    """Return why a disk that a revert or a replication replaces cannot be deleted now, or None.

    Deletion protection does not apply, so the disk must not have any other VM.
    """
    return _disk_error(pool, vdi, _Op.DESTROY) or _access_error(pool, vdi)


def _access_error(pool: Pool, vdi: Vdi) -> XenApiError | None:
    return None if hosts_with_access(pool, [vdi.config.SR]) else SrHasNoPbds(vdi.config.SR)


def _protection_error(pool: Pool, vdi: Vdi, operation: VdiOperation) -> XenApiError | None:
    return vdi_protection_error(pool, [vdi.ref]) if operation in _REMOVING else None


def _disk_error(  # noqa: PLR0911 - one return per case
    pool: Pool, vdi: Vdi, operation: VdiOperation
) -> XenApiError | None:
    """Return why the disk's state or use forbids the operation, or None.

    Of its SR, only the type counts, because an ISO library supports few operations.
    """
    if operation is _Op.RESIZE_ONLINE:
        return _disk_error(pool, vdi, _Op.RESIZE)
    is_iso = type_of(pool.srs.get(vdi.config.SR)).has_isos
    is_upload = is_iso and operation is _Op.DATA_DESTROY and vdi.is_incomplete
    if is_iso and not (operation in _ALLOWED_ON_ANY_DISK or is_upload):
        return SrOperationNotSupported(vdi.config.SR)
    if vdi.current_operations:
        return OtherOperationInProgress("VDI", vdi.ref, vdi.current_operations)
    if operation is not _Op.UPDATE and (outdated := rollback_error(pool, vdi)):
        return outdated
    if vdi.is_unverified and not _is_allowed_unverified(pool, vdi, operation):
        return VdiNotAvailable(vdi.ref)
    if operation not in _ALLOWED_ON_ANY_DISK and (error := _content_error(vdi, operation)):
        return error
    if children_of(pool, vdi.ref):
        return VdiInUse(vdi.ref, operation)
    if is_image_held(pool, vdi) and not (operation is _Op.COPY and is_checkpoint_memory(pool, vdi)):
        return VdiInUse(vdi.ref, operation)
    if error := _use_error(pool, vdi, operation):
        return error
    if (
        operation in _MODIFYING
        and (error := leftover_error(vdi))
        and not unchanged_original(pool, vdi)
    ):
        return error
    if operation in _MODIFYING and vdi.config.read_only and not is_upload:
        return VdiReadonly(vdi.ref)
    return _forget_error(vdi) if operation is _Op.FORGET else None


def _content_error(vdi: Vdi, operation: VdiOperation) -> XenApiError | None:
    """Return an error if the disk has no content on which the operation can act, or else None."""
    if not vdi.managed:
        return OperationNotAllowed(
            "this VDI is only a base image of other disks, and cannot be used directly"
        )
    if vdi.config.type is VdiType.CBT_METADATA:
        return VdiIncompatibleType(vdi.ref, vdi.config.type)
    if vdi.missing and not (vdi.is_incomplete and operation is _Op.DATA_DESTROY):
        return VdiMissing(vdi.config.SR, vdi.ref)
    return None


def _is_allowed_unverified(pool: Pool, vdi: Vdi, operation: VdiOperation) -> bool:
    """Return whether the operation only removes a disk that is gone, or that cannot be chosen."""
    if operation not in _ALLOWED_ON_ANY_DISK or pool.srs[vdi.config.SR].comparison is not None:
        return False
    if vdi.chain_fault and vdi.restore_result is not RestoreResult.FOUND:
        guests = (x for host in pool.hosts.values() for x in host.guest_images.values())
        names = {vdi.location, boot_image(vdi.location)}
        return all(names.isdisjoint(images.values()) for images in guests)
    return vdi.missing and not vdi.is_incomplete


def _use_error(pool: Pool, vdi: Vdi, operation: VdiOperation) -> XenApiError | None:
    """Return an error if the guests that use the disk prevent the operation, or else None."""
    if not users_of(pool, vdi):
        return None
    if vdi.on_boot is OnBoot.RESET and operation in _NEED_GUEST_WRITES and writers_of(pool, vdi):
        return VdiOnBootModeIncompatibleWithOperation()
    is_possible = operation in _READING and _can_copy_consistently(pool, writers_of(pool, vdi))
    is_possible |= operation is _Op.RESIZE and online_resize_vbd(pool, vdi) is not None
    return None if is_possible else VdiInUse(vdi.ref, operation)


def _can_copy_consistently(pool: Pool, writers: list[Vbd]) -> bool:
    """Return whether a point-in-time copy is possible while these VBDs write to the disk.

    That requires no writer, or a single attached and idle VBD, whose host can then make the copy.
    """
    return not writers or (
        len(writers) == 1
        and writers[0].currently_attached
        and not pool.operations_on(writers[0].ref)
    )


def online_resize_vbd(pool: Pool, vdi: Vdi) -> Vbd | None:
    """Return the VBD through which the disk can be resized online, or None.

    The disk must be qcow2 or in Ceph, and attached read-write to exactly one guest. Whether the host
    supports the resize is checked later.
    """
    users = users_of(pool, vdi)
    is_alone = len(users) == 1 and users[0].config.mode is VbdMode.RW
    can_grow = vdi.format == QCOW2 or type_of(pool.srs.get(vdi.config.SR)).has_linked_disks
    is_possible = is_alone and _can_copy_consistently(pool, users) and can_grow
    return users[0] if is_possible else None


def _forget_error(vdi: Vdi) -> XenApiError | None:
    if vdi.missing or (vdi.managed and vdi.parent == NULL_VDI):
        return None
    # A base is deleted with its last child in the log, so the forgotten disk would lose its
    # content.
    return OperationNotAllowed(
        "the VDI shares its data with other disks; copy it or destroy it instead"
    )


def allowed_vdi_operations(pool: Pool, vdi: Vdi) -> tuple[VdiOperation, ...]:
    """Return the operations allowed on `vdi` now, considering only the disk itself.

    If its SR were considered, each change of an SR or host would cause an event for every disk
    there.
    """
    return tuple(
        op
        for op in VDI_OPERATIONS
        if not (_protection_error(pool, vdi, op) or _disk_error(pool, vdi, op))
    )


def sr_operation_error(pool: Pool, sr: Sr, operation: StorageOperation) -> XenApiError | None:
    """Return why `operation` is not allowed on `sr` now; None if it is."""
    if error := _unsupported_error(sr, operation):
        return error
    running = sr.current_operations
    is_exclusive = operation in _EXCLUSIVE or any(mark in _EXCLUSIVE for mark in running.values())
    if running and is_exclusive:
        return OtherOperationInProgress("SR", sr.ref, running)
    pbds = [pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr.ref)]
    if operation in _DETACHED and any(pbd.currently_attached for pbd in pbds):
        return SrHasPbd(sr.ref)
    if operation is _Sr.DESTROY:
        if not any(pool.is_reachable(pbd.host) for pbd in pbds):
            return SrHasNoPbds(sr.ref)
        disks = pool.linked_refs("SR.VDIs", sr.ref)
        has_vtpms = any(vtpm.sr_uuid == sr.uuid for vtpm in pool.vtpms.values())
        return SrNotEmpty() if disks or has_vtpms else None
    is_inaccessible = operation in _PLUGGED and not hosts_with_access(pool, [sr.ref])
    needed = sr_forget_error(pool, sr) if operation is _Sr.FORGET else None
    return SrHasNoPbds(sr.ref) if is_inaccessible else needed


def _unsupported_error(sr: Sr, operation: StorageOperation) -> XenApiError | None:
    if operation in _NOT_ON_ISO_LIBRARY and type_of(sr).has_isos:
        return SrOperationNotSupported(sr.ref)
    if sr.rollback is not None and operation in _PLUGGED and operation not in _SCANNING:
        return SrRolledBack(sr.ref)
    if operation is _Sr.VDI_INTRODUCE and sr.comparison is not None:
        return OperationNotAllowed(f"the restored pool has not scanned the SR {sr.name_label} yet")
    return None


def sr_forget_error(pool: Pool, sr: Sr) -> XenApiError | None:
    """Return an error if the SR has a protected disk or TPM state that a VM needs."""
    disks = pool.linked_refs("SR.VDIs", sr.ref)
    return vdi_protection_error(pool, disks) or _separate_vtpm_error(pool, sr)


def _separate_vtpm_error(pool: Pool, sr: Sr) -> XenApiError | None:
    """Return an error if the SR holds the TPM state of a VM that has no disk there.

    The SR's list of disks does not show that this VM depends on it.
    """
    for vtpm in pool.vtpms.values():
        if vtpm.sr_uuid == sr.uuid and sr.ref not in srs_of_vm(pool, vtpm.VM):
            return OperationNotAllowed(
                f"the SR holds the TPM state of {pool.vms[vtpm.VM].config.name_label}; migrate a "
                "disk of that VM to another shared SR, or destroy its VTPM or the snapshot"
            )
    return None


def allowed_sr_operations(pool: Pool, sr: Sr) -> tuple[StorageOperation, ...]:
    """Return the operations allowed on `sr` now."""
    return tuple(op for op in SR_OPERATIONS if sr_operation_error(pool, sr, op) is None)
