"""API methods of the class `SR`, and the sagas that destroy and scan an SR."""

import shlex
from contextlib import suppress
from itertools import islice
from typing import Annotated, Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.alerts import active_alert, alerts_of, resolve
from pool_master.core.rules.allowed.storage_operations import sr_operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.confirmed_losses import Confirmed, assert_confirmed, unconfirmed
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.host_conditions import reachable_hosts
from pool_master.core.rules.lookup import vdi_of
from pool_master.core.rules.names import has_text, sr_name
from pool_master.core.rules.sr_contents import contents_of, describe_content
from pool_master.core.rules.storage.disks import hosts_with_access
from pool_master.core.rules.storage.luns import assert_lun_unused, lun_access_error
from pool_master.core.rules.storage.sr_types import assert_holds_vm_disks
from pool_master.core.rules.storage.unknown_disks import (
    discovery_events,
    is_outdated,
    rebase_events,
    repeat_for_drafts,
)
from pool_master.core.schema.datamodel import (
    StringMap,
    command,
    operation,
    query,
    ref_to,
    set_of,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, StorageOperationRecord, StorageTask
from pool_master.core.storage.comparison import clear_chain_faults, compare_sr
from pool_master.core.storage.deletion import collect_unused_images
from pool_master.core.storage.disk_configs import storage_config
from pool_master.core.storage.isos import is_library, record_found_isos, record_missing_isos
from pool_master.core.storage.operations import (
    StorageSaga,
    accept_storage,
    choose_storage_host,
    record_sr_size,
    task_succeeded,
)
from pool_master.core.storage.reservation_keys import connected_hosts
from pool_master.core.storage.suspend_images import delete_unused_memory_images, is_unwritten
from shared.alerts import catalog
from shared.limits.ranges import INT64_RANGE
from shared.protocol.messages import HostAction
from shared.protocol.storage import DetachStorage, ScanStorage, StorageObservation
from shared.storage.luns import LUN_ERRORS
from shared.storage.sr_types import SR_TYPES, type_named
from shared.xenapi.enums import MessageClass, Role, StorageOperation
from shared.xenapi.errors import (
    HostOffline,
    SrBusy,
    SrHasManyImages,
    SrRolledBack,
    XenApiError,
)
from shared.xenapi.refs import (
    PbdRef,
    SrRef,
    VdiRef,
    derive,
    derive_ref,
)

# The most images that one decision removes from the pool's state.
FORGOTTEN_IMAGES_MAX: Final = 1_000


def guard_sr(pool: Pool, sr: Sr, kind: StorageOperation) -> None:
    """Raise a XenAPI error if the operation is not currently allowed on the SR."""
    if error := sr_operation_error(pool, sr, kind):
        raise error


def guard_new_disk(pool: Pool, sr: Sr) -> None:
    """Raise a XenAPI error if a VM disk cannot currently be created in the SR."""
    assert_holds_vm_disks(pool, sr.ref)
    guard_sr(pool, sr, StorageOperation.VDI_CREATE)


@call(query, returns=set_of(ref_to("SR")))
def get_for_new_disks(pool: Pool, CDs: tuple[VdiRef, ...] = ()) -> list[SrRef]:
    """vmpool extension: return the SRs in which the disks of a new VM can be created now.

    A live host must have access to the SR, and to all of the VDIs in `CDs`.
    """
    return srs_for_new_disk(pool, [vdi_of(pool, ref).config.SR for ref in CDs])


def srs_for_new_disk(pool: Pool, beside: list[SrRef]) -> list[SrRef]:
    """Return the SRs that pass `guard_new_disk`, and share a live host with the SRs `beside`."""
    found = []
    for sr in pool.srs.values():
        with suppress(XenApiError):
            guard_new_disk(pool, sr)
            found += [sr.ref] if hosts_with_access(pool, [*beside, sr.ref]) else []
    return found


def created_sr(context: Context) -> SrRef:
    """Return the reference of the SR that this call creates."""
    return SrRef(derive_ref(context.command_id, "SR"))


@call(
    operation,
    role=Role.POOL_OPERATOR,
    result=created_sr,
    errors=("SR_BACKEND_FAILURE", *LUN_ERRORS),
)
def create(
    pool: Pool,
    context: Context,
    host: Host,
    *,
    device_config: StringMap,
    physical_size: Annotated[int, INT64_RANGE],
    name_label: str,
    name_description: str,
    type: str,
    content_type: str,
    shared: bool,
    sm_config: StringMap,
    prefer: bool = False,
) -> list[ev.Event]:
    """Create an SR and plug it on this host, or on every live host if it is shared.

    Type "file" is a directory on a host (device_config: location), which is created if it is
    missing. Type "nfs" is a share that each host mounts (device_config: server and serverpath), or
    a directory that all hosts have mounted under the same path (location). Type "rbd" is a pool of
    a Ceph cluster, and is always shared (device_config: hosts, pool, and for cephx also user and
    key, which the PBDs show as key_secret). Type "lvm" is a volume group on one host
    (device_config: vg, or device to create the group, or both). Disks of the type rbd are raw.
    Type "iso" is a directory, or an NFS share given as SERVER:/PATH (device_config: location),
    whose .iso files can be inserted into the CD drives of VMs.

    Types "lvmoiscsi" (device_config: target, targetIQN, SCSIid, and optionally port, chapuser and
    chappassword) and "lvmohba" (device_config: SCSIid) are volume groups on a LUN that all hosts
    share. A LUN that holds data is refused, unless the key erase has the LUN's SCSI id. The PBDs
    have chappassword_secret instead of the password. `physical_size` is ignored, because the host
    measures the size. An unknown type is SR_UNKNOWN_DRIVER.

    With `prefer`, a vmpool extension, a shared SR for disks becomes the pool's default SR, unless
    that is shared already. Only VMs on shared storage can restart on any host.
    """
    kind = type_named(type)
    if "device" in kind.device_config and "device" in device_config:
        # XenServer's clients give only the device, so name the volume group as XenServer does.
        group = f"VG_XenStorage-{derive(context.command_id, 'SR')}"
        device_config = {"vg": group, **device_config}
    kind.parse(device_config).validate()
    is_shared = shared if kind.is_shared is None else kind.is_shared
    if not pool.is_reachable(host.ref):
        raise HostOffline(host.ref)
    if error := lun_access_error(pool, host, kind):
        raise error
    if kind.transport is not None:
        assert_lun_unused(pool, device_config)
    arguments = args.NewSr(
        name_label=name_label,
        name_description=name_description,
        type=type,
        content_type=content_type,
        shared=is_shared,
        device_config=device_config,
        sm_config=sm_config,
        replaces_local_default=prefer and is_shared and not kind.has_isos,
    )
    sr = created_sr(context)
    return [accept_storage(context, StorageTask.ATTACH, host=host.ref, sr=sr, arguments=arguments)]


@call(command, role=Role.POOL_OPERATOR, waits=True)
def forget(pool: Pool, sr: Sr, confirmed: Confirmed = None) -> list[ev.Event]:
    """Remove the records of the SR and its disks, but leave their data on the storage.

    All PBDs must be unplugged. SR.preview_forget names the VMs and snapshots that lose disks.
    `confirmed` is a vmpool extension: the IDs from that preview. The call is refused if any other
    object would be lost. A plugged PBD is SR_HAS_PBD. The call fails with OPERATION_NOT_ALLOWED if
    the SR holds the TPM state of a VM that has no disk there.

    Thousands of disks are removed in batches. If the call fails meanwhile, repeat it, or scan the
    SR to restore the records of the disks.
    """
    guard_sr(pool, sr, StorageOperation.FORGET)
    if confirmed is not None:
        assert_losses_confirmed(pool, sr, confirmed)
    if len(pool.linked_refs("SR.VDIs", sr.ref)) > FORGOTTEN_IMAGES_MAX:
        raise SrHasManyImages(sr.ref)
    return [sev.SrForgotten(sr=sr.ref)]


@call(query)
def preview_forget(pool: Pool, sr: Sr, confirmed: tuple[str, ...] = ()) -> tuple[StringMap, ...]:
    """vmpool extension: return everything that the pool would lose with SR.forget.

    Each entry has a `kind` (vm, template, snapshot, tpm, memory, disk, replica, working_snapshot or
    iso), the `ref` of the VM or VDI, a `text` that names the object, and an `id` that confirms its
    loss. Entries whose IDs are in `confirmed` are omitted. If deletion protection forbids a loss,
    `blocker` says so. The pool's default SR has a last entry of the kind `default`, with an empty ID.
    """
    losses = [describe_content(pool, x) for x in contents_of(pool, [sr.ref])]
    if sr.ref == pool.record.default_SR:
        text = "its default SR, so new disks need an explicit SR until you choose another default"
        losses.append({"kind": "default", "ref": sr.ref, "text": text, "id": ""})
    return unconfirmed(losses, confirmed)


def assert_losses_confirmed(pool: Pool, sr: Sr, confirmed: tuple[str, ...]) -> None:
    """Raise OperationNotAllowed if forgetting the SR would lose more than the confirmed objects."""
    assert_confirmed(preview_forget(pool, sr), confirmed, f"{sr_name(pool, sr)} was not forgotten")


def forget_some_images(pool: Pool, ref: SrRef) -> list[ev.Event]:
    """Return the next batch of events for an SR that is too large to forget in one step, if any."""
    sr, images = pool.srs.get(ref), pool.linked_refs("SR.VDIs", ref)
    if sr is None or len(images) <= FORGOTTEN_IMAGES_MAX:
        return []
    guard_sr(pool, sr, StorageOperation.FORGET)
    leaves = (x for x in reversed(images) if not pool.linked_refs("VDI.children", x))
    return [sev.VdiForgotten(vdi=VdiRef(x)) for x in islice(leaves, FORGOTTEN_IMAGES_MAX)]


@call(operation, role=Role.POOL_OPERATOR, errors=("SR_BACKEND_FAILURE",))
def destroy(pool: Pool, context: Context, sr: Sr) -> list[ev.Event]:
    """Destroy the SR, both in the pool and on the storage.

    The SR must have no disks, and all PBDs must be unplugged. Otherwise the error is SR_NOT_EMPTY
    or SR_HAS_PBD. On a shared LUN, the other hosts must have disconnected or be confirmed to be
    off, because their writes could damage the LUN's next content.
    """
    # A host that has a PBD for the SR executes the operation.
    guard_sr(pool, sr, StorageOperation.DESTROY)
    pbds = [pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr.ref)]
    hosts = reachable_hosts(pool, (x.host for x in pbds), [sr.ref])
    connected = connected_hosts(pool, sr.uuid)
    host = next((x for x in hosts if x in connected), hosts[0])
    if other := next((x for x in connected if x != host), None):
        name = pool.hosts[other].name_label
        raise SrBusy(
            f"{name} may still write to the LUN of the SR {sr_name(pool, sr)}. If the host is live, plug "
            f"and unplug its PBD. Otherwise, switch it off and run `vmpool host declare-dead {shlex.quote(name)}`"
        )
    return [accept_storage(context, StorageTask.FORGET, host=host, sr=sr.ref)]


