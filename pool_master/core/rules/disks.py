"""Which disks a VM boots with, who uses a disk, and which hosts can access an SR.

Rules: pure functions of the Pool, shared by deciders, reconciler and `apply`, so that the commands to hosts, the recorded
attachments and the refusals always agree.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from pool_master.core.rules.responsiveness import reachable_hosts
from pool_master.core.rules.vm_traits import Trait, those
from pool_master.core.schema.marshal import INT64
from pool_master.core.state import arguments as args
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
from shared.protocol.disk_places import letters
from shared.protocol.sr_places import place_of
from shared.xenapi.enums import OnBoot, PowerState, VbdMode, VbdType, VdiType, VmOperation
from shared.xenapi.errors import (
    OtherOperationInProgress,
    VdiIncompatibleType,
    VdiInUse,
    VdiMissing,
    VdiReadonly,
    XenApiError,
)
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_VDI,
    HostRef,
    PbdRef,
    SrRef,
    TaskRef,
    VbdRef,
    VdiRef,
    VmRef,
)

_BUILDING: Final = those(Trait.BOOTS)
# XenAPI reference 1.1: "0" to "254".
DISKS_MAX: Final = 255
# Each image on which a disk is built makes access slower: a clone or snapshot of a disk with that many is a full copy.
LAYERS_MAX: Final = 30


def vbds_of_vm(pool: Pool, vm: VmRef) -> list[Vbd]:
    """Return a VM's VBDs in device order, which is the order of the disks in the guest."""
    vbds = [pool.vbds[VbdRef(ref)] for ref in pool.linked("VM.VBDs", vm)]
    return sorted(vbds, key=lambda vbd: int(vbd.config.userdevice))


def vbds_of_vdi(pool: Pool, vdi: VdiRef) -> list[Vbd]:
    """Return the VBDs that refer to a disk, or are about to."""
    linked = dict.fromkeys((*pool.linked("VDI.VBDs", vdi), *pool.linked("VDI.drives", vdi)))
    return [pool.vbds[VbdRef(ref)] for ref in linked if ref in pool.vbds]


def device_names(pool: Pool, vm: VmRef) -> dict[VbdRef, str]:
    """Return the guest's names of the VM's disks: vda, vdb… in the order of the domain's disks; hdc, hdd for drives."""
    names, disks, drives = {}, 0, 0
    for vbd in vbds_of_vm(pool, vm):
        if vbd.config.type is VbdType.CD:
            # As the host agent does: the first two drives are on the second IDE channel, further ones on SATA.
            names[vbd.ref] = f"hd{letters(drives + 2)}" if drives < 2 else f"sd{letters(drives)}"
            drives += 1
        else:
            names[vbd.ref] = f"vd{letters(disks)}"
            disks += 1
    return names


def is_held(pool: Pool, vbd: Vbd) -> bool:
    """Whether a guest has the disk by this VBD, or may get it at any moment."""
    if vbd.currently_attached or pool.operations_on(vbd.ref):
        return True
    vm = pool.vms.get(vbd.config.VM)
    return vm is not None and is_building(vm)


def is_building(vm: Vm) -> bool:
    """Whether the VM may get a domain with all its disks at any moment, or another pool copies them."""
    kinds = vm.current_operations.values()
    is_leaving = vm.power_state is PowerState.HALTED and VmOperation.MIGRATE_SEND in kinds
    return is_leaving or any(kind in _BUILDING for kind in kinds)


def is_held_against(pool: Pool, vdi: Vdi, *, for_vm: VmRef, writes: bool) -> bool:
    """Whether another VM's use of the disk excludes this one: one writer or many readers, unless sharable (I17)."""
    if is_image_held(pool, vdi):
        return True
    if vdi.config.sharable:
        return False
    for vbd in vbds_of_vdi(pool, vdi.ref):
        if for_vm == vbd.config.VM or not is_held(pool, vbd):
            continue
        if writes or vbd.config.mode is VbdMode.RW:
            return True
    return False


def users_of(pool: Pool, vdi: Vdi) -> list[Vbd]:
    """Return the VBDs by which guests have the disk, or may get it at any moment."""
    return [vbd for vbd in vbds_of_vdi(pool, vdi.ref) if is_held(pool, vbd)]


