"""VDI.clone, VDI.snapshot and VDI.copy: new disks from existing ones, also from one that a running guest has."""

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.disks import users_of, writers_of
from pool_master.core.rules.lookup import sr_of, vdi_of
from pool_master.core.rules.vm_operations import operation_error
from pool_master.core.schema.datamodel import EMPTY_MAP, StringMap, operation
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageTask, Vdi
from pool_master.core.storage.live_disks import Places, accept_live, kept
from pool_master.core.storage.operations import accept_storage, choose_storage_host, host_for_srs
from pool_master.core.storage.sr import guard_new_disk
from pool_master.core.storage.transfers import decide_sent, held_by
from pool_master.core.storage.vdi import cloned_disk, copied_disk, created_vdi, guard_vdi
from shared.xenapi.enums import Role, VdiOperation, VmOperation
from shared.xenapi.errors import (
    RevertOnlyAllowedOnSnapshot,
    SrHasNoPbds,
    ValueNotSupported,
    VdiContentIdMismatch,
    VdiInUse,
    VdiTooSmall,
)
from shared.xenapi.refs import NULL_SR, NULL_VDI, SrRef, VdiRef, is_null


@call(operation, role=Role.VM_ADMIN, result=created_vdi)
def clone(
    pool: Pool, context: Context, vdi: Vdi, driver_params: StringMap = EMPTY_MAP
) -> list[ev.Event]:
    """Take an exact copy of the VDI and return a reference to the new disk; fast, as both share the existing content.

    XenAPI reference 5.3.
    """
    guard_vdi(pool, vdi, VdiOperation.CLONE)
    if accepted := _from_guest(pool, vdi, VdiOperation.CLONE, context):
        return [accepted]
    return [_making(pool, vdi, StorageTask.CLONE, _twin(pool, vdi, context), context)]


@call(operation, role=Role.VM_ADMIN, result=created_vdi)
def snapshot(
    pool: Pool, context: Context, vdi: Vdi, driver_params: StringMap = EMPTY_MAP
) -> list[ev.Event]:
    """Take a read-only snapshot of the VDI, returning a reference to the snapshot. XenAPI reference 5.3."""
    guard_vdi(pool, vdi, VdiOperation.SNAPSHOT)
    if accepted := _from_guest(pool, vdi, VdiOperation.SNAPSHOT, context):
        return [accepted]
    made = kept(_twin(pool, vdi, context))
    return [_making(pool, vdi, StorageTask.SNAPSHOT, made, context)]


def _twin(pool: Pool, vdi: Vdi, context: Context) -> NewDisk:
    # What a hypervisor has open, if only for reading, must not get another base.
    if users_of(pool, vdi):
        return copied_disk(context, vdi, vdi.config.SR)
    return cloned_disk(pool, context, vdi)


def _making(
    pool: Pool, vdi: Vdi, kind: StorageTask, made: NewDisk, context: Context
) -> sev.StorageOperationAccepted:
    sr = vdi.config.SR
    host = choose_storage_host(pool, sr, context)
    return accept_storage(context, kind, host=host, sr=sr, vdi=vdi.ref, new_disks=(made,))


def _from_guest(
    pool: Pool, vdi: Vdi, kind: VdiOperation, context: Context, sr: SrRef = NULL_SR
) -> sev.StorageOperationAccepted | None:
    """Return the operation on a disk that a VM writes to; None if none does."""
    writing = writers_of(pool, vdi)
    if not writing:
        return None
    vm = pool.vms[writing[0].config.VM]
    if error := operation_error(vm, VmOperation.SNAPSHOT, is_host_offline=pool.is_host_offline(vm)):
        raise error

    def arguments(places: Places) -> args.LiveDisk:
        return args.LiveDisk(incarnation=vm.incarnation, places=places)

    return accept_live(
        pool, vm, writing, context, kind=kind, arguments=arguments, sr=sr, vdi=vdi.ref
    )


def _copied(context: Context, into_vdi: VdiRef = NULL_VDI) -> VdiRef:
    return created_vdi(context) if is_null(into_vdi) else into_vdi


@call(operation, role=Role.VM_ADMIN, result=_copied, errors=("SR_FULL",))
def copy(
    pool: Pool,
    context: Context,
    vdi: Vdi,
    *,
    sr: SrRef = NULL_SR,
    base_vdi: VdiRef = NULL_VDI,
    into_vdi: VdiRef = NULL_VDI,
) -> list[ev.Event]:
    """Copy the VDI into an SR, or into its own if none is named; or into an existing disk, which is returned.

    With base_vdi, only what has changed since that snapshot is copied, into a disk that holds what that does.
    XenAPI reference 5.3; a new disk is made by a host that can access both SRs.
    """
    if not is_null(into_vdi):
        return _into(pool, context, vdi, base_vdi, vdi_of(pool, into_vdi))
    if not is_null(base_vdi):
        raise ValueNotSupported("base_vdi", base_vdi, "only with into_vdi")
    guard_vdi(pool, vdi, VdiOperation.COPY)
    target = sr_of(pool, vdi.config.SR if is_null(sr) else sr)
    guard_new_disk(pool, target)
    if accepted := _from_guest(pool, vdi, VdiOperation.COPY, context, target.ref):
        return [accepted]
    host = host_for_srs(pool, [vdi.config.SR, target.ref], context)
    if host is None:
        raise SrHasNoPbds(target.ref)
    new_disks = (copied_disk(context, vdi, target.ref),)
    return [
        accept_storage(
            context, StorageTask.COPY, host=host, sr=target.ref, vdi=vdi.ref, new_disks=new_disks
        )
    ]


def _into(pool: Pool, context: Context, vdi: Vdi, base_vdi: VdiRef, into: Vdi) -> list[ev.Event]:
    """Return the events that copy a disk to which nobody writes into another one."""
    base = None if is_null(base_vdi) else vdi_of(pool, base_vdi)
    if into.ref in {vdi.ref, base_vdi}:
        raise VdiInUse(into.ref, VdiOperation.COPY)
    if into.config.virtual_size < vdi.config.virtual_size:
        raise VdiTooSmall(into.ref, str(vdi.config.virtual_size))
    if base is not None and base.uuid not in held_by(pool, into):
        raise VdiContentIdMismatch(into.ref, base.ref)
    return decide_sent(pool, vdi, into, base, context)


@call(operation, role=Role.VM_POWER_ADMIN, errors=("SR_FULL",))
def revert(pool: Pool, context: Context, snapshot: Vdi) -> list[ev.Event]:
    """Copy the contents of a snapshot to the VDI it's related to. The original contents of the VDI are lost.

    XenAPI reference 5.3; not while a guest has that VDI.
    """
    if not snapshot.is_a_snapshot:
        raise RevertOnlyAllowedOnSnapshot
    return _into(pool, context, snapshot, NULL_VDI, vdi_of(pool, snapshot.snapshot_of))
