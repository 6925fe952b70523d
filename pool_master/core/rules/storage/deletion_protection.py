"""Extends a VM's deletion protection to its disks and its TPM (I54).

A VM, template or snapshot has deletion protection if `destroy` is in its `blocked_operations`. Its
disks can then be neither deleted nor forgotten. They cannot be detached either, because a detached
disk would have no protection.

The predicates in rules/allowed call these functions. Merges, moves and failovers replace a disk's
images without asking them, and therefore work as for any other VM.

A disk cannot even be unplugged, because a refused removal would then leave the guest without it.
Only a VM that takes its original's place inherits the protection, and the cleanup of a failed
import ignores it.

- A revert replaces a disk that the snapshot has, and is refused for any other. Keeping that disk
  attached could give the guest two copies of one file system.
- After a move, a conversion or the choice of an image, the VM has the new image at the same device.
- A failover to another host is never refused. A snapshot that receives the disk gets the
  protection.
- An update or a failover of another pool's replica replaces or removes a disk, as the original VM
  has done.

See docs/design/access-control.md#authorization-by-effect.
"""

from collections.abc import Iterable

from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.storage import Vbd
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import VbdMode, VbdType, VmOperation
from shared.xenapi.errors import OperationBlocked
from shared.xenapi.refs import VbdRef


def vm_protection_error(vm: Vm) -> OperationBlocked | None:
    """Return OPERATION_BLOCKED if the VM has deletion protection, or else None."""
    reason = vm.config.blocked_operations.get(VmOperation.DESTROY)
    return None if reason is None else OperationBlocked(vm.ref, reason)


def vbd_protection_error(pool: Pool, vbd: Vbd) -> OperationBlocked | None:
    """Return OPERATION_BLOCKED if the VBD's VM protects the VBD's disk, or else None.

    A CD is not protected. Neither is a snapshot's disk that an ordinary VM only reads, because
    backup appliances attach and detach such disks.
    """
    vm = pool.vms.get(vbd.config.VM)
    if vm is None or not (error := vm_protection_error(vm)):
        return None
    vdi = pool.vdis.get(vbd.config.VDI)
    if vdi is None or vbd.config.type is not VbdType.DISK:
        return None
    is_borrowed = vdi.is_a_snapshot and not vm.is_a_snapshot and vbd.config.mode is VbdMode.RO
    return None if is_borrowed else error


def vdi_protection_error(pool: Pool, vdis: Iterable[str]) -> OperationBlocked | None:
    """Return OPERATION_BLOCKED if any VM protects one of these disks, or else None."""
    for vdi in vdis:
        for vbd in pool.linked_refs("VDI.VBDs", vdi):
            if error := vbd_protection_error(pool, pool.vbds[VbdRef(vbd)]):
                return error
    return None


def without_protection(vm: Vm) -> Vm:
    """Return the VM's record as it would be without deletion protection."""
    blocked = {k: x for k, x in vm.config.blocked_operations.items() if k != VmOperation.DESTROY}
    return with_changes(vm, config=with_changes(vm.config, blocked_operations=blocked))


def touched_by_protection(pool: Pool, vbds: Iterable[Vbd]) -> Touched:
    """Return the objects whose `allowed_operations` depend on the protection of these VBDs."""
    touched: Touched = []
    for vbd in vbds:
        if (vdi := pool.vdis.get(vbd.config.VDI)) is not None:
            touched += [("VBD", vbd.ref), ("VDI", vdi.ref), ("SR", vdi.config.SR)]
    return touched


def touched_if_protected(pool: Pool, vbd: Vbd | None) -> Touched:
    """Return the objects that a change of the VBD affects, if its VM has deletion protection."""
    vm = vbd and pool.vms.get(vbd.config.VM)
    return touched_by_protection(pool, [vbd]) if vbd and vm and vm_protection_error(vm) else []
