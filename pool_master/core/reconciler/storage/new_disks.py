"""The sagas that create disks: empty disks, clones, snapshots and copies.

The source may be in use by a running guest. All disks of an operation are created together, and the
VM is updated only when they are complete (`_complete_vm_operation`).
"""

from dataclasses import replace
from typing import Final

from pool_master.core.devices.vtpm import vtpm_copy_action
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.migration.hand_over import complete_offline_move
from pool_master.core.protection.site_replication.failover import complete_site_failover
from pool_master.core.rules.storage.disks import backing_locations
from pool_master.core.rules.storage.sr_types import new_disk_format, new_disk_location, type_of
from pool_master.core.rules.storage.unknown_disks import may_have_left_disks
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageOperationRecord, StorageTask, Vdi
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import storage_config
from pool_master.core.storage.halted_overlays import (
    needs_overlay,
    overlay_spec,
    planned_disks,
    record_abandoned_volumes,
    record_overlay,
)
from pool_master.core.storage.live_disks import (
    is_creating_overlays,
    overlay_disk_configs,
    overlay_specs,
    record_abandoned_overlays,
    record_base_image,
    record_overlays,
)
from pool_master.core.storage.operations import (
    StorageSaga,
    fail_host_offline,
    record_sr_size,
    task_succeeded,
)
from pool_master.core.storage.transfers import content_ids
from pool_master.core.vm.checkpoints import memory_image_owner
from pool_master.core.vm.cloning import complete_clone, complete_provision
from pool_master.core.vm.reverting import complete_revert
from pool_master.core.vm.snapshots import complete_snapshot
from shared.protocol.messages import CommandFailed, HostAction
from shared.protocol.storage import (
    CopyLiveDisks,
    CreateDisks,
    DiskObservation,
    DiskSpec,
    PostInstall,
    SnapshotLiveDisks,
    StorageObservation,
)
from shared.xenapi.enums import OnBoot
from shared.xenapi.refs import NULL_VDI, HostRef

# --- host actions


def _create_disks_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    is_without_disks = isinstance(operation.arguments, args.Provision) and not operation.new_disks
    if not is_without_disks and storage_config(pool, operation.sr, operation.host) is None:
        return None
    return CreateDisks(
        specs=_specs(pool, operation.host, planned_disks(pool, operation)),
        post_install=_post_install(pool, operation),
        vtpm=vtpm_copy_action(pool, operation),
    )


def _post_install(pool: Pool, operation: StorageOperationRecord) -> PostInstall | None:
    arguments, vm = operation.arguments, pool.vms.get(operation.vm)
    if not isinstance(arguments, args.Provision) or not arguments.postinstall or vm is None:
        return None
    return PostInstall(script=arguments.postinstall, vm=vm.uuid, devices=arguments.devices)


def _specs(pool: Pool, host: HostRef, new_disks: list[NewDisk]) -> tuple[DiskSpec, ...]:
    """Return the specifications of the disks, and of the overlays that their sources need."""
    specs = []
    for new_disk in new_disks:
        spec = disk_spec(pool, host, new_disk)
        if needs_overlay(pool, new_disk):
            specs.append(overlay_spec(new_disk, pool.vdis[new_disk.source], spec))
        specs.append(spec)
    return tuple(specs)


def disk_spec(pool: Pool, host: HostRef, new_disk: NewDisk) -> DiskSpec:
    """Return the specification from which the host creates the disk.

    The host must have plugged all SRs involved.
    """
    storage = storage_config(pool, new_disk.config.SR, host)
    assert storage is not None
    source = pool.vdis.get(new_disk.source)
    image_format = new_disk_format(pool, new_disk)
    name = new_disk_location(pool, new_disk)
    if source is None:
        size = new_disk.config.virtual_size
        return DiskSpec(storage=storage, name=name, size=size, format=image_format)
    # Without an existing base, the source itself becomes the base.
    parent = pool.vdis.get(new_disk.base_ref)
    base = f"{new_disk.base}.{source.format}" if new_disk.base else ""
    if needs_overlay(pool, new_disk):
        base = source.location
    return DiskSpec(
        storage=storage,
        name=name,
        size=source.config.virtual_size,
        format=image_format,
        source=source.location if parent is None else parent.location,
        source_format=source.format,
        source_storage=storage_config(pool, source.config.SR, host),
        source_layers=backing_locations(pool, source if parent is None else parent),
        base=base if parent is None else parent.location,
        is_linked=new_disk.is_linked,
        is_read_only=new_disk.is_a_snapshot and (storage.kind.is_thick or new_disk.is_linked),
    )