@call(operation, role=Role.VM_POWER_ADMIN)
def scan(pool: Pool, context: Context, sr: Sr) -> list[ev.Event]:
    """Scan the SR, create VDIs for unknown disks, and mark the VDIs that are missing.

    Disks are recognised by their names, UUID.qcow2 or UUID.raw. A base image is recorded together
    with its children. A disk is ignored if it refers to files outside its SR or its base image is
    missing.
    """
    guard_sr(pool, sr, StorageOperation.SCAN)
    host = choose_storage_host(pool, sr.ref, context)
    return [accept_storage(context, StorageTask.SCAN, host=host, sr=sr.ref)]


@call(operation, role=Role.POOL_OPERATOR)
def update(pool: Pool, context: Context, sr: Sr) -> list[ev.Event]:
    """Refresh the fields on the SR object."""
    return scan(pool, context, sr)


@call(query)
def get_supported_types() -> tuple[str, ...]:
    """Return a set of all the SR types supported by the system."""
    return tuple(SR_TYPES)


@call(command, role=Role.POOL_OPERATOR)
def set_name_label(sr: Sr, value: str) -> list[ev.Event]:
    """Set the SR's name."""
    return [ev.FieldSet(object_class="SR", ref=sr.ref, field="name_label", value=value)]


@call(command, role=Role.POOL_OPERATOR)
def set_name_description(sr: Sr, value: str) -> list[ev.Event]:
    """Set the SR's description."""
    return [ev.FieldSet(object_class="SR", ref=sr.ref, field="name_description", value=value)]


