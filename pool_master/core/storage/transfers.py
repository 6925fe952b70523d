"""Import and export of disk content, which clients transfer over HTTP.

A disk counts as missing from the acceptance of an import until an import has succeeded, so that no
guest boots from partial content. A client may pass a task that it has created. That task then ends
with the transfer, even if the transfer is refused.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.managed_copies import assert_disk_writable
from pool_master.core.rules.access.replicator import IMPORT_DISK, assert_replicator_access
from pool_master.core.rules.image_candidates import is_found
from pool_master.core.rules.lookup import task_of, vdi_of
from pool_master.core.rules.replica_queries import is_disk_of_replica, replica_reserve_error
from pool_master.core.rules.storage.conversion_clones import is_clone_id
from pool_master.core.rules.storage.disks import (
    assert_available,
    backing_locations,
    children_of,
    common_layer,
    hosts_with_access,
    is_related,
)
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state import arguments as args
from pool_master.core.state.move import SendStep
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask, Vdi
from pool_master.core.state.task import Task
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import storage_config
from pool_master.core.storage.operations import (
    StorageSaga,
    accept_storage,
    host_for_srs,
    task_succeeded,
    validated_host,
)
from pool_master.core.storage.vdi import finish_disk_change, guard_unused_vdi, guard_vdi
from shared.protocol.messages import CommandFailed
from shared.protocol.requests.transfer import partial_content_id
from shared.protocol.storage import BaseDisk, ExportDisk, ImportDisk, StorageObservation
from shared.storage.disk_images import EXPORT_FORMATS, IMPORT_FORMATS, QCOW2, QCOW2_DELTA, RAW, VHD
from shared.xenapi.enums import VdiOperation
from shared.xenapi.errors import (
    OperationNotAllowed,
    ValueNotSupported,
    VdiContentIdMismatch,
    VdiIoError,
    XenApiError,
)
from shared.xenapi.refs import NULL_HOST, NULL_TASK, NULL_VDI, HostRef, TaskRef, VdiRef
from shared.xenapi.wording import format_sizes


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskTransfer:
    """A request to import or export the content of a VDI.

    Attributes:
        content: the data format, such as raw or vhd.
        length: the size of an import in bytes; 0 if unknown.
        task: a task that the client has created for the transfer, if any.
        base: export only the changes since this snapshot.
        host: the preferred host.
        sender: the export task of another host that supplies this import.
        holds: for an import, the UUID of a snapshot whose content the disk is known to have.
        base_name: the UUID by which the receiver knows `base`; it must name identical content.
        start: the first byte to export, if `end` is set.
        end: the offset at which a partial export stops (exclusive); 0 for the whole disk. The
            receiving disk must already have received all parts before `start`.
        is_compact: use the compact export format, which only hosts can read.
        is_disposable: for an import from another host, the disk is deleted if the import fails.
    """

    vdi: VdiRef
    content: str = RAW
    length: int = 0
    task: TaskRef = NULL_TASK
    base: VdiRef = NULL_VDI
    host: HostRef = NULL_HOST
    sender: TaskRef = NULL_TASK
    holds: str = ""
    base_name: str = ""
    start: int = 0
    end: int = 0
    is_compact: bool = False
    is_disposable: bool = False


def decide_import(pool: Pool, request: DiskTransfer, context: Context) -> list[ev.Event]:
    """Return the event that starts importing data into a VDI.

    If the import is refused, the event fails the client's task `request.task` instead. Without such
    a task, the XenAPI error is raised. An error is always raised if a replicator account may not
    write to the disk, or if the task cannot be used.
    """
    assert_replicator_access(pool, context.actor, IMPORT_DISK, request)
    return decide_under_task(pool, request.task, context, lambda: _import(pool, request, context))


def _import(pool: Pool, request: DiskTransfer, context: Context) -> list[ev.Event]:
    vdi = vdi_of(pool, request.vdi)
    assert_disk_writable(pool, context.actor, vdi, context.label)
    guard_vdi(pool, vdi, VdiOperation.DATA_DESTROY)
    if is_found(vdi) and vdi.is_incomplete and vdi.parent == NULL_VDI:
        # An import retains the image's backing file, which the pool would delete or merge.
        raise OperationNotAllowed(
            f"the disk {vdi.uuid} was found after a pool restore, and may depend on an image "
            "that the pool does not keep for it; import into a new disk"
        )
    has_isos = type_of(pool.srs[vdi.config.SR]).has_isos
    _check_format(request, (RAW,) if has_isos else (*IMPORT_FORMATS, QCOW2_DELTA))
    if is_disk_of_replica(pool, vdi) and (error := replica_reserve_error(pool, vdi.config.SR)):
        raise error
    size = vdi.config.virtual_size
    if request.content == RAW and request.length > size:
        content, disk = format_sizes(request.length, size)
        raise VdiIoError(f"the import of {content} exceeds the disk size of {disk}")
    holds = "" if vdi.missing else request.holds or " ".join(content_ids(pool, vdi))
    arguments = args.Transfer(
        content=request.content,
        was_missing=vdi.missing,
        holds=holds,
        sender=request.sender,
        is_disposable=request.is_disposable,
    )
    return [_accept(pool, request, context, StorageTask.IMPORT, arguments)]


def decide_disk_send(
    pool: Pool,
    vdi: Vdi,
    destination: Vdi,
    base: Vdi | None,
    context: Context,
    *,
    holds: str = "",
    is_disposable: bool = False,
) -> list[ev.Event]:
    """Return the events that start a paired export of `vdi` and import into `destination`.

    The two disks may be on different hosts. With `base`, only the changes since that snapshot are
    sent, and the destination must have its content. `holds` is the UUID of a snapshot whose content
    the caller knows the destination to have; by default, the recorded content IDs are used. The
    call's task is that of the import. `is_disposable` is as in `DiskTransfer`.

    Raises:
        XenApiError: the export or the import is refused.
    """
    sending, sent, received = _paired_transfers(vdi, destination, base, context, holds=holds)
    received = replace(received, is_disposable=is_disposable)
    return [*decide_export(pool, sent, sending), *decide_import(pool, received, context)]


def accept_disk_send(
    pool: Pool, step: SendStep, context: Context
) -> list[sev.StorageOperationAccepted]:
    """Return the events of `decide_disk_send` for a move, which has locked and checked the disks.

    The source and the base can therefore be backing images or memory images. The result is empty if
    no live host can access them.
    """
    vdi, destination, base = pool.vdis[step.source], pool.vdis[step.disk], pool.vdis.get(step.base)
    size = vdi.config.virtual_size
    holds = partial_content_id(vdi.uuid, size, step.start, base.uuid if base else "")
    sending, sent, received = _paired_transfers(vdi, destination, base, context, holds=holds)
    if _choose_host(pool, sent, sending) is None:
        return []
    export = args.Transfer(content=sent.content, base=sent.base, start=step.start, end=step.end)
    arguments = args.Transfer(
        content=received.content, holds=holds, sender=sending.task, is_disposable=True
    )
    return [
        _accept(pool, sent, sending, StorageTask.EXPORT, export),
        _accept(pool, received, context, StorageTask.IMPORT, arguments),
    ]


def _paired_transfers(
    vdi: Vdi, destination: Vdi, base: Vdi | None, context: Context, *, holds: str
) -> tuple[Context, DiskTransfer, DiskTransfer]:
    """Return the export's context, and the export and the import."""
    sending = replace(context, command_id=f"{context.command_id}/sending")
    base_ref = NULL_VDI if base is None else base.ref
    sent = DiskTransfer(vdi=vdi.ref, content=QCOW2_DELTA, base=base_ref)
    received = DiskTransfer(
        vdi=destination.ref, content=QCOW2_DELTA, sender=sending.task, holds=holds
    )
    return sending, sent, received