def writers_of(pool: Pool, vdi: Vdi) -> list[Vbd]:
    """Return those of its users that may write to the disk."""
    return [vbd for vbd in users_of(pool, vdi) if vbd.config.mode is VbdMode.RW]


def is_reset_for(vdi: Vdi, vbd: Vbd) -> bool:
    """Whether the disk is reset whenever the VBD's VM boots, as what the guest writes does not reach it."""
    return vdi.on_boot is OnBoot.RESET and vbd.config.mode is VbdMode.RW


def is_at_rest(pool: Pool, vbd: Vbd) -> bool:
    """Whether the VBD's VM is suspended, and nothing is being done to it."""
    vm = pool.vms.get(vbd.config.VM)
    return vm is not None and vm.power_state is PowerState.SUSPENDED and not vm.current_operations


def images_of(pool: Pool, vm: Vm) -> list[VdiRef]:
    """Return the VDIs that hold the VM's memory, are about to, or may still be read, and copies that are being made."""
    named = [ref for operation in pool.operations_of(vm) for ref in vdis_held(operation)]
    return named if vm.suspend_VDI == NULL_VDI else [vm.suspend_VDI, *named]


# Arguments that may name such VDIs; most operations have others.
_HOLDING: Final = frozenset(
    {args.Suspend, args.Resume, args.Crash, args.Incoming, args.DiskMigration}
)


def vdis_held(operation: Operation) -> tuple[VdiRef, ...]:
    """Return the VDIs that nobody else may use while the operation lasts, though no guest has them yet."""
    if type(operation.arguments) not in _HOLDING:
        return ()
    image = image_named(operation)
    return copies_of(operation) if image == NULL_VDI else (image,)


def moves_of(operation: Operation) -> dict[VdiRef, VdiRef]:
    """Return to which disk a migration moves each of the VM's."""
    arguments = operation.arguments
    return arguments.vdis if isinstance(arguments, args.DiskMigration) else {}


def copies_of(operation: Operation) -> tuple[VdiRef, ...]:
    """Return the disks to which a migration moves those of the VM."""
    if isinstance(operation.arguments, args.Incoming):
        return operation.arguments.vdis
    return tuple(moves_of(operation).values())


def image_named(operation: Operation) -> VdiRef:
    """Return the VDI that an operation writes a guest's memory to, or reads it from; null if none."""
    match operation.arguments:
        case args.Suspend(vdi=vdi) | args.Resume(vdi=vdi) | args.Crash(dump=vdi):
            return vdi
        case _:
            return NULL_VDI


def is_image_held(pool: Pool, vdi: Vdi) -> bool:
    """Whether it holds the memory of a VM that still needs it."""
    vm = pool.vms.get(vdi.image_of)
    return vm is not None and vdi.ref in images_of(pool, vm)


def is_memory_kept(pool: Pool, vdi: Vdi) -> bool:
    """Whether it holds the memory of a checkpoint, which never runs: backup programs read it."""
    vm = pool.vms.get(vdi.image_of)
    return vm is not None and vm.is_a_snapshot and vm.suspend_VDI == vdi.ref


def children_of(pool: Pool, vdi: VdiRef) -> tuple[str, ...]:
    """Return the disks that are based on this one."""
    return pool.linked("VDI.children", vdi)


def layers_of(pool: Pool, vdi: Vdi) -> list[Vdi]:
    """Return the disk and all that it is built on, from the top."""
    layers = [vdi]
    while (below := pool.vdis.get(layers[-1].parent)) is not None and below not in layers:
        layers.append(below)
    return layers


def names_below(pool: Pool, vdi: Vdi) -> tuple[str, ...]:
    """Return the locations of the images on which the disk is built, from the top."""
    return tuple(layer.location for layer in layers_of(pool, vdi)[1:])


def common_layer(pool: Pool, vdi: Vdi, other: Vdi) -> Vdi | None:
    """Return the nearest image on which both disks are built; None if there is none."""
    below = layers_of(pool, other)
    return next((layer for layer in layers_of(pool, vdi) if layer in below), None)


def is_related(pool: Pool, vdi: Vdi, other: Vdi) -> bool:
    """Whether both are states of one disk, or share an image."""
    origins = [each.snapshot_of if each.is_a_snapshot else each.ref for each in (vdi, other)]
    return origins[0] == origins[1] or common_layer(pool, vdi, other) is not None


