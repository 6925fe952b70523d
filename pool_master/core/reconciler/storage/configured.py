"""Creates and plugs SRs when a host's agent starts or the host becomes reachable again.

This covers the SRs in the host's configuration and, when the agent starts, the pool's other SRs. It
happens only at those times, so an SR that an operator unplugs stays that way until then. One that an
operator has removed is not created again.
The first configured SR for disks becomes the pool's default SR if there is none.
"""

from dataclasses import replace
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.storage_operations import sr_operation_error
from pool_master.core.rules.storage.disks import can_access_sr, pbd_of
from pool_master.core.rules.storage.relocated import former_directory
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, StorageOperationRecord, StorageTask
from pool_master.core.storage.isos import record_found_isos
from pool_master.core.storage.operations import accept_storage
from pool_master.core.storage.pbd import created_pbd, schedule_plug
from pool_master.core.storage.sr import created_sr
from shared.protocol.storage import ConfiguredStorage
from shared.storage.drivers.directory import LOCATION, share_config
from shared.storage.sr_types import FILE, ISO, NFS, type_named
from shared.xenapi.enums import StorageOperation
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import HostRef, PbdRef, derive

# The names that XenServer uses.
LOCAL, SHARED, LIBRARY = "Local storage", "Shared storage", "ISO library"
_PLUG: Final = StorageOperation.PLUG
CONTENT_TYPES: Final = {FILE: "user", NFS: "user", ISO: "iso"}


def decide_configured_storage(
    pool: Pool, host: HostRef, storages: tuple[ConfiguredStorage, ...], context: Context
) -> list[ev.Event]:
    """Return the events that create or plug the configured SRs that the host lacks.

    An entry is skipped if it is invalid or was relocated, if its SR is being created, or if its SR
    does not allow a plug now.
    """
    events: list[ev.Event] = []
    forgotten = pool.hosts[host].forgotten_directories if host in pool.hosts else ()
    for storage in storages:
        if not _is_valid(storage):
            continue  # It comes from a newer agent, or from a compromised host.
        if storage.location in pool.record.relocated_directories:
            continue
        # Each SR gets a separate operation and task.
        sr_context = replace(context, command_id=f"{context.command_id}/{storage.type}")
        sr = _sr_at(pool, host, storage)
        if sr is not None:
            events += _ensure_plugged(
                pool, host, sr, storage, replace(sr_context, label="PBD.plug")
            )
        elif not (storage.location in forgotten or _is_being_created(pool, host, storage)):
            events.append(_create_sr(host, storage, replace(sr_context, label="SR.create")))
    return events


def configured_directories(storages: tuple[ConfiguredStorage, ...]) -> tuple[str, ...]:
    """Return the valid directories of a host's configuration: at most one of each type."""
    return tuple({x.type: x.location for x in storages if _is_valid(x)}.values())


def _is_valid(storage: ConfiguredStorage) -> bool:
    """Return whether the storage passes the validation that applies to an operator's SR.

    The report is untrusted, and other hosts would mount a shared SR too.
    """
    if storage.type not in CONTENT_TYPES:
        return False
    try:
        type_named(storage.type).parse(_device_config(storage)).validate()
    except InvalidValue:
        return False
    return True


def decide_isos(
    pool: Pool, host: HostRef, storages: tuple[ConfiguredStorage, ...], context: Context
) -> list[ev.Event]:
    """Return the events that create VDIs for new files in the host's ISO libraries.

    Only libraries that are SRs plugged on the host count.
    """
    events: list[ev.Event] = []
    for storage in storages:
        sr = _sr_at(pool, host, storage) if storage.disks else None
        if sr is not None and type_of(sr).has_isos and can_access_sr(pool, host, sr.ref):
            events += record_found_isos(pool, sr.ref, storage.disks, context.command_id)
    return events