def decide_export(pool: Pool, request: DiskTransfer, context: Context) -> list[ev.Event]:
    """Return the event that starts exporting a VDI's content.

    If the export is refused, the event fails the client's task `request.task` instead. Without such
    a task, the XenAPI error is raised. An error is also raised if the task cannot be used.
    """

    def export() -> list[ev.Event]:
        guard_unused_vdi(pool, vdi_of(pool, request.vdi), VdiOperation.COPY)
        _check_format(request, (*EXPORT_FORMATS, QCOW2_DELTA))
        if request.base != NULL_VDI:
            _check_base(pool, request)
        if request.end and request.content not in {VHD, QCOW2_DELTA}:
            raise ValueNotSupported(
                "part",
                str(request.end),
                f"a partial export requires the format {VHD} or {QCOW2_DELTA}",
            )
        arguments = args.Transfer(
            content=request.content,
            base=request.base,
            base_name=request.base_name,
            start=request.start,
            end=request.end,
            is_compact=request.is_compact,
        )
        return [_accept(pool, request, context, StorageTask.EXPORT, arguments)]

    return decide_under_task(pool, request.task, context, export)


def _check_base(pool: Pool, request: DiskTransfer) -> None:
    """Raise a XenAPI error unless the changes since `request.base` can be exported.

    The format must not be raw. The base must not be missing, must be related to the disk, and
    must be accessible to a host that can also access the disk. If `request.base_name` is set, it
    must be one of the base's content IDs.
    """
    vdi, base = pool.vdis[request.vdi], vdi_of(pool, request.base)
    if request.content == RAW:
        raise ValueNotSupported(
            "format",
            request.content,
            f"an export with a base requires the format {VHD}, {QCOW2} or {QCOW2_DELTA}",
        )
    assert_available(pool, base)
    # One host must access both disks, but the VM may have moved with its disks to another host
    # since the base was taken.
    is_comparable = bool(hosts_with_access(pool, [vdi.config.SR, base.config.SR]))
    if not (is_comparable and is_related(pool, vdi, base)):
        raise VdiContentIdMismatch(vdi.ref, base.ref)
    if request.base_name and request.base_name not in content_ids(pool, base):
        raise VdiContentIdMismatch(base.ref, request.base_name)


