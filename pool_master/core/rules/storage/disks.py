"""Queries about disks: the disks of a VM, the users of a disk, disk chains and SR access.

These pure functions are shared by the deciders, the reconciler and `apply`, so that the commands to
hosts, the recorded attachments and the refusals always agree.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from pool_master.core.rules.host_conditions import reachable_hosts
from pool_master.core.rules.storage.generations import rollback_error
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.schema.marshal import INT64
from pool_master.core.state import arguments as args
from pool_master.core.state.derived import Index, cached
from pool_master.core.state.foreign_keys import INDEXED_LINKS
from pool_master.core.state.move import Move
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import (
    MERGES,
    Pbd,
    Sr,
    StorageOperationRecord,
    StorageTask,
    Vbd,
    Vdi,
)
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.storage.disk_names import drive_letters
from shared.xenapi.enums import OnBoot, PowerState, VbdMode, VbdType, VdiType, VmOperation
from shared.xenapi.errors import (
    OperationNotAllowed,
    OtherOperationInProgress,
    VdiIncompatibleType,
    VdiInUse,
    VdiMissing,
    VdiNotAvailable,
    VdiReadonly,
    XenApiError,
)
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_VDI,
    NULL_VM,
    HostRef,
    PbdRef,
    SrRef,
    TaskRef,
    VbdRef,
    VdiRef,
    VmRef,
)

_BOOTING: Final = operations_with(Trait.BOOTS)
# The device numbers are "0" to "254".
DISKS_MAX: Final = 255
# A clone or snapshot of a disk with this many images is a full copy. Debian 13's libvirt cannot
# parse QEMU's description of a chain with more than 25 nodes. One node is reserved for the filter
# of a copy job, or for the overlay of a disk that is reset at boot.
LAYERS_MAX: Final = 24
# Links each disk that a move creates to the move's task.
MOVE_LINK: Final = "VDI.move"
_INTERRUPTED_PBDS: Final = Index[Pbd]("pbds", lambda pbd: bool(pbd.maybe_built_on) and pbd.SR)


def vbds_of_vm(pool: Pool, vm: VmRef) -> list[Vbd]:
    """Return a VM's VBDs in device order, which is the order of the disks in the guest."""
    vbds = [pool.vbds[VbdRef(ref)] for ref in pool.linked_refs("VM.VBDs", vm)]
    return sorted(vbds, key=lambda vbd: int(vbd.config.userdevice))


def vbds_of_vdi(pool: Pool, vdi: VdiRef) -> list[Vbd]:
    """Return the VBDs that refer to a disk, and the drives into which it is being inserted."""
    linked = dict.fromkeys(
        (*pool.linked_refs("VDI.VBDs", vdi), *pool.linked_refs("VDI.drives", vdi))
    )
    return [pool.vbds[VbdRef(ref)] for ref in linked if ref in pool.vbds]


def device_names(pool: Pool, vm: VmRef) -> dict[VbdRef, str]:
    """Return each VBD's guest device name: vda, vdb, ... for disks; hdc, hdd, sdc, ... for CDs.

    The letters follow the order of the VBDs, without gaps for unused `userdevice` numbers. A domain
    that is being adopted keeps its own names.
    """
    names, disks, drives, adopted = {}, 0, 0, _adopted_names(pool, vm)
    for vbd in vbds_of_vm(pool, vm):
        if name := adopted.get(vbd.config.userdevice):
            names[vbd.ref] = name
        elif vbd.appears_as_cd:
            # This matches the agent: the first two CD drives are on the second IDE channel, and
            # further drives are on SATA.
            names[vbd.ref] = (
                f"hd{drive_letters(drives + 2)}" if drives < 2 else f"sd{drive_letters(drives)}"
            )
            drives += 1
        else:
            names[vbd.ref] = f"vd{drive_letters(disks)}"
            disks += 1
    return names


def _adopted_names(pool: Pool, vm: VmRef) -> dict[str, str]:
    operations = pool.operations_of(pool.vms[vm]) if vm in pool.vms else ()
    arguments = (operation.arguments for operation in operations)
    return next((x.devices for x in arguments if isinstance(x, args.Adoption)), {})