def decide_known_storage(
    pool: Pool, host: HostRef, storages: tuple[ConfiguredStorage, ...], context: Context
) -> list[ev.Event]:
    """Return the events that plug the pool's other SRs on a host whose agent has started.

    `storages` are the SRs in the host's configuration. The other SRs are the shared ones that the
    host has not plugged, for example because it has just joined. ISO libraries and NFS shares are
    plugged again, because the new agent must scan or mount them.
    """
    configured = {storage.location for storage in storages}
    events: list[ev.Event] = []
    for sr in pool.srs.values():
        if type_of(sr).transport is not None:
            continue  # See luns.py.
        sr_context = replace(
            context, command_id=f"{context.command_id}/{sr.uuid}", label="PBD.plug"
        )
        pbds = [pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr.ref)]
        pbd = next((each for each in pbds if each.host == host), None)
        device_config = (pbd or pbds[0]).device_config if pbds else {}
        is_mounted = type_of(sr).parse(device_config).share is not None
        is_configured = device_config.get(LOCATION) in configured
        if pbd is not None and pbd.currently_attached:
            is_due = is_mounted or (type_of(sr).has_isos and not is_configured)
        else:
            is_due = sr.shared and bool(pbds) and not is_configured
        if former_directory(pool, sorted(configured), device_config.get(LOCATION, "")):
            # The plug waits for the host's new configuration.
            events += schedule_plug(pool, host, sr, sr_context)
        elif is_due:
            events += _plug_sr(pool, host, sr, device_config, sr_context)
    return events


def _sr_at(pool: Pool, host: HostRef, storage: ConfiguredStorage) -> Sr | None:
    """Return the existing SR at the storage's location, or None.

    Only the host's own PBDs count, unless both the storage and the SR are shared.
    """
    for pbd in pool.pbds.values():
        sr = pool.srs[pbd.SR]
        is_accessible = pbd.host == host or (storage.shared and sr.shared)
        if is_accessible and pbd.device_config.get(LOCATION) == storage.location:
            return sr
    return None


def _is_being_created(pool: Pool, host: HostRef, storage: ConfiguredStorage) -> bool:
    """Return whether the SR is being created on this host or, if it is shared, on any host.

    The creation of a shared SR plugs it on all hosts.
    """
    return any(
        isinstance(operation.arguments, args.NewSr)
        and operation.arguments.device_config.get(LOCATION) == storage.location
        and (operation.host == host or storage.shared)
        for operation in pool.in_flight(StorageOperationRecord).values()
    )


def _create_sr(host: HostRef, storage: ConfiguredStorage, context: Context) -> ev.Event:
    is_library = type_named(storage.type).has_isos
    name = LIBRARY if is_library else SHARED if storage.shared else LOCAL
    arguments = args.NewSr(
        name_label=name,
        name_description=f"{'Installers' if is_library else 'Disks'} in {storage.location}",
        type=storage.type,
        content_type=CONTENT_TYPES[storage.type],
        shared=storage.shared,
        device_config=_device_config(storage),
        sm_config={},
        is_default=not is_library,
    )
    sr = created_sr(context)
    return accept_storage(context, StorageTask.ATTACH, host=host, sr=sr, arguments=arguments)


def _device_config(storage: ConfiguredStorage) -> dict[str, str]:
    if storage.share:
        return share_config(storage.share, storage.location)
    return {LOCATION: storage.location}


def _ensure_plugged(
    pool: Pool, host: HostRef, sr: Sr, storage: ConfiguredStorage, context: Context
) -> list[ev.Event]:
    if can_access_sr(pool, host, sr.ref):
        return []
    return _plug_sr(pool, host, sr, _device_config(storage), context)


def _plug_sr(
    pool: Pool, host: HostRef, sr: Sr, device_config: dict[str, str], context: Context
) -> list[ev.Event]:
    """Return the events that plug the SR on the host, creating a PBD if necessary.

    The result is empty if the SR does not allow a plug now.
    """
    if sr_operation_error(pool, sr, _PLUG):
        return []
    plug = accept_storage(context, StorageTask.ATTACH, host=host, sr=sr.ref)
    if pbd_of(pool, sr.ref, host) is not None:
        return [plug]
    created = sev.PbdCreated(
        pbd=created_pbd(context),
        uuid=derive(context.command_id, "PBD"),
        host=host,
        sr=sr.ref,
        device_config=device_config,
    )
    return [created, plug]