def _check_format(request: DiskTransfer, supported: tuple[str, ...]) -> None:
    if request.content not in supported:
        raise ValueNotSupported("format", request.content, " or ".join(supported))


def _accept(
    pool: Pool,
    request: DiskTransfer,
    context: Context,
    kind: StorageTask,
    arguments: args.Transfer,
) -> sev.StorageOperationAccepted:
    """Return the event that starts a transfer, under the client's task if it has named one."""
    sr, host = pool.vdis[request.vdi].config.SR, _choose_host(pool, request, context)
    assert host is not None, "the caller has checked that a host can access the SRs"
    accepted = accept_storage(context, kind, host=host, sr=sr, vdi=request.vdi, arguments=arguments)
    if request.task == NULL_TASK:
        return accepted
    task = pool.tasks[request.task]
    return with_changes(accepted, task=task.ref, task_uuid=task.uuid, name_label=task.name_label)


def _choose_host(pool: Pool, request: DiskTransfer, context: Context) -> HostRef | None:
    """Return the host for a transfer, or None if no live host can access the disk and its base."""
    vdi, base = pool.vdis[request.vdi], pool.vdis.get(request.base)
    srs = [x.config.SR for x in (vdi, base) if x is not None]
    first = validated_host(pool, vdi.job) if request.host == NULL_HOST else request.host
    return host_for_srs(pool, srs, context, first=first)


def decide_under_task(
    pool: Pool, ref: TaskRef, context: Context, decide: Callable[[], list[ev.Event]]
) -> list[ev.Event]:
    """Return the events of `decide`, or fail the client's task `ref` if it raises an error.

    Raises:
        XenApiError: `decide` refuses and `ref` is null, or the task cannot be used.
    """
    if ref == NULL_TASK:
        return decide()
    task = unused_task(pool, ref)
    try:
        return decide()
    except XenApiError as error:
        return [ev.TaskFailed(task=task.ref, error_info=tuple(error.description))]


def unused_task(pool: Pool, ref: TaskRef) -> Task:
    """Return the task that a client has created for a transfer.

    Raises:
        OperationNotAllowed: the task has finished, is in use, or was not created by a client.
        HandleInvalid: the task does not exist.
    """
    task = task_of(pool, ref)
    if task.is_finished or not task.is_client_managed or ref in pool.operations:
        raise OperationNotAllowed("a transfer requires an unused task from task.create")
    return task


# --- host actions and their results


def _import_disk(pool: Pool, operation: StorageOperationRecord) -> ImportDisk | None:
    vdi, arguments = pool.vdis.get(operation.vdi), operation.arguments
    storage = storage_config(pool, operation.sr, operation.host)
    if vdi is None or storage is None:
        return None
    assert isinstance(arguments, args.Transfer)
    return ImportDisk(
        storage=storage,
        location=vdi.location,
        format=vdi.format,
        size=vdi.config.virtual_size,
        content=arguments.content,
        holds=tuple(arguments.holds.split()),
        is_disposable=arguments.is_disposable,
    )