def pbd_of(pool: Pool, sr: SrRef, host: HostRef) -> Pbd | None:
    """Return the PBD that connects the host to the SR, or None."""
    for ref in pool.linked("SR.PBDs", sr):
        pbd = pool.pbds[PbdRef(ref)]
        if pbd.host == host:
            return pbd
    return None


def names_of_missing(
    pool: Pool, host: HostRef, code: str, parameters: tuple[str, ...]
) -> dict[str, str]:
    """Return the references of the disk that a host reports missing, and of its SR; the host names it by its path."""
    if code != VdiMissing.code or not parameters:
        return {}
    vdi = disk_at(pool, host, parameters[-1])
    return {} if vdi is None else {"": vdi.config.SR, parameters[-1]: vdi.ref}


def disk_at(pool: Pool, host: HostRef, path: str) -> Vdi | None:
    """Return the disk whose image is at this path on the host."""
    folder, _, location = path.rpartition("/")
    for ref in pool.linked("host.PBDs", host):
        pbd = pool.pbds[PbdRef(ref)]
        if place_of(pool.srs[pbd.SR].type, pbd.device_config) != folder:
            continue
        for vdi in pool.linked("SR.VDIs", pbd.SR):
            if pool.vdis[VdiRef(vdi)].location == location:
                return pool.vdis[VdiRef(vdi)]
    return None


def reaches(pool: Pool, host: HostRef, sr: SrRef) -> bool:
    """Whether the host can access the SR: it has a plugged PBD."""
    pbd = pbd_of(pool, sr, host)
    return pbd is not None and pbd.currently_attached


def srs_of_vm(pool: Pool, vm: VmRef, *, with_media: bool = True) -> list[SrRef]:
    """Return the SRs that hold a VM's disks and memory, each once, and those of CDs in its drives unless without them."""
    found: dict[SrRef, None] = {}
    there = pool.vms.get(vm)
    refs = [] if there is None else images_of(pool, there)
    for vbd in vbds_of_vm(pool, vm):
        if vbd.config.type is VbdType.CD and not with_media:
            continue
        coming = [operation.vdi for operation in pool.operations_on(vbd.ref)]
        refs += [vbd.config.VDI, *coming]
    for ref in refs:
        if (vdi := pool.vdis.get(ref)) is not None:
            found[vdi.config.SR] = None
    return list(found)


def left_media(pool: Pool, vm: VmRef, hosts: Sequence[HostRef]) -> list[Vbd]:
    """Return the drives whose medium none of the hosts has, as with another one's own ISO library.

    They are ejected when the VM goes there: a CD ties it to no host.
    """
    return [
        vbd
        for vbd in vbds_of_vm(pool, vm)
        if vbd.config.type is VbdType.CD
        and not has_no_disk(vbd)
        and not any(reaches(pool, host, vdi_in(pool, vbd).config.SR) for host in hosts)
    ]


def missing_sr(pool: Pool, vm: Vm, host: HostRef) -> SrRef | None:
    """Return an SR that the VM needs and the host cannot access; None if there is none."""
    return next((sr for sr in srs_of_vm(pool, vm.ref) if not reaches(pool, host, sr)), None)


def hosts_reaching(pool: Pool, srs: list[SrRef]) -> list[HostRef]:
    """Return the live hosts that can access all these SRs. Unresponsive hosts come last."""
    hosts = (host for host in pool.hosts if all(reaches(pool, host, sr) for sr in srs))
    return reachable_hosts(pool, hosts)


def may_be_built_on(pool: Pool, vdi: Vdi, *, but_by: HostRef = NULL_HOST) -> bool:
    """Whether a lost host may have built a disk on this image that the log does not have; `but_by` does not count."""
    pbds = [pool.pbds[PbdRef(ref)] for ref in pool.linked("SR.PBDs", vdi.config.SR)]
    return any(vdi.ref in pbd.maybe_built_on for pbd in pbds if pbd.host != but_by)


def virtual_allocation(pool: Pool, sr: Sr) -> int:
    """Return the sum of the virtual sizes of all disks in an SR (bytes), or the most that clients can read."""
    vdis = [pool.vdis[VdiRef(ref)] for ref in pool.linked("SR.VDIs", sr.ref)]
    return min(sum(vdi.config.virtual_size for vdi in vdis), INT64.stop - 1)


def vdi_in(pool: Pool, vbd: Vbd) -> Vdi:
    """Return the disk of a VBD that has one."""
    return pool.vdis[vbd.config.VDI]