# --- destroying an SR


def _destroy_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    storage = storage_config(pool, operation.sr, operation.host)
    return None if storage is None else DetachStorage(storage=storage, is_final=True)


DESTROY_SR: Final = StorageSaga(
    steps=(_destroy_action,),
    on_success=lambda _pool, operation, *_: [
        sev.SrForgotten(sr=operation.sr),
        task_succeeded(operation),
    ],
)


# --- scanning an SR

# More changes would not fit into a log record. The next scan records them.
CHANGES_PER_SCAN_MAX: Final = 10_000
SKIPPED_NAMED_MAX: Final = 10
NAME_CHARACTERS_MAX: Final = 255


def scan_action(pool: Pool, operation: StorageOperationRecord) -> HostAction | None:
    """Return the host action that lists the disks of an SR, or None without a PBD."""
    storage = storage_config(pool, operation.sr, operation.host)
    return None if storage is None else ScanStorage(storage=storage)


def _on_scanned(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation, context: Context
) -> list[ev.Event]:
    """Return the events that reconcile the VDIs with a scan and collect unused images.

    They also update the SR's size and end the task. If the scan skipped images, an alert reports
    that and no base image is collected. For an ISO library, only the ISO files are reconciled.
    After a pool restore, comparison.py handles the result instead.
    """
    sizes = record_sr_size(pool, operation, observed)
    if is_library(pool, operation):
        isos = record_found_isos(pool, operation.sr, observed.disks, context.command_id)
        return [
            *sizes,
            *isos,
            *record_missing_isos(pool, operation.sr, observed.disks),
            task_succeeded(operation),
        ]
    sr = pool.srs.get(operation.sr)
    if sr is not None and sr.rollback is not None:  # An agent of 0.3.0 scans it nevertheless.
        error = tuple(SrRolledBack(sr.ref).description)
        return [ev.TaskFailed(task=operation.task, error_info=error)]
    repetition = repeat_for_drafts(pool, operation, observed)
    if sr is not None and sr.comparison is not None:
        return [*sizes, *compare_sr(pool, sr, operation, observed), *repetition]
    new = discovery_events(pool, operation, observed)[:CHANGES_PER_SCAN_MAX]
    return [
        *sizes,
        *_record_disk_sizes(pool, operation, observed)[: CHANGES_PER_SCAN_MAX - len(new)],
        *new,
        *rebase_events(pool, operation.sr, observed, new),
        *clear_chain_faults(pool, operation.sr, observed),
        task_succeeded(operation),
        *delete_unused_memory_images(pool, operation.identity),
        # Any image may be the base of a skipped image.
        *([] if observed.skipped else collect_unused_images(pool, operation, observed)),
        *_skipped_alert(pool, operation, observed),
        *repetition,
    ]


