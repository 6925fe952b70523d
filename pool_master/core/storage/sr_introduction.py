"""SR.introduce and SR.reattach, which add an existing SR that this or another pool has created.

SR.reattach records the SR with one PBD, and forgets it again if that host cannot connect. Otherwise
the same task continues as a scan. The scan and the plugs of the other hosts are recorded as due, so
the pool repeats them until they succeed.
"""

from dataclasses import replace
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.storage.disks import pbd_of
from pool_master.core.schema.datamodel import EMPTY_MAP, StringMap, command, operation
from pool_master.core.state import arguments as args
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import PbdConfig, StorageOperationRecord, StorageTask
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage import pbd as pbds
from pool_master.core.storage.operations import StorageSaga, fail_host_offline, task_succeeded
from pool_master.core.storage.sr import created_sr
from shared.limits.names import is_uuid, validate
from shared.protocol.storage import StorageObservation
from shared.storage.luns import LUN_ERRORS
from shared.storage.sr_types import type_named
from shared.xenapi.enums import Role
from shared.xenapi.errors import SrUuidExists
from shared.xenapi.refs import PbdRef, derive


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


@call(operation, role=Role.POOL_OPERATOR, errors=("SR_BACKEND_FAILURE", *LUN_ERRORS))
def reattach(
    pool: Pool,
    context: Context,
    host: Host,
    *,
    device_config: StringMap,
    uuid: str,
    name_label: str,
    type: str,
    shared: bool,
    prefer: bool = False,
) -> list[ev.Event]:
    """vmpool extension: introduce an existing SR, plug it on this host and scan it.

    The rules of SR.introduce apply. If the host cannot connect, the pool does not keep the SR. The
    call ends with the scan. The pool repeats a failed scan, and connects all other hosts to a shared
    SR, including those that are down now. `prefer` is as in SR.create.
    """
    draft, sr = Draft(pool, context), created_sr(context)
    draft.add(
        *introduce(
            pool,
            context,
            validate(uuid, is_uuid, "uuid"),
            name_label=name_label,
            name_description="",
            type=type,
            content_type="iso" if type_named(type).has_isos else "user",
            shared=shared,
            sm_config=EMPTY_MAP,
        )
    )
    config = PbdConfig(host=host.ref, SR=sr, device_config=device_config)
    draft.add(*pbds.create(draft.pool, context, config))
    (plug,) = pbds.plug(draft.pool, context, draft.pool.pbds[pbds.created_pbd(context)])
    is_preferred = prefer and draft.pool.srs[sr].shared and not type_named(type).has_isos
    arguments = args.ExistingSr(replaces_local_default=is_preferred)
    return [*draft.events, with_changes(plug, kind=StorageTask.REATTACH, arguments=arguments)]


def _on_attached(
    pool: Pool, plug: StorageOperationRecord, observed: StorageObservation, context: Context
) -> list[ev.Event]:
    """Return the events that record the attachment, schedule the other plugs, and begin the scan."""
    if (first := pbd_of(pool, plug.sr, plug.host)) is None:  # The host has left the pool.
        return _on_host_lost(pool, plug)
    draft, sr = Draft(pool, context), pool.srs[plug.sr]
    for event in pbds.record_attachment(pool, plug, observed):
        is_attachment = isinstance(event, sev.PbdAttached)
        draft.add(with_changes(event, needs_scan=True) if is_attachment else event)
    if isinstance(plug.arguments, args.ExistingSr):
        draft.add(*pbds.set_default_sr(pool, sr.ref, plug.arguments))
    for host in pool.hosts if sr.shared else ():
        if host != first.host:
            own = replace(context, command_id=f"{plug.identity}/{host}")
            draft.add(*pbds.schedule_plug(draft.pool, host, sr, own))
    if len(sr.current_operations) > 1:  # A scan excludes other operations, so it follows them.
        return [*draft.events, task_succeeded(plug)]
    scan = sev.StorageOperationAdvanced(task=plug.task, step=1, vdi=plug.vdi, kind=StorageTask.SCAN)
    return [*draft.events, scan]


def _forget(pool: Pool, plug: StorageOperationRecord, *_: object) -> list[ev.Event]:
    """Return the event that forgets the SR, unless another request has begun to use it."""
    if (sr := pool.srs.get(plug.sr)) is None or len(sr.current_operations) > 1:
        return []
    refs = pool.linked_refs("SR.PBDs", sr.ref)
    is_used = any(pool.pbds[PbdRef(ref)].currently_attached for ref in refs)
    return [] if is_used else [sev.SrForgotten(sr=sr.ref)]


def _on_host_lost(pool: Pool, plug: StorageOperationRecord) -> list[ev.Event]:
    return [*fail_host_offline(pool, plug), *_forget(pool, plug)]


REATTACH: Final = StorageSaga(
    steps=pbds.ATTACH.steps, on_success=_on_attached, on_failure=_forget, on_host_lost=_on_host_lost
)
