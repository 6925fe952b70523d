"""SR.relocate, which gives an SR a new server address or path.

Problem: the new location may be a copy. No disk lock or reservation protects a disk whose two
copies are both in use.

Mechanism: one storage operation unplugs all PBDs, lets each live host release the old location, and
lets one host inspect the new location. One log record then changes all PBDs, and schedules their
plugs. After a failure, the old location is plugged again.

Safety: the call is refused while a guest or an operation could use the SR, and no PBD can be
plugged until it has ended. Commands name the location, so a host that was down uses the new one.
rules/storage/relocated.py covers the directories that hosts use without a command.

Hosts never contact an old NFS server. They unmount it lazily, and abandon plugs and scans, but no
write. Backing files have relative names, and a resume replaces the saved paths. The agents'
configuration follows `pool.relocated_directories`, and the leader refuses a host that still reports
a former directory.

See docs/design/storage.md#relocation.
"""

import shlex
from collections.abc import Collection, Iterator
from posixpath import dirname
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.hardware.vtpms import find_vtpm_sr, vtpm_sr_of
from pool_master.core.rules.host_conditions import is_stalled, storage_usage
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.storage.disks import pbd_of, srs_of_vm
from pool_master.core.rules.storage.generations import describe_loss, generation_of, parse_stamp
from pool_master.core.rules.storage.luns import lun_access_error
from pool_master.core.rules.storage.relocated import (
    outdated_configuration,
    set_relocated_directories,
)
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import StringMap, operation
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, StorageOperationRecord, StorageTask
from pool_master.core.state.vm import Vm
from pool_master.core.storage.moved_targets import assert_targets_can_move, moved_targets
from pool_master.core.storage.operations import (
    StorageSaga,
    accept_storage,
    fail_host_offline,
    task_succeeded,
)
from pool_master.core.storage.reservation_keys import connected_hosts
from pool_master.core.storage.sr_locations import (
    current_config,
    is_configured,
    new_device_configs,
    pbds_of,
)
from pool_master.core.storage.suspend_images import is_unwritten
from shared.protocol.codec import EPOCH
from shared.protocol.messages import HostAction
from shared.protocol.sr_generations import GENERATIONS_CAPABILITY
from shared.protocol.storage import (
    InspectStorage,
    ReleaseStorage,
    StorageConfig,
    StorageObservation,
)
from shared.protocol.vtpm import VTPM_STATE
from shared.storage.luns import LUN_ERRORS
from shared.xenapi.enums import PowerState, Role, VdiType
from shared.xenapi.errors import (
    HostOffline,
    OperationNotAllowed,
    OtherOperationInProgress,
    TaskCancelled,
    XenApiError,
)
from shared.xenapi.refs import NULL_HOST, HostRef, PbdRef, SrRef, VdiRef, derive, derive_ref

NAMES_MAX: Final = 10
# These operations change no disk, and never end if the old server is gone.
_SUPERSEDED: Final = (StorageTask.ATTACH, StorageTask.DETACH, StorageTask.SCAN)


@call(operation, role=Role.POOL_OPERATOR, errors=("SR_BACKEND_FAILURE", *LUN_ERRORS))
def relocate(
    pool: Pool,
    context: Context,
    sr: Sr,
    *,
    device_config: StringMap,
    allow_missing: bool = False,
    allow_older: bool = False,
) -> list[ev.Event]:
    """vmpool extension: give the SR a new server address or path on all hosts. No data is copied.

    `device_config` has the keys of SR.create. Shared SRs on the same NFS share move together, and
    keep their subdirectories. So do the targets of backup schedules there.

    The call is refused while a guest could use the old location. It checks the SR's marker, its
    generation unless `allow_older` is set, and the images of a current copy unless `allow_missing` is set. An older copy
    stays blocked until SR.accept_rollback. The hosts plug the SR in the background.

    The call changes the `device_config` of all PBDs (docs/design/storage.md#relocation). A CHAP
    password or Ceph key must be given again. Pending plugs, unplugs and scans of a directory are
    cancelled, and the hosts plug the SR after the task has ended. The types `lvm` and `lvmohba` are
    SR_OPERATION_NOT_SUPPORTED. The refusals above are OPERATION_NOT_ALLOWED.
    """
    configs = new_device_configs(pool, sr, device_config)
    pbds = [pbd for ref in configs for pbd in pbds_of(pool, ref)]
    superseded = _superseded_operations(pool, configs)
    if error := _usage_error(pool, configs):
        raise error
    assert_targets_can_move(pool, configs)
    hosts, plugging = _live_hosts(pool, sr), {(x.host, x.sr) for x in superseded}
    plugged = tuple(
        x.ref
        for x in pbds
        if x.currently_attached or x.plug_due != EPOCH or (x.host, x.SR) in plugging
    )
    arguments = args.NewLocation(
        device_configs=configs,
        hosts=hosts,
        plugged=plugged,
        allow_missing=allow_missing,
        allow_older=allow_older,
    )
    directories = [current_config(pool, x).location for x in configs if is_configured(pool, x)]
    _assert_no_suspended_kernel(pool, directories)
    relocated = {**pool.record.relocated_directories, **{x: x for x in directories}}
    return [
        *(_failure(each, TaskCancelled(each.task)) for each in superseded),
        *(sev.PbdDetached(pbd=ref) for ref in plugged),
        *set_relocated_directories(pool, relocated),
        accept_storage(
            context, StorageTask.RELOCATE, host=hosts[0], sr=sr.ref, arguments=arguments
        ),
    ]