def _skipped_alert(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation
) -> list[ev.Event]:
    """Return an alert about the images that a scan skipped, unless it repeats the last one.

    An alert about other images is resolved. Images that were created or deleted during the scan do
    not count.
    """
    skipped = [name for name in observed.skipped if not is_outdated(operation, name)]
    if (sr := pool.srs.get(operation.sr)) is None:
        return []
    resolved = resolve(alerts_of(pool, catalog.SR_SCAN_INCOMPLETE, sr.uuid))
    if not skipped:
        return resolved
    names = join_truncated([name[:NAME_CHARACTERS_MAX] for name in skipped], SKIPPED_NAMED_MAX)
    body = (
        f"The scan of the SR {sr_name(pool, sr)} could not read {names}. The other images were "
        "scanned, but unused base images were not deleted. Repair or remove these images, and "
        "scan the SR again."
    )
    last = active_alert(pool, catalog.SR_SCAN_INCOMPLETE, sr.uuid)
    if last is not None and has_text(pool, last, body):
        return []
    identity, cls = f"{operation.identity}/skipped", MessageClass.SR
    return [
        *resolved,
        new_alert_event(identity, catalog.SR_SCAN_INCOMPLETE, body, cls=cls, obj_uuid=sr.uuid),
    ]


def _record_disk_sizes(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation
) -> list[ev.Event]:
    """Return the events that update the sizes and the `missing` flag of the SR's VDIs.

    An incomplete VDI counts as missing. VDIs that may be unwritten (`is_unwritten`), or were
    created or deleted during the scan, are skipped.
    """
    disks = {disk.location: disk for disk in observed.disks}
    events: list[ev.Event] = []
    for ref in pool.linked_refs("SR.VDIs", operation.sr):
        vdi = pool.vdis[VdiRef(ref)]
        if is_unwritten(pool, vdi) or is_outdated(operation, vdi.location):
            continue
        disk = disks.get(vdi.location)
        size = vdi.config.virtual_size if disk is None else disk.virtual_size
        used = vdi.physical_utilisation if disk is None else disk.physical_utilisation
        is_missing = disk is None or vdi.is_incomplete
        if (size, used, is_missing) != (
            vdi.config.virtual_size,
            vdi.physical_utilisation,
            vdi.missing,
        ):
            events.append(
                sev.VdiMeasured(
                    vdi=vdi.ref, virtual_size=size, physical_utilisation=used, missing=is_missing
                )
            )
    return events


SCAN: Final = StorageSaga(steps=(scan_action,), on_success=_on_scanned)
