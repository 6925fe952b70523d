"""Applies events about SRs, PBDs, VDIs and VBDs."""

from datetime import timedelta
from typing import Final

from pool_master.core.apply.applies import applies
from pool_master.core.apply.lost_disks import (
    is_out_of_reach,
    record_dropped_disk,
    refresh_users_of_srs,
    refresh_vm,
)
from pool_master.core.apply.plugging import (
    mark_written,
    pluggable_vbds,
    touched_by_disk,
    transfer_snapshots,
)
from pool_master.core.apply.sr_access import forget_sr_access
from pool_master.core.log import storage_events as ev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.rules.storage.deletion_protection import touched_if_protected
from pool_master.core.rules.storage.disks import (
    children_of,
    device_names,
    is_image_held,
    is_in_saved_guest,
    layers_of,
    vbds_of_vdi,
    vbds_of_vm,
)
from pool_master.core.rules.storage.own_disks import is_subject_to_cleanup
from pool_master.core.rules.storage.space import srs_sharing_space
from pool_master.core.rules.storage.sr_access import lacks_reservations
from pool_master.core.rules.storage.unknown_disks import mark_changed_during_scan
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.storage import Pbd, Sr, Vbd, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.process.backoff import backoff_delay_s
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.protocol.fields import struct_from
from shared.settings.definitions import DISK_SCOPE
from shared.storage.drivers.directory import LOCATION
from shared.storage.luns import SCSI_ID
from shared.xenapi.enums import VbdType
from shared.xenapi.refs import NULL_SR, NULL_VDI, NULL_VM, PbdRef, SrRef, VbdRef, VdiRef, VmRef

PLUG_RETRY_DELAY_MIN_S: Final = 10.0
# No event reports that the SAN is back, and the host's VMs cannot start until the next attempt.
PLUG_RETRY_DELAY_MAX_S: Final = 60.0
_POOL_SRS: Final = ("default_SR", "suspend_image_SR", "crash_dump_SR", "heartbeat_SR")


@applies
def _(pool: Pool, event: ev.SrCreated, _recorded: RecordedEvent) -> Touched:
    sr = struct_from(
        Sr, event, ref=event.sr, lacks_reservations=lacks_reservations(pool, event.uuid)
    )
    return pool.put(sr)


@applies
def _(pool: Pool, event: ev.SrMeasured, _recorded: RecordedEvent, sr: Sr) -> Touched:
    size, used, space = event.physical_size, event.physical_utilisation, event.shared_space
    sr = with_changes(sr, physical_size=size, physical_utilisation=used, shared_space=space)
    touched = pool.put(sr)
    for other in srs_sharing_space(pool, sr):
        touched += pool.put(with_changes(other, shared_space=space))
    return touched


@applies
def _(pool: Pool, event: ev.SrOvercommitChanged, _recorded: RecordedEvent, sr: Sr) -> Touched:
    return pool.put(with_changes(sr, is_overcommitted=event.is_overcommitted))


@applies
def _(pool: Pool, event: ev.SrForgotten, _recorded: RecordedEvent) -> Touched:
    if event.sr not in pool.srs:
        return []
    forget_sr_access(pool, pool.srs[event.sr].uuid)
    touched = _forget_directories(pool, event.sr) + _forget_as_default(pool, event.sr)
    touched += pool.drop("SR", event.sr)
    for vdi in pool.linked_refs("SR.VDIs", event.sr):
        touched += _drop_vdi(pool, VdiRef(vdi), is_lost=True)
    return touched