# --- snapshots and copies of disks that a running guest uses


def _is_possible(pool: Pool, operation: StorageOperationRecord) -> bool:
    """Return whether the VM and all source disks still exist, and the host has the SR."""
    sources = [x.source for x in operation.new_disks if x.source != NULL_VDI]
    all_exist = operation.vm in pool.vms and all(source in pool.vdis for source in sources)
    return all_exist and storage_config(pool, operation.sr, operation.host) is not None


def _create_overlays_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    """Return step 1 of a live snapshot: create the overlays for the guest's later writes.

    If no disk needs one, the result is step 2. It is None if the VM or a source disk is gone, or the
    host lacks the SR.
    """
    assert isinstance(operation.arguments, args.Clone | args.LiveDisk)
    if not is_creating_overlays(operation, operation.arguments.device_names):
        return _live_snapshot_action(pool, operation)
    if not _is_possible(pool, operation):
        return None
    return CreateDisks(specs=overlay_specs(pool, operation, operation.arguments.device_names))


def _live_snapshot_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    """Return step 2 of a live snapshot: switch the guest to the overlays, freezing its images.

    The step also saves the memory for a checkpoint, and copies the VTPM's state. The result is None
    if the VM or a source disk is gone, or the host lacks the SR.
    """
    arguments = operation.arguments
    assert isinstance(arguments, args.Clone | args.LiveDisk)
    if not _is_possible(pool, operation):
        return None
    memory = [x for x in operation.new_disks if x.source == NULL_VDI]
    return SnapshotLiveDisks(
        vm_uuid=pool.vms[operation.vm].uuid,
        incarnation=arguments.incarnation,
        overlays=overlay_disk_configs(pool, operation, arguments.device_names),
        specs=_specs_with_source(pool, operation),
        memory=disk_spec(pool, operation.host, memory[0]) if memory else None,
        quiesce=pool.vms[operation.vm].config.quiesce,
        vtpm=vtpm_copy_action(pool, operation),
    )


def _live_copy_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    arguments = operation.arguments
    assert isinstance(arguments, args.Clone | args.LiveDisk)
    if not _is_possible(pool, operation):
        return None
    specs = _specs_with_source(pool, operation)
    copied = [x for x in operation.new_disks if x.source != NULL_VDI]
    devices = {
        spec.name: arguments.device_names[new_disk.source]
        for spec, new_disk in zip(specs, copied, strict=True)
        if new_disk.source in arguments.device_names and not new_disk.is_linked
    }
    uuid, incarnation = pool.vms[operation.vm].uuid, arguments.incarnation
    return CopyLiveDisks(
        vm_uuid=uuid,
        incarnation=incarnation,
        specs=specs,
        device_names=devices,
        vtpm=vtpm_copy_action(pool, operation),
    )


def _specs_with_source(pool: Pool, operation: StorageOperationRecord) -> tuple[DiskSpec, ...]:
    disks = [x for x in planned_disks(pool, operation) if x.source != NULL_VDI]
    assert isinstance(operation.arguments, args.Clone | args.LiveDisk)
    written = {pool.vdis[ref].location for ref in operation.arguments.device_names}
    return tuple(
        with_changes(spec, is_live=True) if spec.is_linked and spec.source in written else spec
        for spec in _specs(pool, operation.host, disks)
    )


def _on_live_snapshot_result(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation, context: Context
) -> list[ev.Event]:
    assert isinstance(operation.arguments, args.Clone | args.LiveDisk)
    if not is_creating_overlays(operation, operation.arguments.device_names):
        return _on_disks_created(pool, operation, observed, context)
    overlays = record_overlays(pool, operation, operation.arguments.device_names, observed)
    task, step, vdi = operation.task, operation.step + 1, operation.vdi
    next_step = sev.StorageOperationAdvanced(task=task, step=step, vdi=vdi)
    return [*record_sr_size(pool, operation, observed), *overlays, next_step]


