"""API methods of the class `PBD`, which connects a host to an SR.

A PBD is recorded as attached only after its host has attached the SR. It is recorded as detached
before the host receives the command, so that no new operation can start on it in the meantime.
"""

from typing import Annotated, Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.alerts import active_alert
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.vtpms import vtpm_sr_of
from pool_master.core.rules.lookup import host_of, sr_of
from pool_master.core.rules.storage.disks import held_vdis_of, pbd_of, srs_of_vm, vbds_of_vdi
from pool_master.core.rules.storage.luns import assert_lun_unused, lun_access_error, same_initiators
from pool_master.core.rules.storage.relocated import outdated_configuration, reuse_directory
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import (
    StringMap,
    command,
    operation,
    record_of,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Pbd, PbdConfig, Sr, StorageOperationRecord, StorageTask
from pool_master.core.storage.disk_configs import storage_config
from pool_master.core.storage.isos import is_library, record_found_isos
from pool_master.core.storage.operations import (
    StorageSaga,
    accept_storage,
    begin_storage,
    record_sr_size,
    task_succeeded,
)
from pool_master.core.storage.sr import guard_sr
from shared.alerts import catalog
from shared.protocol.codec import EPOCH
from shared.protocol.fields import struct_from
from shared.protocol.messages import CommandFailed, HostAction
from shared.protocol.storage import AttachStorage, DetachStorage, StorageConfig, StorageObservation
from shared.storage.drivers.directory import LOCATION
from shared.storage.luns import CLEAR_KEYS, ERASE, LUN_ERRORS, SCSI_ID
from shared.storage.sr_types import type_named
from shared.xenapi.enums import MessageClass, Role, StorageOperation
from shared.xenapi.errors import (
    HostOffline,
    InvalidValue,
    OperationNotAllowed,
    OtherOperationInProgress,
    PbdExists,
    VdiInUse,
)
from shared.xenapi.refs import (
    HostRef,
    PbdRef,
    SrRef,
    VdiRef,
    derive,
    derive_ref,
)


def created_pbd(context: Context) -> PbdRef:
    """Return the reference of the PBD that this call creates."""
    return PbdRef(derive_ref(context.command_id, "PBD"))


@call(command, role=Role.POOL_OPERATOR, result=created_pbd)
def create(
    pool: Pool, context: Context, args: Annotated[PbdConfig, record_of("PBD")]
) -> list[ev.Event]:
    """Define how a host connects to an SR. The host can use the SR after PBD.plug.

    A host can have one PBD per SR (PBD_EXISTS). All PBDs of an SR must point to the same location
    (INVALID_VALUE).
    """
    ref, config = created_pbd(context), args
    if ref in pool.pbds:
        return []
    host, sr = host_of(pool, config.host), sr_of(pool, config.SR)
    type_named(sr.type).parse(config.device_config).validate()
    if (known := pbd_of(pool, sr.ref, host.ref)) is not None:
        raise PbdExists(sr.ref, host.ref, known.ref)
    others = [pool.pbds[PbdRef(x)] for x in pool.linked_refs("SR.PBDs", sr.ref)]
    if others and not sr.shared:
        raise PbdExists(sr.ref, others[0].host, others[0].ref)
    assert_same_location(pool, sr, config.device_config, except_pbd=ref)
    return [
        sev.PbdCreated(
            pbd=ref,
            uuid=derive(context.command_id, "PBD"),
            host=host.ref,
            sr=sr.ref,
            device_config=config.device_config,
            other_config=config.other_config,
        )
    ]


def assert_same_location(
    pool: Pool, sr: Sr, device_config: StringMap, *, except_pbd: PbdRef
) -> None:
    """Raise InvalidValue unless `device_config` has the location of the SR's other PBDs.

    A migrating guest expects its disks under the same path on every host. `except_pbd` is the PBD
    that is being created or changed. A shared LUN must be the same, and belong to no other SR.
    """
    location = type_of(sr).parse(device_config).location
    others = [
        pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr.ref) if ref != except_pbd
    ]
    if any(type_of(sr).parse(other.device_config).location != location for other in others):
        raise InvalidValue("device_config:location", location)
    if type_of(sr).transport is not None:
        if any(other.device_config[SCSI_ID] != device_config[SCSI_ID] for other in others):
            raise InvalidValue(f"device_config:{SCSI_ID}", device_config[SCSI_ID])
        assert_lun_unused(pool, device_config, except_sr=sr.ref)