def is_vbd_in_use(pool: Pool, vbd: Vbd) -> bool:
    """Return whether a guest uses the disk through this VBD, or may start to at any moment."""
    if vbd.currently_attached or pool.operations_on(vbd.ref):
        return True
    vm = pool.vms.get(vbd.config.VM)
    return vm is not None and may_claim_disks(vm)


def may_claim_disks(vm: Vm) -> bool:
    """Return whether an operation in flight may start using all disks of the VM at any moment.

    That is the case while the VM is being booted or rebooted, and while a halted VM is migrated
    with `migrate_send`, which copies its disks.
    """
    kinds = vm.current_operations.values()
    is_leaving = vm.power_state is PowerState.HALTED and VmOperation.MIGRATE_SEND in kinds
    return is_leaving or any(kind in _BOOTING for kind in kinds)


def has_conflicting_user(pool: Pool, vdi: Vdi, *, for_vm: VmRef, writes: bool) -> bool:
    """Return whether another use of the disk prevents `for_vm` from attaching it (I17).

    A disk has either one writer or many readers, unless it is sharable. The VBDs of `for_vm` itself
    do not count. A VDI that a VM needs as a memory image or migration destination cannot be
    attached at all, nor can one that another VM is moving. `writes` is whether `for_vm` needs write
    access.
    """
    if is_image_held(pool, vdi):
        return True
    if vdi.config.sharable:
        others = (pool.vms[ref] for ref in _writers_of(pool, vdi.ref) if ref != for_vm)
        return any(_is_moving(x, vdi.ref) for vm in others for x in pool.operations_of(vm))
    users = (x.config.VM for x in users_of(pool, vdi)) if writes else _writers_of(pool, vdi.ref)
    return any(vm != for_vm for vm in users)


def _is_moving(operation: Operation, vdi: VdiRef) -> bool:
    """Return whether the operation copies the disk to another SR, in this pool or in another."""
    arguments = operation.arguments
    if isinstance(arguments, args.Outgoing):
        return vdi in arguments.srs and not arguments.is_check
    return vdi in moves_of(operation)


@cached
def _writers_of(pool: Pool, vdi: VdiRef) -> tuple[VmRef, ...]:
    """Return the VMs that may be writing to the disk. Thousands of readers of an ISO share this."""
    writable = (vbd for vbd in vbds_of_vdi(pool, vdi) if vbd.config.mode is VbdMode.RW)
    return tuple(vbd.config.VM for vbd in writable if is_vbd_in_use(pool, vbd))


def vms_of_vdi(pool: Pool, vdi: VdiRef) -> set[VmRef]:
    """Return the VMs, templates and snapshots that have a VBD for the disk, in any power state."""
    return {vbd.config.VM for vbd in vbds_of_vdi(pool, vdi)}


def users_of(pool: Pool, vdi: Vdi) -> list[Vbd]:
    """Return the VBDs through which guests use the disk, or may start to at any moment."""
    return [vbd for vbd in vbds_of_vdi(pool, vdi.ref) if is_vbd_in_use(pool, vbd)]


def writers_of(pool: Pool, vdi: Vdi) -> list[Vbd]:
    """Return the read-write VBDs through which guests use the disk, or may start to."""
    return [vbd for vbd in users_of(pool, vdi) if vbd.config.mode is VbdMode.RW]


def is_reset_for(vdi: Vdi, vbd: Vbd) -> bool:
    """Return whether writes through this VBD are discarded at the next boot (`on_boot` is reset)."""
    return vdi.on_boot is OnBoot.RESET and vbd.config.mode is VbdMode.RW


def is_suspended_and_idle(pool: Pool, vbd: Vbd) -> bool:
    """Return whether the VBD's VM is suspended and has no operation in flight."""
    vm = pool.vms.get(vbd.config.VM)
    return vm is not None and vm.power_state is PowerState.SUSPENDED and not vm.current_operations


def held_vdis_of(pool: Pool, vm: Vm) -> list[VdiRef]:
    """Return the VM's suspend VDI, if any, and the VDIs that its operations use exclusively."""
    named = [ref for operation in pool.operations_of(vm) for ref in vdis_held(operation)]
    return named if vm.suspend_VDI == NULL_VDI else [vm.suspend_VDI, *named]