def _on_live_snapshot_host_lost(pool: Pool, operation: StorageOperationRecord) -> list[ev.Event]:
    assert isinstance(operation.arguments, args.Clone | args.LiveDisk)
    abandoned = (
        record_abandoned_overlays(pool, operation, operation.arguments.device_names)
        if is_creating_overlays(operation, operation.arguments.device_names)
        else record_abandoned_volumes(pool, operation)
    )
    return [*abandoned, *fail_host_offline(pool, operation)]


def _on_host_lost(pool: Pool, operation: StorageOperationRecord) -> list[ev.Event]:
    return [*record_abandoned_volumes(pool, operation), *fail_host_offline(pool, operation)]


def _on_failure(
    pool: Pool, operation: StorageOperationRecord, failure: CommandFailed
) -> list[ev.Event]:
    """Return the events for a failed step, which record the images that the host may have left."""
    if not may_have_left_disks(pool, operation, failure.code):
        return []
    return [*record_abandoned_volumes(pool, operation)]


def _on_live_snapshot_failure(
    pool: Pool, operation: StorageOperationRecord, failure: CommandFailed
) -> list[ev.Event]:
    assert isinstance(operation.arguments, args.Clone | args.LiveDisk)
    is_first = is_creating_overlays(operation, operation.arguments.device_names)
    if is_first and may_have_left_disks(pool, operation, failure.code):
        return [*record_abandoned_overlays(pool, operation, operation.arguments.device_names)]
    return _on_failure(pool, operation, failure)


# --- the disks are complete


def _on_disks_created(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation, context: Context
) -> list[ev.Event]:
    """Return the events that record the new disks, update the VM and end the task."""
    disks = {disk.location.rpartition(".")[0]: disk for disk in observed.disks}
    created = [
        event
        for new_disk in planned_disks(pool, operation)
        for event in _record_disk(pool, operation, new_disk, disks)
    ]
    return [
        *record_sr_size(pool, operation, observed),
        *created,
        *_complete_vm_operation(pool, operation, observed, context),
        task_succeeded(operation, _result(operation)),
    ]


def _record_disk(
    pool: Pool,
    operation: StorageOperationRecord,
    new_disk: NewDisk,
    disks: dict[str, DiskObservation],
) -> list[ev.Event]:
    disk = disks.get(new_disk.uuid)
    source = pool.vdis.get(new_disk.source)
    events: list[ev.Event] = []
    if source is not None and needs_overlay(pool, new_disk):
        events += record_overlay(new_disk, source, disks)
    elif new_disk.base and source is not None and new_disk.base_ref not in pool.vdis:
        events = _split_off_base(new_disk, source, disks)
    sr_type = type_of(pool.srs.get(new_disk.config.SR))
    location, image_format = new_disk_location(pool, new_disk), new_disk_format(pool, new_disk)
    created = sev.VdiCreated(
        vdi=new_disk.vdi,
        uuid=new_disk.uuid,
        config=with_changes(
            new_disk.config,
            virtual_size=disk.virtual_size if disk else new_disk.config.virtual_size,
        ),
        location=location,
        format=image_format,
        physical_utilisation=disk.physical_utilisation if disk else 0,
        parent=new_disk.base_ref,
        snapshot_of=new_disk.source if new_disk.is_a_snapshot else NULL_VDI,
        is_temporary=new_disk.is_temporary,
        job=new_disk.job,
        image_of=memory_image_owner(operation, new_disk),
        is_incomplete=sr_type.has_isos,
    )
    events += [created, *_record_content_ids(pool, created, source)]
    can_reset = type_of(pool.srs.get(created.config.SR)).has_files
    if source is not None and source.on_boot is OnBoot.RESET and can_reset:
        reset = ev.FieldSet(
            object_class="VDI", ref=created.vdi, field="on_boot", value=OnBoot.RESET
        )
        events.append(reset)
    return events