def _assert_no_suspended_kernel(pool: Pool, directories: list[str]) -> None:
    """Refuse to move the files for direct kernel boots while a memory image has their old path."""
    old = tuple(f"{dirname(directory)}/kernel/" for directory in directories)
    names = [
        vm.config.name_label
        for vm in pool.vms.values()
        if vm.power_state is PowerState.SUSPENDED and not vm.is_a_snapshot
        if vm.config.PV_kernel.startswith(old) or vm.config.PV_ramdisk.startswith(old)
    ]
    if names:
        raise OperationNotAllowed(
            f"{join_truncated(names, NAMES_MAX)} could not resume with a kernel at another path; "
            "resume these VMs, and shut them down"
        )


def _live_hosts(pool: Pool, sr: Sr) -> tuple[HostRef, ...]:
    """Return the hosts that release the old location. The last one inspects the new location."""
    pbds = pbds_of(pool, sr.ref)
    live = [pbd for pbd in pbds if pool.is_reachable(pbd.host)]
    if not live:
        raise HostOffline(pbds[0].host)
    for pbd in live:
        host = pool.hosts[pbd.host]
        if host.is_unresponsive:
            raise HostOffline(host.ref)
        if reason := outdated_configuration(pool, pbd):
            raise OperationNotAllowed(reason)
    kind = type_of(sr)
    live.sort(
        key=lambda x: (
            GENERATIONS_CAPABILITY in pool.hosts[x.host].capabilities,
            x.currently_attached,
            not lun_access_error(pool, pool.hosts[x.host], kind),
        )
    )
    return tuple(pbd.host for pbd in live)


def _superseded_operations(pool: Pool, srs: Collection[SrRef]) -> list[StorageOperationRecord]:
    """Return the operations on the SRs that the relocation ends. Any other one raises an error."""
    superseded = []
    for each in pool.in_flight(StorageOperationRecord).values():
        disks = (pool.vdis.get(x) for x in (each.vdi, *(new.source for new in each.new_disks)))
        sources = [vdi.config.SR for vdi in disks if vdi is not None]
        for sr in (pool.srs[ref] for ref in srs):
            if each.task not in sr.current_operations and sr.ref not in sources:
                continue
            if each.kind in _SUPERSEDED and type_of(sr).is_directory:
                superseded.append(each)
            elif is_stalled(pool, each.host, storage_usage(pool, [sr.ref])):
                raise OperationNotAllowed(
                    f"an operation on {pool.hosts[each.host].name_label} is waiting for the SR "
                    f"{sr_name(pool, sr)}; if the old server is gone, reboot that host"
                )
            else:
                busy = pool.srs[each.sr]
                raise OtherOperationInProgress("SR", busy.ref, busy.current_operations)
    return superseded


