"""VDI.introduce, which creates a VDI for an existing disk that the pool does not know."""

from datetime import datetime
from typing import Annotated, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.storage.unknown_disks import discovery_events, rebase_events
from pool_master.core.schema.datamodel import StringMap, operation
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import (
    Sr,
    StorageOperationRecord,
    StorageTask,
    VdiConfig,
)
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.operations import (
    StorageSaga,
    accept_storage,
    choose_storage_host,
    record_sr_size,
    task_succeeded,
)
from pool_master.core.storage.sr import guard_sr, scan_action
from pool_master.core.storage.vdi import created_vdi, new_disk
from shared.limits.names import is_uuid, validate
from shared.limits.ranges import INT64_RANGE
from shared.protocol.codec import EPOCH
from shared.protocol.storage import StorageObservation
from shared.xenapi.enums import Role, StorageOperation, VdiType
from shared.xenapi.errors import (
    LocationNotUnique,
    SrBackendFailure,
    UniquenessConstraintViolation,
    ValueNotSupported,
)
from shared.xenapi.refs import NULL, NULL_VDI, PoolRef, SrRef, VdiRef, is_null


@call(operation, role=Role.VM_ADMIN, result=created_vdi, errors=("SR_BACKEND_FAILURE",))
def introduce(
    pool: Pool,
    context: Context,
    uuid: str,
    *,
    name_label: str,
    name_description: str,
    SR: Sr,
    type: VdiType,
    sharable: bool,
    read_only: bool,
    other_config: StringMap,
    location: str,
    xenstore_data: StringMap,
    sm_config: StringMap,
    managed: bool = True,
    virtual_size: Annotated[int, INT64_RANGE] = 0,
    physical_utilisation: Annotated[int, INT64_RANGE] = 0,
    metadata_of_pool: PoolRef = PoolRef(NULL),
    is_a_snapshot: bool = False,
    snapshot_time: datetime = EPOCH,
    snapshot_of: VdiRef = NULL_VDI,
) -> list[ev.Event]:
    """Create a VDI record for a disk that already exists in the SR.

    `location` is the disk's name in the SR, UUID.qcow2 or UUID.raw. The host determines its sizes
    and whether it is the base of other disks. A disk cannot be introduced as a snapshot. The VDI is
    recorded once a host has found the disk.
    """
    if is_a_snapshot or not is_null(snapshot_of):
        raise ValueNotSupported("is_a_snapshot", "true", "a snapshot cannot be introduced")
    _check_unique(pool, SR.ref, uuid, location)
    guard_sr(pool, SR, StorageOperation.VDI_INTRODUCE)
    config = VdiConfig(
        SR=SR.ref,
        virtual_size=0,
        type=type,
        sharable=sharable,
        read_only=read_only,
        other_config=other_config,
        name_label=name_label,
        name_description=name_description,
        xenstore_data=xenstore_data,
        sm_config=sm_config,
    )
    planned = new_disk(context, config)
    accepted = accept_storage(
        context,
        StorageTask.INTRODUCE,
        host=choose_storage_host(pool, SR.ref, context),
        sr=SR.ref,
        new_disks=(with_changes(planned, uuid=uuid or planned.uuid),),
        arguments=args.Introduce(location=location),
    )
    return [accepted]


def _check_unique(pool: Pool, sr: SrRef, uuid: str, location: str) -> None:
    """Raise an error if the UUID is malformed, or a VDI already has it or the location.

    An empty `uuid` is accepted. The location must be unique only within `sr`.
    """
    if uuid:
        validate(uuid, is_uuid, "uuid")
    if any(pool.vdis[VdiRef(ref)].location == location for ref in pool.linked_refs("SR.VDIs", sr)):
        raise LocationNotUnique(sr, location)
    if ("VDI", uuid) in pool.uuids:
        raise UniquenessConstraintViolation("VDI", "uuid", uuid)


def _record_introduced_disk(
    pool: Pool, request: StorageOperationRecord, observed: StorageObservation
) -> list[ev.Event]:
    """Return the events that record the disk if the scan has found it, or else fail the task.

    The task also fails if another VDI has taken the UUID or the location in the meantime.
    """
    assert isinstance(request.arguments, args.Introduce)
    location, new_disk = request.arguments.location, request.new_disks[0]
    try:
        _check_unique(pool, request.sr, new_disk.uuid, location)
    except (LocationNotUnique, UniquenessConstraintViolation) as error:
        return [ev.TaskFailed(task=request.task, error_info=tuple(error.description))]
    created = discovery_events(pool, request, observed, new_disk=new_disk, location=location)
    if not created:
        error_info = SrBackendFailure(
            "", "", f"the SR has no disk at {location} that can be introduced"
        )
        return [ev.TaskFailed(task=request.task, error_info=tuple(error_info.description))]
    return [
        *created,
        *rebase_events(pool, request.sr, observed, created),
        task_succeeded(request, new_disk.vdi),
    ]


INTRODUCE: Final = StorageSaga(
    steps=(scan_action,),
    on_success=lambda pool, operation, seen, _: [
        *record_sr_size(pool, operation, seen),
        *_record_introduced_disk(pool, operation, seen),
    ],
)