def _record_content_ids(pool: Pool, created: sev.VdiCreated, source: Vdi | None) -> list[ev.Event]:
    """Return the event that sets a new disk's `content`, the IDs of exports with the same data.

    The disk inherits these IDs from `source`, which may later change or be deleted. The result is
    empty if there is no source or no ID. A clone that shares a base with its source needs no IDs,
    because the base shows the relation. A snapshot does, because it outlives the source.
    """
    if source is None:
        return []
    content = source.content if created.snapshot_of != NULL_VDI else ""
    if created.parent == NULL_VDI:
        # An export of a snapshot is named by the snapshot's UUID, and never changes.
        snapshot_ids = [source.uuid] if source.is_a_snapshot else []
        content = " ".join(dict.fromkeys((*snapshot_ids, *content_ids(pool, source))))
    if not content:
        return []
    size, used = created.config.virtual_size, created.physical_utilisation
    measured = sev.VdiMeasured(
        vdi=created.vdi, virtual_size=size, physical_utilisation=used, content=content
    )
    return [measured]


def _split_off_base(
    new_disk: NewDisk, source: Vdi, disks: dict[str, DiskObservation]
) -> list[ev.Event]:
    """Return the events that move the source's content into a new read-only parent disk."""
    disk, overlay = disks.get(new_disk.base), disks.get(source.location.rpartition(".")[0])
    used_bytes = disk.physical_utilisation if disk else source.physical_utilisation
    base = record_base_image(new_disk, source, f"{new_disk.base}.{source.format}", used_bytes)
    events: list[ev.Event] = [base, sev.VdiRebased(vdi=source.ref, parent=base.vdi)]
    if (left := overlay.physical_utilisation if overlay else 0) != source.physical_utilisation:
        size = source.config.virtual_size
        events.append(
            sev.VdiMeasured(
                vdi=source.ref, virtual_size=size, physical_utilisation=left, missing=source.missing
            )
        )
    return events


def _complete_vm_operation(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation, context: Context
) -> list[ev.Event]:
    """Return the events that complete the move, snapshot, clone, revert or provisioning.

    Except for a move, the result is empty if the operation has no VM or acts on a single live disk.
    """
    arguments, vm = operation.arguments, pool.vms.get(operation.vm)
    if operation.kind is StorageTask.MOVE:
        return complete_offline_move(pool, operation)
    if vm is None or isinstance(arguments, args.LiveDisk):
        return []
    match arguments:
        case args.Snapshot():
            taken = with_changes(arguments, quiescence=observed.quiescence or arguments.quiescence)
            return complete_snapshot(pool, operation, vm, taken)
        case args.Clone():
            disks = {new_disk.source: new_disk.vdi for new_disk in operation.new_disks}
            return complete_clone(pool, operation, vm, arguments, disks)
        case args.Revert(snapshot=snapshot):
            events = complete_revert(pool, operation, vm, pool.vms[snapshot])
            context = replace(context, command_id=operation.identity)
            return events + (
                complete_site_failover(pool, arguments, context) if arguments.promotes else []
            )
        case args.Provision():
            return complete_provision(vm, operation, arguments)
        case other:
            raise AssertionError(
                f"unexpected arguments for an operation that creates a VM's disks: {other}"
            )


def _result(operation: StorageOperationRecord) -> str:
    """Return the reference that the task returns, or "" if there is no single object."""
    match operation.arguments:
        case args.Clone(new_vm=vm):
            return vm
        case args.Relocation(returns=ref):
            return ref
        case None | args.LiveDisk() if len(operation.new_disks) == 1:
            return operation.new_disks[0].vdi
        case _:
            return ""


CREATE_DISKS: Final = StorageSaga(
    steps=(_create_disks_action,),
    on_success=_on_disks_created,
    on_failure=_on_failure,
    on_host_lost=_on_host_lost,
)
COPY_LIVE: Final = StorageSaga(
    steps=(_live_copy_action,),
    on_success=_on_disks_created,
    on_failure=_on_failure,
    on_host_lost=_on_host_lost,
)
SNAPSHOT_LIVE: Final = StorageSaga(
    steps=(_create_overlays_action, _live_snapshot_action),
    on_success=_on_live_snapshot_result,
    on_failure=_on_live_snapshot_failure,
    on_host_lost=_on_live_snapshot_host_lost,
)
