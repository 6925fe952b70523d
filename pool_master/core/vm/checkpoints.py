"""VM.checkpoint: a snapshot that includes the guest's memory.

Memory and disks must be captured at the same instant, so every disk that the guest writes to gets
an overlay or is captured by its storage (live_disks.py). The memory is stored in a VDI of type
suspend that belongs to the snapshot. A revert gives the VM a copy of that VDI, and leaves the VM
Suspended.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.calls import call
from pool_master.core.rules.managed_state import inherited_job
from pool_master.core.rules.storage.disks import disks_of, vbds_of_vm
from pool_master.core.schema.datamodel import operation
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageOperationRecord
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.live_disks import DeviceNames, accept_live
from pool_master.core.storage.suspend_images import image_config, suspend_sr
from pool_master.core.storage.vdi import copied_disk, new_disk
from pool_master.core.vm.creation import created_vm
from pool_master.core.vm.suspend import lost_drive_error
from shared.xenapi.enums import PowerState, Role, VdiOperation, VdiType, VmOperation
from shared.xenapi.errors import OperationNotAllowed, VmHasNoSuspendVdi, VmNoSuspendSr
from shared.xenapi.refs import NULL_VM, VmRef

# The capability of hosts that can save a running guest's memory, and resume the guest with other
# disks.
CHECKPOINT_CAPABILITY: Final = "checkpoints"


@call(
    operation,
    operation=VmOperation.CHECKPOINT,
    role=Role.VM_POWER_ADMIN,
    result=created_vm,
    errors=("SR_FULL",),
)
def checkpoint(
    pool: Pool, context: Context, vm: Vm, new_name: str, *, name_description: str = ""
) -> list[ev.Event]:
    """Snapshot a VM including its guest's memory, making a new VM.

    After VM.revert to the checkpoint, the VM is Suspended in the saved state. The memory is saved
    as of the same instant as the disks, in the SR that VM.suspend would use. The guest keeps
    running meanwhile. The snapshot is Suspended, and VM.hard_shutdown of the snapshot deletes its
    memory image. A clone of it gets only its disks, and is Halted.

    Every disk that the guest can write to must be on Ceph or support overlays. Other raw disks fail
    with SR_OPERATION_NOT_SUPPORTED. `name_description` is as in VM.clone.
    """
    assert_vm_operation_allowed(vm, VmOperation.CHECKPOINT)
    if unsupported := [
        host for host in pool.hosts.values() if CHECKPOINT_CAPABILITY not in host.capabilities
    ]:
        raise OperationNotAllowed(
            f"host {unsupported[0].hostname} does not support checkpoints, and could not resume the "
            "VM after a revert"
        )
    new_ref, disks = created_vm(context), disks_of(pool, vm)
    if new_ref in pool.vms:
        return []
    if error := lost_drive_error(vm):
        raise error
    memory = _new_memory_disk(pool, vm, context, len(disks))

    def build_arguments(places: DeviceNames) -> args.Checkpoint:
        return args.Checkpoint(
            vm_operation=VmOperation.CHECKPOINT,
            new_vm=new_ref,
            new_name=new_name,
            description=name_description,
            incarnation=vm.incarnation,
            device_names=places,
            memory=memory.vdi,
            cpu_flags=vm.last_boot_CPU_flags,
            devices=domain_device_names(pool, vm),
            job=inherited_job(vm.job, context.actor),
        )

    kind = VdiOperation.SNAPSHOT
    return [
        accept_live(pool, vm, disks, context, kind=kind, arguments=build_arguments, memory=memory)
    ]


def _new_memory_disk(pool: Pool, vm: Vm, context: Context, number: int) -> NewDisk:
    """Return the plan for the disk that holds a checkpoint's memory image.

    For a suspended VM, it is a copy of the VM's image. `number` is the disk's index among the disks
    that the call creates.

    Raises:
        VmNoSuspendSr: the VM is not suspended, and no SR can store its memory.
    """
    if vm.power_state is PowerState.SUSPENDED:
        return copy_of_memory_image(pool, vm, context, number)
    sr = suspend_sr(pool, vm)
    if sr is None:
        raise VmNoSuspendSr(vm.ref)
    planned = new_disk(context, image_config(vm, sr), number)
    return with_changes(planned, job=inherited_job(vm.job, context.actor))


def copy_of_memory_image(pool: Pool, vm: Vm, context: Context, number: int) -> NewDisk:
    """Return a new disk that copies the memory image of a suspended VM or of a checkpoint.

    `number` distinguishes the disk from the other disks that the command creates.

    Raises:
        VmHasNoSuspendVdi: the memory image is not a VDI in an SR.
    """
    vdi = pool.vdis.get(vm.suspend_VDI)
    if vdi is None:
        raise VmHasNoSuspendVdi(vm.ref)
    return copied_disk(context, vdi, vdi.config.SR, number)


def domain_device_names(pool: Pool, vm: Vm) -> dict[str, str]:
    """Return the disks' device names in the VM's running or saved domain, by userdevice."""
    return {vbd.config.userdevice: vbd.device for vbd in vbds_of_vm(pool, vm.ref) if vbd.device}


def memory_image_owner(operation: StorageOperationRecord, disk: NewDisk) -> VmRef:
    """Return the VM whose memory image is the new disk, or NULL_VM for any other disk."""
    match operation.arguments:
        case args.Checkpoint(memory=memory, new_vm=vm) if memory == disk.vdi:
            return vm
        case args.Revert() if disk.config.type is VdiType.SUSPEND:
            return operation.vm
        case _:
            return NULL_VM