# The argument types of the operations that can hold VDIs. Most operations have other types.
_HOLDING: Final = frozenset(
    {args.Suspend, args.Resume, args.Crash, args.Incoming, args.DiskMigration}
)


def vdis_held(operation: Operation) -> tuple[VdiRef, ...]:
    """Return the VDIs that an operation uses exclusively, although no guest has them attached.

    These are a memory image or crash dump, or the destination disks of a migration.
    """
    if type(operation.arguments) not in _HOLDING:
        return ()
    image = memory_image_of(operation)
    return destination_vdis(operation) if image == NULL_VDI else (image,)


def moves_of(operation: Operation) -> dict[VdiRef, VdiRef]:
    """Return the destination VDI for each source VDI of a storage migration; empty for others."""
    arguments = operation.arguments
    return arguments.vdis if isinstance(arguments, args.DiskMigration) else {}


def destination_vdis(operation: Operation) -> tuple[VdiRef, ...]:
    """Return the destination VDIs of a storage migration, or of a migration from another pool."""
    if isinstance(operation.arguments, args.Incoming):
        return operation.arguments.vdis
    return tuple(moves_of(operation).values())


def memory_image_of(operation: Operation) -> VdiRef:
    """Return the VDI that an operation writes guest memory to or reads it from, or NULL_VDI."""
    match operation.arguments:
        case args.Suspend(vdi=vdi) | args.Resume(vdi=vdi) | args.Crash(dump=vdi):
            return vdi
        case _:
            return NULL_VDI


def is_image_held(pool: Pool, vdi: Vdi) -> bool:
    """Return whether a VM still needs the VDI as a memory image or as a migration destination."""
    if vdi.is_temporary:
        return bool(pool.linked_refs(MOVE_LINK, vdi.ref))
    vm = pool.vms.get(vdi.image_of)
    return vm is not None and vdi.ref in held_vdis_of(pool, vm)


def leftover_error(vdi: Vdi) -> XenApiError | None:
    """Return the error for new data in a disk that the pool deletes automatically, or None."""
    if vdi.image_of == NULL_VM and not vdi.is_temporary:
        return None
    return OperationNotAllowed("the VDI is left over from an operation, and the pool deletes it")


def is_in_saved_guest(vm: Vm, vbd: Vbd) -> bool:
    """Return whether the VM is suspended or a checkpoint, and its saved guest has the VBD."""
    return vm.power_state is PowerState.SUSPENDED and bool(vbd.device)


def is_checkpoint_memory(pool: Pool, vdi: Vdi) -> bool:
    """Return whether the VDI is the memory image of a checkpoint.

    A checkpoint never runs, so backup tools may read its memory image.
    """
    vm = pool.vms.get(vdi.image_of)
    return vm is not None and vm.is_a_snapshot and vm.suspend_VDI == vdi.ref


def children_of(pool: Pool, vdi: VdiRef) -> tuple[str, ...]:
    """Return the references of the VDIs whose direct backing image is this VDI."""
    return pool.linked_refs("VDI.children", vdi)


def layers_of(pool: Pool, vdi: Vdi) -> list[Vdi]:
    """Return the disk chain: the VDI itself, followed by its backing images from top to bottom."""
    layers = [vdi]
    while (below := pool.vdis.get(layers[-1].parent)) is not None and below not in layers:
        layers.append(below)
    return layers


def backing_locations(pool: Pool, vdi: Vdi) -> tuple[str, ...]:
    """Return the locations of the disk's backing images, from top to bottom."""
    return tuple(layer.location for layer in layers_of(pool, vdi)[1:])


def common_layer(pool: Pool, vdi: Vdi, other: Vdi) -> Vdi | None:
    """Return the topmost image that is in the chains of both disks, or None."""
    below = layers_of(pool, other)
    return next((layer for layer in layers_of(pool, vdi) if layer in below), None)


def is_related(pool: Pool, vdi: Vdi, other: Vdi) -> bool:
    """Return whether the VDIs are versions of one disk, or their chains share an image."""
    origins = [each.snapshot_of if each.is_a_snapshot else each.ref for each in (vdi, other)]
    return origins[0] == origins[1] or common_layer(pool, vdi, other) is not None