def disks_of(pool: Pool, vm: Vm) -> list[Vbd]:
    """Return the VBDs of a VM's disks, without drives: a new VM gets copies of these, and shares the CDs."""
    disks = (vbd for vbd in vbds_of_vm(pool, vm.ref) if vbd.config.type is VbdType.DISK)
    return [vbd for vbd in disks if not has_no_disk(vbd)]


def has_no_disk(vbd: Vbd) -> bool:
    """Whether the drive is empty."""
    return vbd.config.empty or vbd.config.VDI == NULL_VDI


def attach_error(pool: Pool, vm: Vm, *, ignores_merges: bool = False) -> XenApiError | None:
    """Return why a domain of the VM could not have all its disks now; None if it could.

    `ignores_merges` is for planning: a start cancels the merges in its way and waits for them.
    """
    for vbd in vbds_of_vm(pool, vm.ref):
        if not has_no_disk(vbd) and (error := disk_error(pool, vbd, ignores_merges=ignores_merges)):
            return error
    return None


def merge_error(pool: Pool, vms: Iterable[VmRef]) -> OtherOperationInProgress | None:
    """Return an error that names the merges that have locked disks of these VMs, if any."""
    disks = (vdi_in(pool, x) for vm in vms for x in vbds_of_vm(pool, vm) if not has_no_disk(x))
    for disk in disks:
        if marks := {x: mark for x, mark in disk.current_operations.items() if is_merge(pool, x)}:
            return OtherOperationInProgress("VDI", disk.ref, marks)
    return None


def is_merge(pool: Pool, task: TaskRef) -> bool:
    """Return whether the task is a merge in flight."""
    operation = pool.operations.get(task)
    return isinstance(operation, StorageOperationRecord) and operation.kind in MERGES


def lasting_disk_error(pool: Pool, vm: Vm) -> XenApiError | None:
    """Return the same, but for what passes by itself: an operation on a disk, such as the snapshot for each copy."""
    vbds = (vbd for vbd in vbds_of_vm(pool, vm.ref) if not has_no_disk(vbd))
    errors = [disk_error(pool, vbd, ignores_merges=True) for vbd in vbds]
    return next((x for x in errors if x and not isinstance(x, OtherOperationInProgress)), None)


def disk_error(pool: Pool, vbd: Vbd, *, ignores_merges: bool = False) -> XenApiError | None:
    """Return why the disk could not be attached to a domain of its VM now; None if it could."""
    vdi = pool.vdis[vbd.config.VDI]
    writes = vbd.config.mode is VbdMode.RW
    if vdi.missing:
        return VdiMissing(vdi.config.SR, vdi.ref)
    if vdi.config.type is VdiType.CBT_METADATA:
        return VdiIncompatibleType(vdi.ref, vdi.config.type)
    if writes and vdi.config.read_only:
        return VdiReadonly(vdi.ref)
    if marks := {
        task: mark
        for task, mark in vdi.current_operations.items()
        if _excludes(pool, task, vbd) and not (ignores_merges and is_merge(pool, task))
    }:
        return OtherOperationInProgress("VDI", vdi.ref, marks)
    if is_held_against(pool, vdi, for_vm=vbd.config.VM, writes=writes):
        return VdiInUse(vdi.ref, "attach")
    return None


def _excludes(pool: Pool, task: TaskRef, vbd: Vbd) -> bool:
    """Whether a disk can be attached only after this task.

    If a guest ends while it copies or merges its disks, that fails: a restart does not wait for it.
    """
    match pool.operations.get(task):
        case StorageOperationRecord(kind=StorageTask.COPY_LIVE):
            return False
        case StorageOperationRecord(vm=vm, arguments=args.Merge(disk=disk)):
            return (vm, disk) != (vbd.config.VM, vbd.config.VDI)
        case _:
            return True


def media_error(pool: Pool, vm: Vm) -> XenApiError | None:
    """Return an error if a drive's medium is being changed: a domain built meanwhile could get the old one or the new."""
    for vbd in vbds_of_vm(pool, vm.ref):
        running = pool.operations_on(vbd.ref)
        if running and vbd.config.type is VbdType.CD:
            marks = {each.task: each.operation for each in running}
            return OtherOperationInProgress("VBD", vbd.ref, marks)
    return None
