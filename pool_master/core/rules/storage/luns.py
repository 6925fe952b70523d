"""The conditions under which a host may connect to a shared LUN, and an SR may use it."""

from collections.abc import Iterator

from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state import arguments as args
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from shared.storage.luns import SCSI_ID, LunError, LunFault
from shared.storage.sr_types import LunTransport, SrType, type_named
from shared.xenapi.refs import NULL_SR, HostRef, PbdRef, SrRef


def lun_access_error(pool: Pool, host: Host, kind: SrType) -> LunError | None:
    """Return why the host must not connect to a LUN of this SR type; None if it may.

    A target ends an initiator's sessions when another machine logs in with the same name. Of the
    hosts that share a name, only the first that connects may therefore use iSCSI.
    """
    is_iscsi = kind.transport is LunTransport.ISCSI
    if kind.host_capability and kind.host_capability not in host.capabilities:
        return LunError(
            LunFault.ISCSI_DAEMON if is_iscsi else LunFault.MULTIPATH_DAEMON,
            f"The host {host.name_label} does not support SRs of type {kind.name}. Update it, or "
            "run `vmpool doctor` there to find the missing packages",
        )
    if not is_iscsi or _uses_iscsi(pool, host.ref):
        return None
    first = next((x for x in same_initiators(pool, host) if _uses_iscsi(pool, x.ref)), None)
    if first is None:
        return None
    return LunError(
        LunFault.INITIATOR,
        f"The host {host.name_label} has the same iSCSI initiator name as {first.name_label} "
        f"({host.iscsi_iqn}). Give it another name in /etc/iscsi/initiatorname.iscsi, and restart "
        "iscsid and vmpool-agent there",
    )


def same_initiators(pool: Pool, host: Host) -> list[Host]:
    """Return the other hosts that have this host's iSCSI initiator name."""
    name = host.iscsi_iqn.lower()
    others = (x for x in pool.hosts.values() if x.ref != host.ref)
    return [x for x in others if x.iscsi_iqn.lower() == name] if name else []


def _uses_iscsi(pool: Pool, host: HostRef) -> bool:
    """Return whether the host has attached an iSCSI SR, or is attaching one."""
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("host.PBDs", host))
    kinds = [type_of(pool.srs[pbd.SR]) for pbd in pbds if pbd.currently_attached]
    kinds += (type_of_operation(pool, x) for x in attachments(pool) if x.host == host)
    return any(kind.transport is LunTransport.ISCSI for kind in kinds)


def attachments(pool: Pool) -> Iterator[StorageOperationRecord]:
    """Yield the operations in flight that create or plug an SR."""
    operations = pool.in_flight(StorageOperationRecord).values()
    return (x for x in operations if x.kind in {StorageTask.ATTACH, StorageTask.REATTACH})


def type_of_operation(pool: Pool, operation: StorageOperationRecord) -> SrType:
    """Return the type of the SR that an operation uses or creates."""
    if isinstance(operation.arguments, args.NewSr):
        return type_named(operation.arguments.type)
    return type_of(pool.srs.get(operation.sr))


def sr_on_lun(pool: Pool, scsi_id: str, *, except_sr: SrRef = NULL_SR) -> str | None:
    """Return the name of this pool's SR on a LUN, which may still be in creation, or None."""
    users = [
        (pool.srs[pbd.SR].name_label, pbd.device_config)
        for pbd in pool.pbds.values()
        if except_sr != pbd.SR and type_of(pool.srs[pbd.SR]).transport
    ]
    users += [
        (x.arguments.name_label, x.arguments.device_config)
        for x in attachments(pool)
        if isinstance(x.arguments, args.NewSr) and type_of_operation(pool, x).transport
    ]
    names = (name for name, config in users if config.get(SCSI_ID, "").lower() == scsi_id.lower())
    return next(names, None)


def assert_lun_unused(pool: Pool, device_config: StringMap, *, except_sr: SrRef = NULL_SR) -> None:
    """Raise LunError if another SR of this pool is on the LUN that `device_config` names."""
    scsi_id = device_config[SCSI_ID]
    if (name := sr_on_lun(pool, scsi_id, except_sr=except_sr)) is not None:
        raise LunError(
            LunFault.IN_USE,
            f"The LUN {scsi_id} is part of this pool's SR {name}; choose another LUN",
        )
