"""VDI.clone, VDI.snapshot, VDI.copy and VDI.revert. The first three also work live."""

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import disk_snapshot_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.copying.labels import DiskLabels
from pool_master.core.rules.lookup import sr_of, vdi_of
from pool_master.core.rules.storage.disks import users_of, writers_of
from pool_master.core.schema.datamodel import EMPTY_MAP, StringMap, operation, query
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageTask, Vdi
from pool_master.core.storage.live_disks import DeviceNames, accept_live, as_snapshot
from pool_master.core.storage.move_plan import accept_copies
from pool_master.core.storage.operations import accept_storage, choose_storage_host, host_for_srs
from pool_master.core.storage.sr import guard_new_disk
from pool_master.core.storage.transfers import content_ids, decide_disk_send
from pool_master.core.storage.vdi import can_link, cloned_disk, copied_disk, created_vdi, guard_vdi
from shared.storage.disk_images import QCOW2_DELTA
from shared.xenapi.enums import Role, VdiOperation
from shared.xenapi.errors import (
    RevertOnlyAllowedOnSnapshot,
    ValueNotSupported,
    VdiContentIdMismatch,
    VdiInUse,
    VdiTooSmall,
)
from shared.xenapi.refs import NULL_SR, NULL_VDI, SrRef, VdiRef, is_null


@call(operation, role=Role.VM_ADMIN, result=created_vdi)
def clone(
    pool: Pool,
    context: Context,
    vdi: Vdi,
    driver_params: StringMap = EMPTY_MAP,
    *,
    name_label: str = "",
    name_description: str = "",
) -> list[ev.Event]:
    """Clone a VDI, and return a reference to the new disk.

    Cloning is fast where the two disks can share the existing content. `name_label` and
    `name_description` are vmpool extensions: unless they are empty, the new disk gets them.
    """
    labels = DiskLabels(name_label, name_description)
    guard_vdi(pool, vdi, VdiOperation.CLONE)
    if accepted := _accept_if_live(pool, vdi, VdiOperation.CLONE, context):
        return labels.apply_to(accepted)
    planned = labels.apply(_plan_clone(pool, vdi, context))
    return [_accept_offline(pool, vdi, StorageTask.CLONE, planned, context)]


@call(operation, role=Role.VM_ADMIN, result=created_vdi)
def snapshot(
    pool: Pool,
    context: Context,
    vdi: Vdi,
    driver_params: StringMap = EMPTY_MAP,
    *,
    name_label: str = "",
    name_description: str = "",
) -> list[ev.Event]:
    """Take a read-only snapshot of a VDI, and return its reference.

    The snapshot shares the disk's existing data, and cannot be written to. Its `read_only` field is
    nevertheless false, as in XenServer, because clients copy that field to the disks that they
    restore. `name_label` and `name_description` are as in VDI.clone.
    """
    labels = DiskLabels(name_label, name_description)
    guard_vdi(pool, vdi, VdiOperation.SNAPSHOT)
    if accepted := _accept_if_live(pool, vdi, VdiOperation.SNAPSHOT, context):
        return labels.apply_to(accepted)
    planned = labels.apply(as_snapshot(_plan_clone(pool, vdi, context)))
    return [_accept_offline(pool, vdi, StorageTask.SNAPSHOT, planned, context)]


def _plan_clone(pool: Pool, vdi: Vdi, context: Context) -> NewDisk:
    """Return the plan for a clone, or for a full copy if a guest has the disk open."""
    # An image that a hypervisor has open, even read-only, must not get a new base.
    if users_of(pool, vdi) and not can_link(pool, vdi):
        return copied_disk(context, vdi, vdi.config.SR)
    return cloned_disk(pool, context, vdi)


def _accept_offline(
    pool: Pool, vdi: Vdi, kind: StorageTask, planned: NewDisk, context: Context
) -> sev.StorageOperationAccepted:
    """Return the event that starts a clone or snapshot of a disk that no guest writes to."""
    sr = vdi.config.SR
    host = choose_storage_host(pool, sr, context)
    return accept_storage(context, kind, host=host, sr=sr, vdi=vdi.ref, new_disks=(planned,))


def _accept_if_live(
    pool: Pool, vdi: Vdi, kind: VdiOperation, context: Context, sr: SrRef = NULL_SR
) -> sev.StorageOperationAccepted | None:
    """Return the event that starts a live operation, or None if no VM writes to the disk.

    `sr` is the destination of a copy; null means the disk's own SR.

    Raises:
        XenApiError: the VM that writes to the disk does not allow the operation now.
    """
    writing = writers_of(pool, vdi)
    if not writing:
        return None
    vm = pool.vms[writing[0].config.VM]
    if error := disk_snapshot_error(vm, is_host_offline=pool.is_host_offline(vm)):
        raise error

    def arguments(devices: DeviceNames) -> args.LiveDisk:
        return args.LiveDisk(incarnation=vm.incarnation, device_names=devices)

    return accept_live(
        pool, vm, writing, context, kind=kind, arguments=arguments, sr=sr, vdi=vdi.ref
    )