def _usage_error(pool: Pool, srs: Collection[SrRef]) -> XenApiError | None:
    """Return an error if a guest, or a host that cannot be asked, could use one of the SRs."""
    has_vtpm_directory = any(is_configured(pool, x) and type_of(pool.srs[x]).has_files for x in srs)

    def is_user(vm: Vm) -> bool:
        uuid = vtpm_sr_of(pool, vm)
        if vm.VTPMs and (find_vtpm_sr(pool, uuid) in srs if uuid else has_vtpm_directory):
            return True
        return any(sr in srs for sr in srs_of_vm(pool, vm.ref))

    if users := sorted({vm.config.name_label for vm in _active_vms(pool) if is_user(vm)}):
        return OperationNotAllowed(
            f"{join_truncated(users, NAMES_MAX)} could still use a disk, a CD or TPM state at the "
            "old location; shut these VMs down. If their host is offline, switch it off and run "
            "`vmpool host declare-dead`"
        )
    connected = [host for sr in srs for host in connected_hosts(pool, pool.srs[sr].uuid)]
    # A restored pool does not know the guests of an unconfirmed host.
    for host in (*connected, *pool.unconfirmed_hosts):
        if host in pool.unconfirmed_hosts or not pool.is_reachable(host):
            name = pool.hosts[host].name_label
            return OperationNotAllowed(
                f"{name} could still write to the old location; wait until it is live, or switch "
                f"it off and run `vmpool host declare-dead {shlex.quote(name)}`"
            )
    return None


def _active_vms(pool: Pool) -> Iterator[Vm]:
    """Yield the VMs that have an operation, or may have a domain on any host."""
    yield from (x for x in pool.vms.values() if x.resident_on != NULL_HOST or x.current_operations)
    for host in pool.hosts.values():
        yield from (pool.vms[ref] for ref in host.survivors if ref in pool.vms)
    for stale in pool.stale_domains.values():
        is_domain = stale.incarnation != VTPM_STATE and pool.may_run_guests(stale.host)
        if is_domain and (vm := pool.vm_of_uuid(stale.vm_uuid)):
            yield vm


# --- the steps: each host releases each SR, and then the last host inspects each SR


def _arguments(relocation: StorageOperationRecord) -> args.NewLocation:
    assert isinstance(relocation.arguments, args.NewLocation)
    return relocation.arguments


def _action(pool: Pool, relocation: StorageOperationRecord) -> HostAction:
    arguments = _arguments(relocation)
    sr = pool.srs[arguments.sr_at(relocation.step)]

    def storage(config: StringMap) -> StorageConfig:
        return StorageConfig(sr_uuid=sr.uuid, type=sr.type, shared=sr.shared, device_config=config)

    if relocation.step >= arguments.release_steps:
        return InspectStorage(storage=storage(arguments.device_configs[sr.ref]))
    pbd = pbd_of(pool, sr.ref, relocation.host)
    return ReleaseStorage(
        storage=storage(pbd.device_config if pbd else current_config(pool, sr.ref).values)
    )


