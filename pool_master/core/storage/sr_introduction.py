"""SR.introduce, which adds an existing SR that this pool or another one has created."""

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import StringMap, command
from pool_master.core.state.pool import Pool
from pool_master.core.storage.sr import created_sr
from shared.limits.names import is_uuid, validate
from shared.storage.sr_types import type_named
from shared.xenapi.enums import Role
from shared.xenapi.errors import SrUuidExists
from shared.xenapi.refs import derive


@call(command, role=Role.POOL_OPERATOR, result=created_sr)
def introduce(
    pool: Pool,
    context: Context,
    uuid: str,
    *,
    name_label: str,
    name_description: str,
    type: str,
    content_type: str,
    shared: bool,
    sm_config: StringMap,
) -> list[ev.Event]:
    """Create a record for an existing SR, which keeps its UUID.

    If `uuid` is empty, a new UUID is generated, except for an SR on a shared LUN.
    `shared` is ignored for SR types that are always or
    never shared.

    Use PBD.create and PBD.plug to connect a host, which verifies the UUID. SR.scan then finds the
    disks. The previous pool must have forgotten the SR, because two pools could otherwise attach
    one disk to two guests. A LUN with the reservation keys of another pool is refused, unless the
    PBD's device_config has clear_keys=true.
    """
    sr = created_sr(context)
    if sr in pool.srs:
        return []
    kind = type_named(type)
    # The volume group on a shared LUN is found by the UUID.
    is_given = uuid or kind.transport is not None
    uuid = validate(uuid, is_uuid, "uuid") if is_given else derive(context.command_id, "SR")
    if ("SR", uuid) in pool.uuids:
        raise SrUuidExists(uuid)
    return [
        sev.SrCreated(
            sr=sr,
            uuid=uuid,
            name_label=name_label,
            name_description=name_description,
            type=kind.name,
            content_type=content_type,
            shared=shared if kind.is_shared is None else kind.is_shared,
            sm_config=sm_config,
        )
    ]