def assert_sr_idle(sr: Sr) -> None:
    """Raise OtherOperationInProgress if the SR has an operation in progress."""
    if sr.current_operations:
        raise OtherOperationInProgress("SR", sr.ref, sr.current_operations)


@call(command, role=Role.POOL_OPERATOR, waits=True)
def destroy(pool: Pool, self: Pbd) -> list[ev.Event]:
    """Destroy a PBD, which must be unplugged."""
    assert_sr_idle(pool.srs[self.SR])
    if self.currently_attached:
        raise InvalidValue("currently_attached", "true")
    return [sev.PbdDestroyed(pbd=self.ref)]


@call(operation, role=Role.POOL_OPERATOR, errors=("SR_BACKEND_FAILURE", *LUN_ERRORS))
def plug(pool: Pool, context: Context, self: Pbd) -> list[ev.Event]:
    """Attach the SR to the host.

    The call succeeds if the PBD is already plugged.
    """
    if self.currently_attached:
        return []
    guard_sr(pool, pool.srs[self.SR], StorageOperation.PLUG)
    if not pool.is_reachable(self.host):
        raise HostOffline(self.host)
    if error := lun_access_error(pool, pool.hosts[self.host], type_of(pool.srs[self.SR])):
        raise error
    if reason := outdated_configuration(pool, self):
        raise OperationNotAllowed(reason)
    return [accept_storage(context, StorageTask.ATTACH, host=self.host, sr=self.SR)]


@call(operation, role=Role.POOL_OPERATOR)
def unplug(pool: Pool, context: Context, self: Pbd) -> list[ev.Event]:
    """Detach the SR from the host. This fails if a VM on that host has a disk or TPM state there.

    The error is VDI_IN_USE for a disk, and OPERATION_NOT_ALLOWED for the TPM state of a running VM
    that has no disk there. The call must not break the failover plan. Once it is accepted, no new
    operation starts through this PBD.
    """
    if not self.currently_attached:
        # The event cancels an automatic plug.
        return [] if self.plug_due == EPOCH else [sev.PbdDetached(pbd=self.ref)]
    guard_sr(pool, pool.srs[self.SR], StorageOperation.UNPLUG)
    assert_unused(pool, self)
    events = [sev.PbdDetached(pbd=self.ref), *_heartbeat_alerts(pool, context, pool.srs[self.SR])]
    if not pool.is_reachable(self.host):
        return [*events, ev.TaskSucceeded(task=context.task)]
    accepted = accept_storage(context, StorageTask.DETACH, host=self.host, sr=self.SR)
    return [*events, accepted]


def schedule_plug(pool: Pool, host: HostRef, sr: Sr, context: Context) -> list[ev.Event]:
    """Return the events that schedule a plug, and create a PBD like another host's if necessary."""
    if (pbd := pbd_of(pool, sr.ref, host)) is not None:
        return [sev.PbdPlugScheduled(pbd=pbd.ref)]
    others = pool.linked_refs("SR.PBDs", sr.ref)
    if not others:
        return []
    created = sev.PbdCreated(
        pbd=created_pbd(context),
        uuid=derive(context.command_id, "PBD"),
        host=host,
        sr=sr.ref,
        device_config=pool.pbds[PbdRef(next(iter(others)))].device_config,
    )
    return [created, sev.PbdPlugScheduled(pbd=created.pbd)]


def assert_unused(pool: Pool, pbd: Pbd) -> None:
    """Raise an error if a VM on the PBD's host has a disk or TPM state in its SR."""
    for vm in pool.residents_of(pbd.host):
        if pbd.SR in srs_of_vm(pool, vm):
            vdis = pool.linked_refs("SR.VDIs", pbd.SR)
            memory = held_vdis_of(pool, pool.vms[vm])
            used = next(
                x
                for x in vdis
                if x in memory or any(_is_vbd_of_vm(pool, y, vm) for y in _vbd_refs(pool, x))
            )
            raise VdiInUse(used, "unplug")
        if vtpm_sr_of(pool, pool.vms[vm]) == pool.srs[pbd.SR].uuid:
            raise OperationNotAllowed(
                f"the SR holds the TPM state of {pool.vms[vm].config.name_label}, which runs on "
                "this host; stop or migrate that VM first"
            )