def _on_step_done(
    pool: Pool, relocation: StorageOperationRecord, observed: StorageObservation, _context: Context
) -> list[ev.Event]:
    arguments, step = _arguments(relocation), relocation.step + 1
    count = len(arguments.device_configs)
    host = arguments.hosts[min(step // count, len(arguments.hosts) - 1)]
    error: XenApiError | None = None if pool.is_reachable(host) else HostOffline(host)
    if relocation.step >= arguments.release_steps:
        # A host may have returned with a guest meanwhile.
        error = error or _usage_error(pool, arguments.device_configs)
        error = error or _copy_error(pool, pool.srs[arguments.sr_at(step - 1)], observed, arguments)
    if error:
        return [*_roll_back(pool, relocation), _failure(relocation, error)]
    if step == arguments.release_steps + count:
        return [*_switch(pool, relocation), task_succeeded(relocation)]
    task, vdi = relocation.task, relocation.vdi
    return [sev.StorageOperationAdvanced(task=task, step=step, vdi=vdi, host=host)]


def _copy_error(
    pool: Pool, sr: Sr, observed: StorageObservation, arguments: args.NewLocation
) -> XenApiError | None:
    """Return an error if the new location has an older or incomplete copy that is not allowed."""
    stamp = parse_stamp(observed.generation or "")
    if observed.generation is None or stamp.number >= generation_of(pool, sr.uuid).number:
        return None if arguments.allow_missing else _image_error(pool, sr, observed)
    if arguments.allow_older:
        return None  # The plug blocks the SR, and its acceptance compares the images.
    return OperationNotAllowed(
        f"the new location has an older copy of {sr_name(pool, sr)}. "
        f"{describe_loss(pool, sr.uuid, stamp.issued_at)} Copy the SR again, for example with "
        "`rsync -aHS --delete`, or accept this loss (`vmpool sr relocate --allow-older`)"
    )


def _image_error(pool: Pool, sr: Sr, observed: StorageObservation) -> XenApiError | None:
    """Return an error if an image is missing, is too small, or lacks its backing file."""
    if sr.comparison is not None:
        return None  # The records are older than the storage, and are compared with it later (I47).
    images, faulty = {disk.location: disk for disk in observed.disks}, []
    for vdi in (pool.vdis[VdiRef(ref)] for ref in pool.linked_refs("SR.VDIs", sr.ref)):
        if vdi.missing or is_unwritten(pool, vdi):
            continue
        if (image := images.get(vdi.location)) is None:
            # An interrupted merge may have deleted a base image that no image refers to.
            is_faulty = vdi.managed
        else:
            is_disk = vdi.managed and vdi.config.type in {VdiType.USER, VdiType.SYSTEM}
            is_faulty = is_disk and image.virtual_size < vdi.config.virtual_size
            is_faulty |= bool(image.backing) and image.backing not in images
        if is_faulty:
            faulty.append(f"{vdi.config.name_label} ({vdi.location})")
    if not faulty:
        return None
    return OperationNotAllowed(
        f"these images of {sr_name(pool, sr)} are missing or incomplete at the new location: "
        f"{join_truncated(faulty, NAMES_MAX)}; complete the copy, or allow missing images "
        "(`vmpool sr relocate --allow-missing`)"
    )


def _switch(pool: Pool, relocation: StorageOperationRecord) -> list[ev.Event]:
    """Return the events that give all PBDs the new location, and schedule their plugs."""
    events: list[ev.Event] = [*moved_targets(pool, _arguments(relocation).device_configs)]
    moved, relocated = {}, pool.record.relocated_directories
    for ref, config in _arguments(relocation).device_configs.items():
        sr = pool.srs[ref]
        moved[current_config(pool, ref).location] = type_of(sr).parse(config, sr.uuid).location
        for host in pool.hosts:
            if known := pbd_of(pool, ref, host):
                pbd, field = known.ref, "device_config"
                events.append(ev.FieldSet(object_class="PBD", ref=pbd, field=field, value=config))
            elif sr.shared:  # The host may have joined during the operation.
                seed = relocation.identity, f"PBD/{ref}/{host}"
                pbd, uuid = PbdRef(derive_ref(*seed)), derive(*seed)
                events.append(
                    sev.PbdCreated(pbd=pbd, uuid=uuid, host=host, sr=ref, device_config=config)
                )
            else:
                continue
            events.append(sev.PbdPlugScheduled(pbd=pbd))
    roots = {dirname(old): dirname(new) for old, new in moved.items() if old in relocated}
    for old, new in roots.items():
        events += _move_kernels(pool, f"{old}/kernel/", f"{new}/kernel/")
    entries = {x: moved.get(to, to) for x, to in relocated.items() if x not in moved.values()}
    return [*events, *set_relocated_directories(pool, entries)]


def _move_kernels(pool: Pool, old: str, new: str) -> list[ev.Event]:
    """Return the events that change the directory of the files for direct kernel boots."""
    return [
        ev.FieldSet(object_class="VM", ref=vm.ref, field=field, value=new + path.removeprefix(old))
        for vm in pool.vms.values()
        for field, path in (
            ("PV_kernel", vm.config.PV_kernel),
            ("PV_ramdisk", vm.config.PV_ramdisk),
        )
        if path.startswith(old)
    ]


def _roll_back(pool: Pool, relocation: StorageOperationRecord, *_: object) -> list[ev.Event]:
    """Return the events that plug the old location again."""
    arguments, relocated = _arguments(relocation), pool.record.relocated_directories
    kept = {current_config(pool, sr).location for sr in arguments.device_configs}
    return [
        *(sev.PbdPlugScheduled(pbd=ref) for ref in arguments.plugged if ref in pool.pbds),
        *set_relocated_directories(pool, {x: to for x, to in relocated.items() if x not in kept}),
    ]


def _failure(failed: StorageOperationRecord, error: XenApiError) -> ev.TaskFailed:
    return ev.TaskFailed(task=failed.task, error_info=tuple(error.description))


RELOCATE: Final = StorageSaga(
    steps=(_action,),
    on_success=_on_step_done,
    on_failure=_roll_back,
    on_host_lost=lambda pool, lost: [*_roll_back(pool, lost), *fail_host_offline(pool, lost)],
)