def pbd_of(pool: Pool, sr: SrRef, host: HostRef) -> Pbd | None:
    """Return the PBD that connects the host to the SR, or None."""
    for ref in pool.linked_refs("host.PBDs", host):
        pbd = pool.pbds[PbdRef(ref)]
        if sr == pbd.SR:
            return pbd
    return None


def missing_disk_refs(
    pool: Pool, host: HostRef, code: str, parameters: tuple[str, ...]
) -> dict[str, str]:
    """Return replacements that turn the parameters of a host's VDI_MISSING error into references.

    The host reports an empty SR and the disk's path. The result maps "" to the SR's reference and
    the path to the VDI's. It is empty for other errors and for unknown paths.
    """
    if code != VdiMissing.code or not parameters:
        return {}
    vdi = disk_at(pool, host, parameters[-1])
    return {} if vdi is None else {"": vdi.config.SR, parameters[-1]: vdi.ref}


def disk_at(pool: Pool, host: HostRef, path: str) -> Vdi | None:
    """Return the VDI whose image is at this path on the host, or None."""
    directory, _, location = path.rpartition("/")
    for ref in pool.linked_refs("host.PBDs", host):
        pbd = pool.pbds[PbdRef(ref)]
        sr = pool.srs[pbd.SR]
        if type_of(sr).parse(pbd.device_config, sr.uuid).location != directory:
            continue
        for vdi in pool.linked_refs("SR.VDIs", pbd.SR):
            if pool.vdis[VdiRef(vdi)].location == location:
                return pool.vdis[VdiRef(vdi)]
    return None


def can_access_sr(pool: Pool, host: HostRef, sr: SrRef) -> bool:
    """Return whether the host has a plugged PBD for the SR. The host's liveness is not checked."""
    pbd = pbd_of(pool, sr, host)
    return pbd is not None and pbd.currently_attached


@cached
def hosts_with_sr(pool: Pool, sr: SrRef) -> frozenset[HostRef]:
    """Return the hosts for which `can_access_sr` is true."""
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr))
    return frozenset(pbd.host for pbd in pbds if pbd.currently_attached)


def srs_of_vm(
    pool: Pool, vm: VmRef, *, with_media: bool = True, with_memory: bool = True
) -> list[SrRef]:
    """Return the distinct SRs of the VM's disks, memory images and migration destinations.

    The SRs of CDs that are inserted, or are being inserted, count only if `with_media` is true.
    Those of suspend images and crash dumps count only if `with_memory` is true.
    """
    if (record := pool.vms.get(vm)) is None:
        refs = []
    elif with_memory:
        refs = held_vdis_of(pool, record)
    else:
        refs = [ref for each in pool.operations_of(record) for ref in destination_vdis(each)]
    srs = [_sr_of(pool, ref) for ref in refs]
    for vbd in vbds_of_vm(pool, vm):
        is_cd = vbd.config.type is VbdType.CD
        if with_media or not is_cd:
            refs = [vbd.config.VDI, *(operation.vdi for operation in pool.operations_on(vbd.ref))]
            srs += [(_sr_of_medium if is_cd else _sr_of)(pool, ref) for ref in refs]
    return [sr for sr in dict.fromkeys(srs) if sr is not None]


def _sr_of(pool: Pool, ref: VdiRef) -> SrRef | None:
    vdi = pool.vdis.get(ref)
    return None if vdi is None else vdi.config.SR


@cached
def _sr_of_medium(pool: Pool, ref: VdiRef) -> SrRef | None:
    """Return the SR of a CD. Other changes of an ISO thus do not affect thousands of its readers."""
    return _sr_of(pool, ref)


def inaccessible_media(pool: Pool, vm: VmRef, hosts: Sequence[HostRef]) -> list[Vbd]:
    """Return the VM's CD drives whose medium none of these hosts can access.

    An example is a CD in another host's local ISO library. Such media are ejected when the VM moves
    to one of the hosts, so a CD never ties a VM to a host.
    """
    return [
        vbd
        for vbd in vbds_of_vm(pool, vm)
        if vbd.config.type is VbdType.CD
        and not has_no_disk(vbd)
        and not any(can_access_sr(pool, host, vdi_in(pool, vbd).config.SR) for host in hosts)
    ]


