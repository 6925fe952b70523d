"""The generations that a host must find in the SRs before it executes a command (I62)."""

from pool_master.core.rules.storage.disks import disks_of, srs_of_vm, vdi_in
from pool_master.core.rules.storage.generations import generation_of
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import HostOperationRecord, Pool
from pool_master.core.state.storage import Sr
from pool_master.core.storage.disk_configs import storage_without_login
from shared.protocol import messages as msg
from shared.protocol import storage as st
from shared.protocol.sr_generations import ExpectedGeneration
from shared.xenapi.refs import HostRef, SrRef


def expected_generations(
    pool: Pool, operation: HostOperationRecord, action: msg.HostAction
) -> tuple[ExpectedGeneration, ...]:
    """Return the generations of the SRs whose data the action would use or change."""
    srs = (pool.srs.get(ref) for ref in dict.fromkeys(_used_srs(pool, operation, action)))
    writable = (sr for sr in srs if sr is not None and not type_of(sr).has_isos)
    return tuple(filter(None, (expected_generation(pool, sr, operation.host) for sr in writable)))


def expected_generation(
    pool: Pool, sr: Sr, host: HostRef, *, next_stamp: str = ""
) -> ExpectedGeneration | None:
    """Return what the host must know to check an SR, or None if it has no PBD for it."""
    storage, known = storage_without_login(pool, sr.ref, host), generation_of(pool, sr.uuid)
    if storage is None:
        return None
    return ExpectedGeneration(
        storage=storage,
        number=known.number,
        revision=known.revision,
        is_rolled_back=sr.rollback is not None,
        next_stamp=next_stamp,
    )


def _used_srs(pool: Pool, operation: HostOperationRecord, action: msg.HostAction) -> list[SrRef]:
    storages: list[st.StorageConfig | None] = []
    match action:
        case msg.StartDomain(config=config) if config.adopts:
            pass  # Its guest has the disks open already.
        case msg.StartDomain() | msg.RestartDomain() | msg.ResumeDomain():
            return srs_of_vm(pool, operation.vm, with_media=False)
        case msg.AttachDisk(disk=disk):
            vdis = (vdi_in(pool, vbd) for vbd in disks_of(pool, pool.vms[operation.vm]))
            return [x.config.SR for x in vdis if x.location in {disk.location, *disk.layers}]
        case st.CreateDisks() | st.CopyLiveDisks() | st.SnapshotLiveDisks():
            storages = [x for spec in action.specs for x in (spec.storage, spec.source_storage)]
        case (
            msg.SuspendDomain()
            | st.ScanStorage()
            | st.DeleteDisk()
            | st.ResizeDisk()
            | st.MergeImages()
            | st.ImportDisk()
            | st.ExportDisk()
        ):
            storages = [action.storage]
        case _:
            pass
    return [SrRef(pool.uuids.get(("SR", x.sr_uuid), "")) for x in storages if x is not None]
