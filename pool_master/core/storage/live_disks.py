"""Live snapshots, clones and copies of the disks of a running, paused or suspended VM.

The disks must be captured at the same instant while the guest may be writing to them.

If the VM's host supports it, each writable disk gets a new overlay. Its previous image becomes a
read-only base that the disk shares with its snapshot or clone. Otherwise the host makes full
copies, and the disks' chains stay unchanged. In both cases, linked disks are captured by their storage.

Safety: an overlay is recorded in the event log before the guest writes to it. After the failure of
any host, the chain in the event log therefore contains all of the guest's writes.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from pool_master.core.log.context import Context
from pool_master.core.log.storage_events import (
    StorageOperationAccepted,
    VdiCreated,
    VdiMeasured,
    VdiRebased,
)
from pool_master.core.rules.storage.disks import (
    LAYERS_MAX,
    assert_available,
    is_reset_for,
    layers_of,
    merge_error,
    vbds_of_vm,
    vdi_in,
)
from pool_master.core.rules.storage.unknown_disks import BASE_COPY, record_abandoned_image
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import (
    NewDisk,
    StorageOperationRecord,
    StorageTask,
    Vbd,
    Vdi,
)
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import disk_config, storage_config
from pool_master.core.storage.operations import accept_storage, host_for_srs
from pool_master.core.storage.vdi import (
    can_link,
    cloned_disk,
    copied_disk,
    guard_unused_vdi,
    guard_vdi,
    with_new_base,
)
from shared.protocol.storage import DiskConfig, DiskSpec, StorageObservation
from shared.storage.sr_types import QCOW2
from shared.xenapi.enums import PowerState, VbdMode, VdiOperation, VmOperation
from shared.xenapi.errors import (
    HostOffline,
    NoHostsAvailable,
    OperationNotAllowed,
    OtherOperationInProgress,
    SrOperationNotSupported,
    VdiOnBootModeIncompatibleWithOperation,
    XenApiError,
)
from shared.xenapi.refs import (
    NULL_SR,
    NULL_VDI,
    HostRef,
    SrRef,
    VdiRef,
    derive,
)

# The capability of hosts whose hypervisor can switch a running guest to an overlay.
LIVE_SNAPSHOT_CAPABILITY: Final = "live-snapshots"
LIVE_TASKS: Final = (StorageTask.COPY_LIVE, StorageTask.SNAPSHOT_LIVE)

# The device name of each disk that a running domain writes to.
DeviceNames = dict[VdiRef, str]


def accept_live(
    pool: Pool,
    vm: Vm,
    vbds: Sequence[Vbd],
    context: Context,
    *,
    kind: VdiOperation,
    arguments: Callable[[DeviceNames], args.StorageArguments],
    sr: SrRef = NULL_SR,
    vdi: VdiRef = NULL_VDI,
    memory: NewDisk | None = None,
) -> StorageOperationAccepted:
    """Return the event that starts a snapshot, clone or copy of a non-halted VM's disks.

    Unless it saves the memory of a running or paused guest, a snapshot or clone falls back to full
    copies if the guest writes to none of the disks, or if one of them cannot get an overlay.

    Args:
        vbds: the VBDs of the disks to capture.
        kind: SNAPSHOT, CLONE or COPY.
        arguments: builds the operation's arguments from the device names of the writable disks.
        sr: the destination of copies; by default, each disk's own SR.
        vdi: the disk that the call names, for an operation on a single VDI.
        memory: an additional new disk that receives the guest's memory.

    Raises:
        HostOffline: the VM's host is offline.
        OtherOperationInProgress: the VM has a merge or another such operation in progress. Its host
            runs only one at a time.
        VdiOnBootModeIncompatibleWithOperation: a disk is reset on boot, so the guest's writes do
            not reach it.
        OperationNotAllowed, SrOperationNotSupported: saving the memory requires overlays, and a
            disk cannot get one.
        NoHostsAvailable: no suitable host can access all the SRs.
    """
    if pool.is_host_offline(vm):
        raise HostOffline(vm.resident_on)
    _assert_no_live_operation(pool, vm)
    if error := merge_error(pool, [vm.ref]):
        raise error
    if any(vbd.currently_attached and is_reset_for(vdi_in(pool, vbd), vbd) for vbd in vbds):
        raise VdiOnBootModeIncompatibleWithOperation()
    is_suspended = vm.power_state is PowerState.SUSPENDED
    written = [
        vbd
        for vbd in vbds
        if vbd.currently_attached and vbd.config.mode is VbdMode.RW and not is_suspended
    ]
    devices = {vbd.config.VDI: vbd.device for vbd in written}
    saves_memory = memory is not None and not is_suspended
    uses_overlays = kind is not VdiOperation.COPY and (bool(devices) or saves_memory)
    uses_overlays = uses_overlays and _can_add_overlays(pool, vm, written, is_required=saves_memory)
    new_disks = (
        _plan_with_overlays(pool, vbds, context, devices)
        if uses_overlays
        else _plan_full_copies(pool, vbds, context, sr, may_link=kind is not VdiOperation.COPY)
    )
    if kind is VdiOperation.SNAPSHOT:
        new_disks = tuple(as_snapshot(new_disk) for new_disk in new_disks)
    new_disks = new_disks if memory is None else (*new_disks, memory)
    return accept_storage(
        context,
        StorageTask.SNAPSHOT_LIVE if uses_overlays else StorageTask.COPY_LIVE,
        host=_host_for(pool, vm, new_disks, context),
        sr=new_disks[0].config.SR,
        vm=vm.ref,
        vdi=vdi,
        new_disks=new_disks,
        arguments=arguments(devices),
    )


def as_snapshot(new_disk: NewDisk) -> NewDisk:
    """Return a new disk, marked as a read-only snapshot."""
    return with_changes(
        new_disk, is_a_snapshot=True, config=with_changes(new_disk.config, read_only=True)
    )


def _assert_no_live_operation(pool: Pool, vm: Vm) -> None:
    for task, other in pool.in_flight(StorageOperationRecord).items():
        if other.vm == vm.ref and other.kind in LIVE_TASKS:
            raise OtherOperationInProgress("VM", vm.ref, {task: VmOperation.SNAPSHOT})


def _can_add_overlays(pool: Pool, vm: Vm, vbds: Sequence[Vbd], *, is_required: bool) -> bool:
    """Return whether all disks are linked or can get overlays. If required, raise the obstacle."""
    chained = [vbd for vbd in vbds if not can_link(pool, vdi_in(pool, vbd))]
    error = _overlay_error(pool, vm, chained)
    if is_required and error is not None:
        raise error
    return error is None


def _overlay_error(pool: Pool, vm: Vm, vbds: Sequence[Vbd]) -> XenApiError | None:
    """Return the error that prevents an overlay on one of these writable disks, or None."""
    host = pool.hosts.get(vm.resident_on)
    if host is not None and LIVE_SNAPSHOT_CAPABILITY not in host.capabilities:
        return OperationNotAllowed(
            "the hypervisor of the VM's host does not support live snapshots"
        )
    for vbd in vbds:
        vdi = pool.vdis[vbd.config.VDI]
        if vdi.format != QCOW2:
            return SrOperationNotSupported(vdi.config.SR)
        if vdi.config.sharable:
            return OperationNotAllowed(f"{vdi.ref} is sharable, so other VMs may write to it")
        if len(layers_of(pool, vdi)) >= LAYERS_MAX:
            return OperationNotAllowed(
                f"the disk chain of {vdi.ref} is too long: copy the disk first"
            )
    return None


def _plan_with_overlays(
    pool: Pool, vbds: Sequence[Vbd], context: Context, devices: DeviceNames
) -> tuple[NewDisk, ...]:
    """Return the plan for one new disk per VBD, for a live snapshot or clone.

    A disk in `devices`, to which the guest writes, gets an overlay and shares its current image
    with the new disk. Other attached disks are copied in full, and detached disks are cloned. Linked
    disks need neither an overlay nor a copy.

    Raises:
        XenApiError: a disk does not allow the operation now.
    """
    new_disks = []
    for number, vbd in enumerate(vbds):
        if vbd.currently_attached and can_link(pool, vdi_in(pool, vbd)):
            vdi = guard_vdi(pool, vdi_in(pool, vbd), VdiOperation.SNAPSHOT)
            if vdi.ref not in devices:  # The guest only reads this disk, but another may write.
                guard_unused_vdi(pool, vdi, VdiOperation.COPY)
            new_disks.append(cloned_disk(pool, context, vdi, number))
        elif vbd.config.VDI in devices:
            vdi = guard_vdi(pool, vdi_in(pool, vbd), VdiOperation.SNAPSHOT)
            new_disk = copied_disk(context, vdi, vdi.config.SR, number)
            new_disks.append(with_new_base(context, new_disk, vdi, number))
        elif vbd.currently_attached:
            # The guest only reads this disk. An image that a hypervisor has open must not get a new
            # base, so it is copied.
            vdi = guard_unused_vdi(pool, vdi_in(pool, vbd), VdiOperation.COPY)
            new_disks.append(copied_disk(context, vdi, vdi.config.SR, number))
        else:
            vdi = guard_unused_vdi(pool, vdi_in(pool, vbd), VdiOperation.SNAPSHOT)
            new_disks.append(cloned_disk(pool, context, vdi, number))
    return tuple(new_disks)


def _plan_full_copies(
    pool: Pool, vbds: Sequence[Vbd], context: Context, sr: SrRef, *, may_link: bool
) -> tuple[NewDisk, ...]:
    """Return the new disks for full copies in `sr`, or in each disk's own SR if it is null.

    With `may_link`, disks are linked instead if their storage can do that.

    Raises:
        XenApiError: a disk that is not attached to the guest cannot be copied now.
    """
    new_disks = []
    for number, vbd in enumerate(vbds):
        vdi = pool.vdis[vbd.config.VDI]
        assert_available(pool, vdi)
        is_linked = may_link and can_link(pool, vdi)
        if is_linked:
            guard_vdi(pool, vdi, VdiOperation.SNAPSHOT)
        if not vbd.currently_attached:
            guard_unused_vdi(pool, vdi, VdiOperation.COPY)
        planned = copied_disk(context, vdi, vdi.config.SR if sr == NULL_SR else sr, number)
        new_disks.append(with_changes(planned, is_linked=is_linked))
    return tuple(new_disks)


def _host_for(pool: Pool, vm: Vm, new_disks: tuple[NewDisk, ...], context: Context) -> HostRef:
    """Return the VM's host or, for a suspended VM, any host that can access all the SRs.

    Raises:
        NoHostsAvailable: there is no such host, or the host of a VM that is not suspended cannot
            access all the SRs.
    """
    sources = [pool.vdis[x.source].config.SR for x in new_disks if x.source != NULL_VDI]
    srs = [*sources, *(new_disk.config.SR for new_disk in new_disks)]
    host = host_for_srs(pool, srs, context, first=vm.resident_on)
    if host is None or (host != vm.resident_on and vm.power_state is not PowerState.SUSPENDED):
        raise NoHostsAvailable
    return host


# --- the steps of SNAPSHOT_LIVE: create the overlays, then switch the guest to them


def _overlay_location(operation: StorageOperationRecord, number: int) -> str:
    uuid = operation.new_disks[number].overlay or derive(operation.identity, f"overlay/{number}")
    return f"{uuid}.{QCOW2}"


def _disks_with_overlays(
    operation: StorageOperationRecord, devices: DeviceNames
) -> Iterator[tuple[int, NewDisk]]:
    """Yield (index, new disk) for each new disk whose source gets an overlay."""
    return (
        (n, new_disk)
        for n, new_disk in enumerate(operation.new_disks)
        if new_disk.source in devices and not new_disk.is_linked
    )


def is_creating_overlays(operation: StorageOperationRecord, devices: DeviceNames) -> bool:
    """Return whether a live snapshot is in its first step, which is omitted without overlays."""
    return operation.step == 0 and any(_disks_with_overlays(operation, devices))


def overlay_specs(
    pool: Pool, operation: StorageOperationRecord, devices: DeviceNames
) -> tuple[DiskSpec, ...]:
    """Return the specifications of the overlays that the host must create for the guest.

    `devices` maps the disks that get an overlay to their device names in the domain.
    """
    specs = []
    for number, new_disk in _disks_with_overlays(operation, devices):
        vdi = pool.vdis[new_disk.source]
        storage = storage_config(pool, vdi.config.SR, operation.host)
        assert storage is not None
        specs.append(
            DiskSpec(
                storage=storage,
                name=_overlay_location(operation, number),
                size=vdi.config.virtual_size,
                source=vdi.location,
                source_storage=storage,
                base=vdi.location,
                is_live=True,
            )
        )
    return tuple(specs)


def record_abandoned_overlays(
    pool: Pool, operation: StorageOperationRecord, devices: DeviceNames
) -> list[VdiCreated]:
    """Return events that record the overlays which a dead host may have created.

    The next scan of their SR deletes them. Without these records, the pool could not know that they
    are unused. Their parent is not recorded, so the source disk is not restricted by them.
    """
    new_disks = _disks_with_overlays(operation, devices)
    sources = {number: pool.vdis.get(each.source) for number, each in new_disks}
    return [
        record_abandoned_image(
            operation, f"overlay/{number}", source.config, _overlay_location(operation, number)
        )
        for number, source in sources.items()
        if source is not None
    ]


def record_overlays(
    pool: Pool,
    operation: StorageOperationRecord,
    devices: DeviceNames,
    observed: StorageObservation,
) -> list[VdiCreated | VdiRebased | VdiMeasured]:
    """Return the events that make each new overlay its disk's active image.

    The disk's previous image becomes the overlay's base.
    """
    used_bytes = {disk.location: disk.physical_utilisation for disk in observed.disks}
    events: list[VdiCreated | VdiRebased | VdiMeasured] = []
    for number, new_disk in _disks_with_overlays(operation, devices):
        vdi, location = pool.vdis[new_disk.source], _overlay_location(operation, number)
        events += [
            record_base_image(new_disk, vdi, vdi.location, vdi.physical_utilisation),
            VdiRebased(vdi=vdi.ref, parent=new_disk.base_ref, location=location),
            VdiMeasured(
                vdi=vdi.ref,
                virtual_size=vdi.config.virtual_size,
                physical_utilisation=used_bytes.get(location, 0),
            ),
        ]
    return events


def record_base_image(new_disk: NewDisk, source: Vdi, location: str, used_bytes: int) -> VdiCreated:
    """Return the event that records the read-only base shared by `source` and `new_disk`.

    The base holds the former content of `source`, in the file `location`.
    """
    return VdiCreated(
        vdi=new_disk.base_ref,
        uuid=new_disk.base,
        config=with_changes(source.config, name_label=BASE_COPY, read_only=True),
        location=location,
        format=source.format,
        physical_utilisation=used_bytes,
        parent=source.parent,
        managed=False,
    )


def overlay_disk_configs(
    pool: Pool, operation: StorageOperationRecord, devices: DeviceNames
) -> tuple[DiskConfig, ...]:
    """Return the domain's configuration of each disk that has just got an overlay.

    `devices` maps these disks to their device names. The overlays must already be in the pool's
    state.
    """
    sources = {new_disk.source for _, new_disk in _disks_with_overlays(operation, devices)}
    return tuple(
        disk_config(pool, vbd, pool.vdis[vbd.config.VDI], operation.host, devices[vbd.config.VDI])
        for vbd in vbds_of_vm(pool, operation.vm)
        if vbd.config.VDI in sources
    )