def _forget_directories(pool: Pool, gone: SrRef) -> Touched:
    """Record that the hosts must not create an SR from their configuration again."""
    touched: Touched = []
    for pbd in (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", gone)):
        host, location = pool.hosts.get(pbd.host), pbd.device_config.get(LOCATION, "")
        if host and location in host.storage_directories:
            kept = (
                x for x in host.storage_directories if x in (location, *host.forgotten_directories)
            )
            touched += pool.put(with_changes(host, forgotten_directories=tuple(kept)))
    return touched


def _forget_as_default(pool: Pool, gone: SrRef) -> Touched:
    """Clear the pool's references to a deleted SR."""
    touched: Touched = []
    for record in list(pool.pools.values()):
        named = [name for name in _POOL_SRS if getattr(record, name) == gone]
        if named:
            touched += pool.put(with_changes(record, **dict.fromkeys(named, NULL_SR)))
    return touched


@applies
def _(pool: Pool, event: ev.PbdCreated, _recorded: RecordedEvent) -> Touched:
    pbd = Pbd(
        ref=event.pbd,
        uuid=event.uuid,
        host=event.host,
        SR=event.sr,
        device_config=event.device_config,
        other_config=event.other_config,
    )
    return pool.put(pbd) + refresh_users_of_srs(pool, [event.sr])


@applies
def _(pool: Pool, event: ev.PbdDestroyed, _recorded: RecordedEvent, pbd: Pbd) -> Touched:
    return pool.drop("PBD", event.pbd) + refresh_users_of_srs(pool, [pbd.SR])


@applies
def _(
    pool: Pool, event: ev.PbdAttached | ev.PbdDetached, recorded: RecordedEvent, pbd: Pbd
) -> Touched:
    is_attached = isinstance(event, ev.PbdAttached)
    pbd = with_changes(pbd, plug_due=EPOCH, plug_failures=0, plug_obstacle="")
    pbd = with_changes(pbd, access_since=datetime_from_us(recorded.time_us))
    if isinstance(event, ev.PbdAttached) and event.needs_scan:
        pbd = with_changes(pbd, scan_due=pbd.access_since)
    pbd = pbd if is_attached or not pbd.paths else _with_paths(pbd, {})
    touched = pool.put(with_changes(pbd, currently_attached=is_attached))
    for vm in pool.residents_of(pbd.host):
        touched += pluggable_vbds(pool, pool.linked_refs("VM.VBDs", vm))
    return touched


@applies
def _(pool: Pool, event: ev.PbdPlugScheduled, recorded: RecordedEvent, pbd: Pbd) -> Touched:
    due = datetime_from_us(recorded.time_us)
    if event.failures:
        delay_s = backoff_delay_s(
            event.failures - 1, initial_s=PLUG_RETRY_DELAY_MIN_S, max_s=PLUG_RETRY_DELAY_MAX_S
        )
        due += timedelta(seconds=delay_s)
    return pool.put(
        with_changes(pbd, plug_due=due, plug_failures=event.failures, plug_obstacle=event.obstacle)
    )


@applies
def _(pool: Pool, event: ev.PbdPathsChanged, recorded: RecordedEvent, pbd: Pbd) -> Touched:
    if any(event.paths.values()) != any(pbd.paths.values()):
        pbd = with_changes(pbd, access_since=datetime_from_us(recorded.time_us))
    return pool.put(_with_paths(pbd, event.paths))


def _with_paths(pbd: Pbd, paths: dict[str, bool]) -> Pbd:
    """Return the PBD with these paths, and with the keys from which XenServer's clients read them."""
    counts = f"[{sum(paths.values())}, {len(paths)}]"
    keys = {"multipathed": "true", f"mpath-{pbd.device_config.get(SCSI_ID, '')}": counts}
    others = {key: value for key, value in pbd.other_config.items() if key not in keys}
    return with_changes(pbd, paths=paths, other_config=others | keys if paths else others)


@applies
def _(pool: Pool, event: ev.VdiCreated, recorded: RecordedEvent) -> Touched:
    is_a_snapshot = event.snapshot_of != NULL_VDI
    origin = pool.vdis.get(event.snapshot_of)
    vdi = struct_from(
        Vdi,
        event,
        ref=event.vdi,
        missing=event.is_incomplete,
        is_pristine=event.parent != NULL_VDI and event.managed and not event.is_found,
        is_a_snapshot=is_a_snapshot,
        cbt_enabled=origin is not None and origin.cbt_enabled,
        snapshot_time=datetime_from_us(recorded.time_us) if is_a_snapshot else EPOCH,
    )
    # The pull that lacked space is replaced by a commit of the snapshot's base.
    base = pool.vdis.get(event.parent) if event.is_temporary else None
    touched = pool.put(vdi)
    if base is not None:
        _forget_retry(pool, base.parent)
    if event.is_found:
        _forget_merges_with(pool, event.parent)
    return touched


@applies
def _(pool: Pool, event: ev.VdiReplaced, _recorded: RecordedEvent) -> Touched:
    return transfer_snapshots(pool, event.vdi, event.by)


@applies
def _(pool: Pool, event: ev.VdiRebased, _recorded: RecordedEvent, vdi: Vdi) -> Touched:
    if event.location:
        mark_changed_during_scan(pool, vdi.config.SR, event.location)
    rebased = with_changes(
        vdi,
        parent=event.parent,
        location=event.location or vdi.location,
        is_pristine=not (event.is_found or event.location),
    )
    # An image that lacked space for its commit may have been merged in the other direction.
    touched = pool.put(rebased)
    _forget_retry(pool, vdi.ref)
    if vdi.parent == NULL_VDI:
        _forget_merges_with(pool, event.parent)
    return touched


def _forget_merges_with(pool: Pool, base: VdiRef) -> None:
    """Clear the failed merges of a base if a scan has just found its second child.

    They are no longer due. An image without children keeps its record, which retries its deletion.
    """
    children = children_of(pool, base) if base in pool.vdis else ()
    for ref in (base, *children) if len(children) == 2 else ():
        if children_of(pool, VdiRef(ref)):
            _forget_retry(pool, VdiRef(ref))


def _forget_retry(pool: Pool, ref: VdiRef) -> None:
    """Clear an image's record of failed merges (`merge_retry`).

    This is called after the image's chain has changed.
    """
    image = pool.vdis.get(ref)
    if image is not None and image.merge_retry is not None:
        pool.put(with_changes(image, merge_retry=None))


def _end_merge_pause(pool: Pool, gone: Vdi) -> None:
    """Clear the retry delay of interrupted merges in the backing images of the disk `gone`.

    The disk's deletion has finished, so the merges can resume immediately.
    """
    for image in layers_of(pool, gone)[1:]:
        if (retry := image.merge_retry) is not None and retry.is_interrupted:
            pool.put(with_changes(image, merge_retry=with_changes(retry, ended_at=EPOCH)))


@applies
def _(pool: Pool, event: ev.VdiChainMeasured, _recorded: RecordedEvent, vdi: Vdi) -> Touched:
    pool.put(with_changes(vdi, is_deep=event.is_deep))
    return []


@applies
def _(pool: Pool, event: ev.VdiMeasured, _recorded: RecordedEvent, vdi: Vdi) -> Touched:
    is_same = vdi.config.virtual_size == event.virtual_size
    measured = with_changes(
        vdi,
        config=with_changes(vdi.config, virtual_size=event.virtual_size),
        physical_utilisation=event.physical_utilisation,
        missing=event.missing,
        is_incomplete=vdi.is_incomplete and event.missing,
        is_pristine=vdi.is_pristine and is_same,
        content=event.content or vdi.content,
    )
    # The SR's virtual_allocation is the sum of its disks' sizes.
    return pool.put(measured) + ([] if is_same else [("SR", vdi.config.SR)])


# The VDI fields that move with the content when two disks are exchanged.
_CONTENT_FIELDS: Final = (
    *("location", "format", "physical_utilisation", "parent", "content"),
    *("missing", "is_incomplete", "is_pristine", "is_unverified", "chain_fault"),
)


@applies
def _(pool: Pool, event: ev.VdisSwapped, _recorded: RecordedEvent) -> Touched:
    vdi, other = pool.vdis.get(event.vdi), pool.vdis.get(event.other)
    if vdi is None or other is None:
        return []
    touched: Touched = []
    for one, of in ((vdi, other), (other, vdi)):
        content = {name: getattr(of, name) for name in _CONTENT_FIELDS}
        size = of.config.virtual_size
        config = with_changes(one.config, SR=of.config.SR, virtual_size=size)
        touched += pool.put(with_changes(one, config=config, **content))
        touched += touched_by_disk(pool, one.ref)
    names = {vdi.ref: other.ref, other.ref: vdi.ref}
    for pbd in [
        pbd for pbd in pool.pbds.values() if not names.keys().isdisjoint(pbd.maybe_built_on)
    ]:
        built_on = tuple(sorted(names.get(ref, ref) for ref in pbd.maybe_built_on))
        pool.put(with_changes(pbd, maybe_built_on=built_on))
    return touched


@applies
def _(pool: Pool, event: ev.VdiDestroyed | ev.VdiForgotten, _recorded: RecordedEvent) -> Touched:
    # A large SR is forgotten disk by disk. A user who forgets an accessible disk loses no data.
    vdi = pool.vdis.get(event.vdi) if isinstance(event, ev.VdiForgotten) else None
    return _drop_vdi(pool, event.vdi, is_lost=vdi is not None and is_out_of_reach(pool, vdi))


def _drop_vdi(pool: Pool, ref: VdiRef, *, is_lost: bool) -> Touched:
    """Delete a disk, its crash dump and its VBDs. CD drives are emptied instead of deleted.

    A VM's `suspend_VDI` that refers to it is cleared, and interrupted merges of its backing images
    may resume. A snapshot remembers the loss, for its reverts. With `is_lost`, the disk also
    stays in the `lost_disks` of its VMs. An unknown disk is ignored.
    """
    deleted = pool.vdis.get(ref)
    if deleted is None:
        return []
    _end_merge_pause(pool, deleted)
    touched = pool.drop("VDI", ref)
    mark_changed_during_scan(pool, deleted.config.SR, deleted.location)
    vm = pool.vms.get(deleted.image_of)
    if vm is not None and vm.suspend_VDI == ref:
        touched += pool.put(with_changes(vm, suspend_VDI=NULL_VDI))
    for vbd in vbds_of_vdi(pool, ref):
        if vbd.config.type is VbdType.CD:
            empty = with_changes(vbd.config, VDI=NULL_VDI, empty=True)
            touched += pool.put(with_changes(vbd, config=empty))
        else:
            touched += pool.drop("VBD", vbd.ref)
            if (owner := pool.vms.get(vbd.config.VM)) and owner.is_a_snapshot:
                lost = tuple(dict.fromkeys((*owner.lost_devices, vbd.config.userdevice)))
                pool.put(with_changes(owner, lost_devices=lost))
            _record_lost_drive(pool, vbd)
            touched += record_dropped_disk(pool, vbd, deleted, is_lost=is_lost)
    return touched


@applies
def _(pool: Pool, event: ev.VmDiskLossEnded, _recorded: RecordedEvent, vm: Vm) -> Touched:
    remaining = tuple(x for x in vm.lost_disks if x.userdevice not in event.userdevices)
    return pool.put(with_changes(vm, lost_disks=remaining))


def _record_lost_drive(pool: Pool, vbd: Vbd) -> None:
    """Set `lost_drive` if a saved guest has this deleted VBD."""
    owner = pool.vms.get(vbd.config.VM)
    if owner is not None and is_in_saved_guest(owner, vbd):
        pool.put(with_changes(owner, lost_drive=vbd.config.userdevice))


@applies
def _(pool: Pool, event: ev.VbdCreated, _recorded: RecordedEvent) -> Touched:
    """Store a VBD, and clear its disk's own scope.

    The disk now follows the VM's scope. Its former owner must not regain access to data that the
    VM writes.

    Release 0.2.0 let users attach the former copy of a migrated disk. It becomes an ordinary disk,
    which the pool does not delete. The disks of an arriving VM are still incomplete.
    """
    vdi = pool.vdis.get(event.config.VDI)
    if (
        vdi is not None
        and vdi.image_of != NULL_VM
        and not (vdi.is_incomplete or is_image_held(pool, vdi))
    ):
        pool.put(vdi := with_changes(vdi, image_of=NULL_VM))
    if vdi is not None and DISK_SCOPE.key in vdi.config.other_config:
        rest = {key: text for key, text in vdi.config.other_config.items() if key != DISK_SCOPE.key}
        pool.put(with_changes(vdi, config=with_changes(vdi.config, other_config=rest)))
    vm = pool.vms.get(event.config.VM)
    is_added = (vm is not None and is_subject_to_cleanup(vm)) and (
        event.config.type is not VbdType.DISK or event.is_added
    )
    vbd = Vbd(ref=event.vbd, uuid=event.uuid, config=event.config, is_added=is_added)
    return pool.put(vbd) + touched_if_protected(pool, vbd)


@applies
def _(pool: Pool, event: ev.VbdDestroyed, _recorded: RecordedEvent) -> Touched:
    """Delete a VBD, but not its disk. A checkpoint remembers the loss of its guest's drive."""
    vbd = pool.vbds.get(event.vbd)
    touched = touched_if_protected(pool, vbd)
    if vbd is not None:
        _record_lost_drive(pool, vbd)
    touched = pool.drop("VBD", event.vbd) + touched
    owner = pool.vms.get(vbd.config.VM) if vbd else None
    return touched + (refresh_vm(pool, owner) if owner and owner.lost_disks else [])


def attach_disks(pool: Pool, vm: VmRef) -> Touched:
    """Mark all VBDs of a VM's new domain as attached, and the writable disks as modified.

    Each VBD also gets its guest device name.
    """
    touched: Touched = []
    if not pool.linked_refs("VM.VBDs", vm):
        return touched
    names = device_names(pool, vm)
    for vbd in vbds_of_vm(pool, vm):
        touched += pool.put(with_changes(vbd, currently_attached=True, device=names[vbd.ref]))
        mark_written(pool, vbd)
        touched += touched_by_disk(pool, vbd.config.VDI)
    return touched


def set_device_names(
    pool: Pool, vm: VmRef, devices: dict[str, str], *, are_attached: bool
) -> Touched:
    """Set the guest device names of the VBDs in a suspended VM's memory image.

    Args:
        devices: the device name for each `userdevice`. Other VBDs are left unchanged.
        are_attached: the new `currently_attached`; false for a snapshot, which has the disks but
            does not use them. If true, the writable disks are also marked as modified.
    """
    touched: Touched = []
    for vbd in vbds_of_vm(pool, vm):
        device = devices.get(vbd.config.userdevice, "")
        if not device:
            continue
        touched += pool.put(with_changes(vbd, device=device, currently_attached=are_attached))
        if are_attached:
            mark_written(pool, vbd)
        touched += touched_by_disk(pool, vbd.config.VDI)
    return touched


def detach_disks(pool: Pool, vm: VmRef) -> Touched:
    """Mark the VBDs of a VM that lost its domain as detached, and clear their device names."""
    touched: Touched = []
    for ref in pool.linked_refs("VM.VBDs", vm):
        vbd = pool.vbds[VbdRef(ref)]
        if vbd.currently_attached:
            touched += pool.put(
                with_changes(vbd, currently_attached=False, device="", last_device=vbd.device)
            )
            touched += touched_by_disk(pool, vbd.config.VDI)
    return touched