def _heartbeat_alerts(pool: Pool, context: Context, sr: Sr) -> list[ev.Event]:
    """Return one alert for all unplugs of the heartbeat SR. A failed plug has its own alert."""
    alert_type = catalog.PBD_PLUG_FAILED_ON_SERVER_START
    if sr.ref != pool.record.heartbeat_SR or active_alert(pool, alert_type, sr.uuid):
        return []
    text = (
        f"The SR {sr.name_label} holds the storage heartbeat, which does not work while a host is "
        f"disconnected from it. Run `vmpool sr plug {sr.uuid}`. If the SR is no longer needed, "
        "forget it, so that the pool can choose another one."
    )
    return [new_alert_event(context.task, alert_type, text, cls=MessageClass.SR, obj_uuid=sr.uuid)]


def _vbd_refs(pool: Pool, vdi: str) -> tuple[str, ...]:
    return tuple(vbd.ref for vbd in vbds_of_vdi(pool, VdiRef(vdi)))


def _is_vbd_of_vm(pool: Pool, vbd: str, vm: str) -> bool:
    return vbd in pool.linked_refs("VM.VBDs", vm)


# --- attaching an SR; the first host that attaches a new SR creates it


def _attach_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    new_sr = operation.arguments
    if isinstance(new_sr, args.NewSr) and operation.sr not in pool.srs:
        storage = StorageConfig(
            sr_uuid=derive(operation.identity, "SR"),
            type=new_sr.type,
            shared=new_sr.shared,
            device_config=new_sr.device_config,
        )
        return AttachStorage(storage=storage, is_new=True)
    known = storage_config(pool, operation.sr, operation.host)
    return None if known is None else AttachStorage(storage=known, is_new=False)


def _on_attached(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation, context: Context
) -> list[ev.Event]:
    isos = []
    if is_library(pool, operation):
        isos = record_found_isos(pool, operation.sr, observed.disks, context.command_id)
    result = operation.sr if isinstance(operation.arguments, args.NewSr) else ""
    return [
        *record_attachment(pool, operation, observed),
        *isos,
        task_succeeded(operation, result),
        *_plug_on_other_hosts(pool, operation, context),
    ]


def record_attachment(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation
) -> list[ev.Event]:
    """Return the events that mark the PBD as attached, and create the SR if it is new.

    They also record the SR's size. A new SR gets its first PBD, and may become the pool's default
    SR. The result is empty if the PBD of an existing SR was destroyed in the meantime.
    """
    known = pbd_of(pool, operation.sr, operation.host)
    if known is not None:
        return [
            sev.PbdAttached(pbd=known.ref),
            *record_sr_size(pool, operation, observed),
            *_remove_one_time_keys(pool, operation.sr),
            *reuse_directory(pool, known.device_config.get(LOCATION, "")),
        ]
    if operation.sr in pool.srs:
        return []  # Its PBD was destroyed meanwhile.
    arguments = operation.arguments
    assert isinstance(arguments, args.NewSr)
    created = struct_from(
        sev.SrCreated, arguments, sr=operation.sr, uuid=derive(operation.identity, "SR")
    )
    pbd = _pbd_creation(operation, operation.host, arguments)
    return [
        created,
        struct_from(sev.SrMeasured, observed, sr=operation.sr),
        pbd,
        sev.PbdAttached(pbd=pbd.pbd),
        *set_default_sr(pool, operation.sr, arguments),
        *reuse_directory(pool, arguments.device_config.get(LOCATION, "")),
    ]


def _remove_one_time_keys(pool: Pool, sr: SrRef) -> list[ev.Event]:
    """Return the events that remove the keys that applied only to an SR's first attachment."""
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr))
    return [
        ev.FieldSet(object_class="PBD", ref=pbd.ref, field="device_config", value=config)
        for pbd in pbds
        if (config := _lasting_config(pbd.device_config)) != pbd.device_config
    ]


def _lasting_config(device_config: StringMap) -> StringMap:
    return {key: value for key, value in device_config.items() if key not in {ERASE, CLEAR_KEYS}}


def set_default_sr(pool: Pool, sr: SrRef, request: args.NewSr | args.ExistingSr) -> list[ev.Event]:
    """Return the event that makes a new SR the default, if the request asks for that."""
    record = pool.record
    current = pool.srs.get(record.default_SR)
    is_first = isinstance(request, args.NewSr) and request.is_default and current is None
    if not (is_first or (request.replaces_local_default and not (current and current.shared))):
        return []
    return [ev.FieldSet(object_class="pool", ref=record.ref, field="default_SR", value=sr)]