def missing_sr(pool: Pool, vm: Vm, host: HostRef) -> SrRef | None:
    """Return an SR that the VM needs and the host cannot access; None if there is none."""
    return next((sr for sr in srs_of_vm(pool, vm.ref) if not can_access_sr(pool, host, sr)), None)


def hosts_with_access(pool: Pool, srs: list[SrRef]) -> list[HostRef]:
    """Return the live hosts that can access all these SRs. Impaired hosts come last."""
    hosts = list(pool.hosts)
    for with_sr in (hosts_with_sr(pool, sr) for sr in srs):
        hosts = [host for host in hosts if host in with_sr]
    return reachable_hosts(pool, hosts, srs)


def may_have_unknown_child(pool: Pool, vdi: Vdi, *, except_host: HostRef = NULL_HOST) -> bool:
    """Return whether an interrupted host may have created an unlogged disk on this image.

    Such a host was declared dead or lost its lease, and has not scanned the SR since. The host
    `except_host` is excluded from the check.
    """
    pbds = _INTERRUPTED_PBDS.find(pool, vdi.config.SR)
    return any(vdi.ref in pbd.maybe_built_on for pbd in pbds if pbd.host != except_host)


def virtual_allocation(pool: Pool, sr: Sr) -> int:
    """Return the total virtual size of the SR's disks in bytes, capped at the int64 maximum."""
    return min(pool.cache.total(INDEXED_LINKS["SR.VDIs"], sr.ref), INT64.stop - 1)


def vdi_in(pool: Pool, vbd: Vbd) -> Vdi:
    """Return the VDI of a VBD, which must not be empty."""
    return pool.vdis[vbd.config.VDI]


def disks_of(pool: Pool, vm: Vm) -> list[Vbd]:
    """Return the VM's non-empty disk VBDs in device order, without CD drives.

    A clone gets copies of these disks, and shares the CDs.
    """
    disks = (vbd for vbd in vbds_of_vm(pool, vm.ref) if vbd.config.type is VbdType.DISK)
    return [vbd for vbd in disks if not has_no_disk(vbd)]


def has_no_disk(vbd: Vbd) -> bool:
    """Return whether the VBD is empty."""
    return vbd.config.empty or vbd.config.VDI == NULL_VDI


def attach_error(pool: Pool, vm: Vm, *, ignores_merges: bool = False) -> XenApiError | None:
    """Return why a new domain of the VM could not attach all its disks now, or None if it could.

    `ignores_merges` is for planning, because a start cancels the merges that block it and waits for
    them.
    """
    for vbd in vbds_of_vm(pool, vm.ref):
        if not has_no_disk(vbd) and (error := disk_error(pool, vbd, ignores_merges=ignores_merges)):
            return error
    return None


def merge_error(pool: Pool, vms: Iterable[VmRef]) -> OtherOperationInProgress | None:
    """Return an error that names the merges on the first merge-locked disk of these VMs, or None."""
    disks = (vdi_in(pool, x) for vm in vms for x in vbds_of_vm(pool, vm) if not has_no_disk(x))
    for disk in disks:
        if marks := {x: mark for x, mark in disk.current_operations.items() if is_merge(pool, x)}:
            return OtherOperationInProgress("VDI", disk.ref, marks)
    return None


def is_merge(pool: Pool, task: TaskRef) -> bool:
    """Return whether the task is a merge in flight."""
    operation = pool.operations.get(task)
    return isinstance(operation, StorageOperationRecord) and operation.kind in MERGES


def moves_locking(pool: Pool, vdi: Vdi) -> list[Move]:
    """Return the moves and copies between hosts that have this disk as an original."""
    operations = map(pool.operations.get, vdi.current_operations)
    return [operation for operation in operations if isinstance(operation, Move)]


def persistent_disk_error(pool: Pool, vm: Vm) -> XenApiError | None:
    """Return a lasting reason why one of the VM's disks cannot be attached, or None.

    Operations in progress on the disks are ignored, because they end without intervention. An
    example is the snapshot for each replica.
    """
    vbds = (vbd for vbd in vbds_of_vm(pool, vm.ref) if not has_no_disk(vbd))
    doubtful = (vbd for vbd in vbds if not _has_readable_medium(pool, vbd))
    errors = [disk_error(pool, vbd, ignores_merges=True) for vbd in doubtful]
    return next((x for x in errors if x and not isinstance(x, OtherOperationInProgress)), None)