def _copy_result(context: Context, into_vdi: VdiRef = NULL_VDI) -> VdiRef:
    return created_vdi(context) if is_null(into_vdi) else into_vdi


@call(operation, role=Role.VM_ADMIN, result=_copy_result, errors=("SR_FULL",))
def copy(
    pool: Pool,
    context: Context,
    vdi: Vdi,
    *,
    sr: SrRef = NULL_SR,
    base_vdi: VdiRef = NULL_VDI,
    into_vdi: VdiRef = NULL_VDI,
    name_label: str = "",
    name_description: str = "",
) -> list[ev.Event]:
    """Copy a VDI to a new disk or into an existing disk, and return that disk.

    A new disk is created in `sr`, or by default in the VDI's own SR. With `base_vdi`, only the
    changes since that snapshot are copied, and `into_vdi` must have the content of that snapshot.
    `sr` may be on another host. `into_vdi` must not be in use during the copy, and must be at least
    as large as the source (VDI_TOO_SMALL). Other content than that of `base_vdi` is
    VDI_CONTENT_ID_MISMATCH. `name_label` and `name_description` are as in VDI.clone, and only for a
    new disk.
    """
    labels = DiskLabels(name_label, name_description)
    if not is_null(into_vdi):
        if name_label or name_description:
            raise ValueNotSupported("into_vdi", into_vdi, "an existing disk keeps its name")
        return _copy_into(pool, context, vdi, base_vdi, vdi_of(pool, into_vdi))
    if not is_null(base_vdi):
        raise ValueNotSupported("base_vdi", base_vdi, "it requires into_vdi")
    guard_vdi(pool, vdi, VdiOperation.COPY)
    target = sr_of(pool, vdi.config.SR if is_null(sr) else sr)
    guard_new_disk(pool, target)
    if accepted := _accept_if_live(pool, vdi, VdiOperation.COPY, context, target.ref):
        return labels.apply_to(accepted)
    host = host_for_srs(pool, [vdi.config.SR, target.ref], context)
    new_disks = (labels.apply(copied_disk(context, vdi, target.ref)),)
    if host is None:
        return [accept_copies(pool, context, new_disks)]
    return [
        accept_storage(
            context, StorageTask.COPY, host=host, sr=target.ref, vdi=vdi.ref, new_disks=new_disks
        )
    ]


@call(query)
def get_delta_format(vdi: Vdi) -> str:
    """vmpool extension: return qcow2-delta, the best `format` for a transfer of the disk's changes.

    See docs/reference/http-transfers.md#qcow2-deltas.
    """
    return QCOW2_DELTA


def _copy_into(
    pool: Pool, context: Context, vdi: Vdi, base_vdi: VdiRef, into: Vdi
) -> list[ev.Event]:
    """Return the events that copy a disk without writers into an existing disk.

    Unless `base_vdi` is null, only the changes since that snapshot are copied.

    Raises:
        VdiInUse: `into` is the source or the base, or a guest uses one of the disks.
        VdiTooSmall: `into` is smaller than the source.
        VdiContentIdMismatch: `into` does not have the content of the base.
    """
    base = None if is_null(base_vdi) else vdi_of(pool, base_vdi)
    if into.ref in {vdi.ref, base_vdi}:
        raise VdiInUse(into.ref, VdiOperation.COPY)
    if into.config.virtual_size < vdi.config.virtual_size:
        raise VdiTooSmall(into.ref, str(vdi.config.virtual_size))
    if base is not None and base.uuid not in content_ids(pool, into):
        raise VdiContentIdMismatch(into.ref, base.ref)
    return decide_disk_send(pool, vdi, into, base, context)


@call(operation, role=Role.VM_POWER_ADMIN, errors=("SR_FULL",))
def revert(pool: Pool, context: Context, snapshot: Vdi) -> list[ev.Event]:
    """Overwrite a VDI with the content of its snapshot. The VDI's current content is lost.

    The call fails with VDI_IN_USE while a guest uses the VDI.
    """
    if not snapshot.is_a_snapshot:
        raise RevertOnlyAllowedOnSnapshot
    return _copy_into(pool, context, snapshot, NULL_VDI, vdi_of(pool, snapshot.snapshot_of))