def _pbd_creation(
    operation: StorageOperationRecord, host: HostRef, new_sr: args.NewSr
) -> sev.PbdCreated:
    purpose = f"PBD/{host}"
    return sev.PbdCreated(
        pbd=PbdRef(derive_ref(operation.identity, purpose)),
        uuid=derive(operation.identity, purpose),
        host=host,
        sr=operation.sr,
        device_config=_lasting_config(new_sr.device_config),
    )


def _plug_on_other_hosts(
    pool: Pool, operation: StorageOperationRecord, context: Context
) -> list[ev.Event]:
    """Return the events that connect all other hosts to a new shared SR.

    Each host gets a PBD, and each host that may run guests also gets an operation that plugs it.
    The plug of a shared LUN is also scheduled, so that a host that cannot connect now does so later.
    The result is empty if the SR already exists or is not shared.
    """
    new_sr = operation.arguments
    if operation.sr in pool.srs or not isinstance(new_sr, args.NewSr) or not new_sr.shared:
        return []
    events: list[ev.Event] = []
    sr_type = type_named(new_sr.type)
    for ref, host in pool.hosts.items():
        if ref == operation.host:
            continue
        events.append(created := _pbd_creation(operation, ref, new_sr))
        if sr_type.transport is not None:
            events.append(sev.PbdPlugScheduled(pbd=created.pbd))
            if lun_access_error(pool, host, sr_type) or same_initiators(pool, host):
                continue
        if pool.may_run_guests(ref):
            identity = f"{context.command_id}/{ref}"
            kind, sr = StorageTask.ATTACH, operation.sr
            events.append(begin_storage(identity, "PBD.plug", kind, host=ref, sr=sr))
    return events


def _on_attach_failed(
    pool: Pool, operation: StorageOperationRecord, _result: CommandFailed
) -> list[ev.Event]:
    """Return the events that mark a lost SR as detached, and retry the plug of a shared LUN.

    A user's plug is retried only if another host uses the LUN, which shows that the SR is valid.
    """
    pbd = pbd_of(pool, operation.sr, operation.host)
    if pbd is None:
        return []
    events: list[ev.Event] = [sev.PbdDetached(pbd=pbd.ref)] if _is_lost(pool, pbd) else []
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", pbd.SR))
    is_used_by_others = not pbd.currently_attached and any(x.currently_attached for x in pbds)
    if pbd.plug_due != EPOCH or (is_used_by_others and type_of(pool.srs[pbd.SR]).transport):
        events.append(sev.PbdPlugScheduled(pbd=pbd.ref, failures=pbd.plug_failures + 1))
    return events


def _is_lost(pool: Pool, pbd: Pbd) -> bool:
    """Return whether a failed plug means that the host has lost its attached NFS share or LUN.

    This happens if the host boots before the storage server. The result is False while guests on
    the host have disks in the SR, because they wait for the server. It is always False for an ISO
    library, which the host retries automatically.
    """
    kind = type_of(pool.srs[pbd.SR])
    is_remote = kind.transport is not None or kind.parse(pbd.device_config).share
    if not pbd.currently_attached or not is_remote or kind.has_isos:
        return False
    return all(pbd.SR not in srs_of_vm(pool, vm) for vm in pool.residents_of(pbd.host))


ATTACH: Final = StorageSaga(
    steps=(_attach_action,), on_success=_on_attached, on_failure=_on_attach_failed
)


# --- detaching an SR


def _detach_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    storage = storage_config(pool, operation.sr, operation.host)
    return None if storage is None else DetachStorage(storage=storage)


def _on_detach_failed(
    pool: Pool, operation: StorageOperationRecord, _result: CommandFailed
) -> list[ev.Event]:
    """Return the event that marks the PBD as attached again after a failed unplug."""
    pbd = pbd_of(pool, operation.sr, operation.host)
    return [] if pbd is None else [sev.PbdAttached(pbd=pbd.ref)]


DETACH: Final = StorageSaga(
    steps=(_detach_action,),
    on_success=lambda _pool, operation, *_: [task_succeeded(operation)],
    on_failure=_on_detach_failed,
)