def _export_disk(pool: Pool, operation: StorageOperationRecord) -> ExportDisk | None:
    vdi, arguments = pool.vdis.get(operation.vdi), operation.arguments
    assert isinstance(arguments, args.Transfer)
    if vdi is None:
        return None
    base = pool.vdis.get(arguments.base)
    name = arguments.base_name
    export = export_action(pool, operation.host, vdi, arguments.content, base, base_name=name)
    if export is None:
        return None
    export = with_changes(export, is_compact=arguments.is_compact)
    if not arguments.end:
        return export
    start, end, base_uuid = arguments.start, arguments.end, export.base.uuid if export.base else ""
    size = vdi.config.virtual_size
    content_id, parent = (partial_content_id(vdi.uuid, size, x, base_uuid) for x in (end, start))
    return with_changes(export, start=start, end=end, uuid=content_id, parent=parent)


def export_action(
    pool: Pool, host: HostRef, vdi: Vdi, content: str, base: Vdi | None, *, base_name: str = ""
) -> ExportDisk | None:
    """Return the action that exports a disk, or its changes since `base`, in the format `content`.

    The result is None if the host lacks a PBD for the SR of either disk. `base_name` replaces the
    UUID of `base` in the export.
    """
    storage = storage_config(pool, vdi.config.SR, host)
    if storage is None:
        return None
    export = ExportDisk(
        storage=storage,
        location=vdi.location,
        format=vdi.format,
        size=vdi.config.virtual_size,
        content=content,
        uuid="" if content == RAW else vdi.uuid,
        layers=backing_locations(pool, vdi),
    )
    if base is None:
        return export
    base_storage = storage_config(pool, base.config.SR, host)
    if base_storage is None:
        return None
    common = common_layer(pool, vdi, base)
    return with_changes(
        export,
        base=BaseDisk(
            storage=base_storage,
            location=base.location,
            format=base.format,
            uuid=base_name or base.uuid,
            layers=backing_locations(pool, base),
        ),
        common="" if common is None else common.location,
    )


def content_ids(pool: Pool, vdi: Vdi) -> tuple[str, ...]:
    """Return the UUIDs under which the disk's current content may have been exported.

    These are the disk's recorded content IDs. If the disk is an unmodified child of its base, they
    include the UUIDs and content IDs of all unmodified children of that base.
    """
    siblings = children_of(pool, vdi.parent) if vdi.is_pristine else ()
    twins = [twin for ref in siblings if (twin := pool.vdis[VdiRef(ref)]).is_pristine]
    known = (vdi.content, *(name for twin in twins for name in (twin.uuid, twin.content)))
    return tuple(dict.fromkeys(x for x in " ".join(known).split() if not is_clone_id(x)))


def _on_transfer_failed(
    pool: Pool, operation: StorageOperationRecord, result: CommandFailed
) -> list[ev.Event]:
    """Return the event that makes a disk usable again if its failed transfer never began.

    A disk that was already missing before the transfer stays missing.
    """
    vdi, arguments = pool.vdis.get(operation.vdi), operation.arguments
    assert isinstance(arguments, args.Transfer)
    if result.was_started or vdi is None or arguments.was_missing:
        return []
    size, used, content = vdi.config.virtual_size, vdi.physical_utilisation, arguments.holds
    return [
        sev.VdiMeasured(vdi=vdi.ref, virtual_size=size, physical_utilisation=used, content=content)
    ]


def _on_imported(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation, context: Context
) -> list[ev.Event]:
    """Return the events that record an imported disk and end the task.

    If another host sent the data, as for VDI.copy, the task's result is the destination disk.
    """
    *measured, end = finish_disk_change(pool, operation, observed, context)
    assert isinstance(operation.arguments, args.Transfer)
    is_sent = operation.arguments.sender != NULL_TASK
    return [*measured, task_succeeded(operation, operation.vdi) if is_sent else end]


IMPORT: Final = StorageSaga(
    steps=(_import_disk,), on_success=_on_imported, on_failure=_on_transfer_failed
)
EXPORT: Final = StorageSaga(
    steps=(_export_disk,),
    on_success=lambda _pool, operation, *_: [task_succeeded(operation)],
    on_failure=_on_transfer_failed,
)