def _has_readable_medium(pool: Pool, vbd: Vbd) -> bool:
    is_reader = vbd.config.type is VbdType.CD and vbd.config.mode is VbdMode.RO
    return is_reader and _is_readable(pool, vbd.config.VDI)


@cached
def _is_readable(pool: Pool, ref: VdiRef) -> bool:
    """Return whether `disk_error` has no lasting error for any reader. Readers of an ISO share this."""
    vdi = pool.vdis[ref]
    return not (
        _content_error(pool, vdi) or has_conflicting_user(pool, vdi, for_vm=NULL_VM, writes=False)
    )


def assert_verified(pool: Pool, vdi: Vdi) -> None:
    """Raise an error if the disk's image may not be its current one (I47, I62)."""
    if error := rollback_error(pool, vdi):
        raise error
    if vdi.is_unverified:
        raise VdiNotAvailable(vdi.ref)


def assert_available(pool: Pool, vdi: Vdi) -> None:
    """Raise an error if the disk may be outdated, or VdiMissing if it is missing."""
    assert_verified(pool, vdi)
    if vdi.missing:
        raise VdiMissing(vdi.config.SR, vdi.ref)


def _content_error(pool: Pool, vdi: Vdi) -> XenApiError | None:
    if error := rollback_error(pool, vdi):
        return error
    if vdi.is_unverified:
        return VdiNotAvailable(vdi.ref)
    if vdi.missing:
        return VdiMissing(vdi.config.SR, vdi.ref)
    if vdi.config.type is VdiType.CBT_METADATA:
        return VdiIncompatibleType(vdi.ref, vdi.config.type)
    return None


def disk_error(pool: Pool, vbd: Vbd, *, ignores_merges: bool = False) -> XenApiError | None:
    """Return why the VBD's disk could not be attached to its VM now, or None if it could.

    The disk may be unverified or missing, hold only CBT metadata, be read-only for a writable VBD, be locked by
    an operation, or be in conflicting use. Access to the SR is not checked. The VBD must not be
    empty. With `ignores_merges`, merges in flight do not count.
    """
    vdi = pool.vdis[vbd.config.VDI]
    writes = vbd.config.mode is VbdMode.RW
    if error := _content_error(pool, vdi):
        return error
    if writes and vdi.config.read_only:
        return VdiReadonly(vdi.ref)
    if marks := {
        task: mark
        for task, mark in vdi.current_operations.items()
        if _blocks_attach(pool, task, vbd) and not (ignores_merges and is_merge(pool, task))
    }:
        return OtherOperationInProgress("VDI", vdi.ref, marks)
    if has_conflicting_user(pool, vdi, for_vm=vbd.config.VM, writes=writes):
        return VdiInUse(vdi.ref, "attach")
    return None


def _blocks_attach(pool: Pool, task: TaskRef, vbd: Vbd) -> bool:
    """Return whether the VBD's disk cannot be attached until this task has ended.

    Every task blocks, except any live copy, and a merge for this VM's own disk. These fail when the
    guest stops, so a restart does not wait for them. A guest can also reboot while its move copies a
    disk that it only reads.
    """
    if vbd.config.mode is VbdMode.RO and (owner := pool.vms.get(vbd.config.VM)):
        for move in map(pool.operations.get, owner.current_operations):
            if isinstance(move, Move) and task in {move.task, *move.tasks}:
                return move.power_state is not PowerState.RUNNING
    match pool.operations.get(task):
        case StorageOperationRecord(kind=StorageTask.COPY_LIVE):
            return False
        case StorageOperationRecord(vm=vm, arguments=args.Merge(disk=disk)):
            return (vm, disk) != (vbd.config.VM, vbd.config.VDI)
        case _:
            return True


def media_error(pool: Pool, vm: Vm) -> XenApiError | None:
    """Return an error if the medium of one of the VM's CD drives is being changed.

    A domain that is created during the change could get either the old or the new medium.
    """
    for vbd in vbds_of_vm(pool, vm.ref):
        running = pool.operations_on(vbd.ref)
        if running and vbd.config.type is VbdType.CD:
            marks = {each.task: each.operation for each in running}
            return OtherOperationInProgress("VBD", vbd.ref, marks)
    return None
