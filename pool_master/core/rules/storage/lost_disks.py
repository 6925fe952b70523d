"""Describes the disks that a VM has lost, and refuses to use the VM as if it were complete."""

import shlex
from typing import Final

from pool_master.core.rules.formatting import join_truncated
from pool_master.core.state.lost_disk import LostDisk
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import NULL_VBD

NAMES_MAX: Final = 5


def lost_disks_map(vm: Vm) -> dict[str, str]:
    """Return the names of the VM's lost disks by userdevice. Two disks may have had the same one."""
    return {
        device: ", ".join(x.name for x in vm.lost_disks if x.userdevice == device)
        for device in (lost.userdevice for lost in vm.lost_disks)
    }


def has_forgotten_disks(vm: Vm) -> bool:
    """Return whether the VM has lost a disk of which no VBD remains.

    The checks of a VM's disks find all other losses.
    """
    return any(lost.vbd == NULL_VBD for lost in vm.lost_disks)


def describe_disk_loss(vm: Vm) -> str:
    """Return the sentences that name the VM's lost disks, and the user's choices."""
    disks = join_truncated([_describe(x) for x in vm.lost_disks], NAMES_MAX)
    name = shlex.quote(vm.uuid if vm.is_a_snapshot else vm.config.name_label)
    return (
        f"{vm.config.name_label} has lost the disk{'s' if len(vm.lost_disks) > 1 else ''} {disks}. "
        "Reconnect the storage, restore the VM from a backup, or continue without the data with "
        f"`vmpool vm accept-disk-loss {name}`"
    )


def _describe(disk: LostDisk) -> str:
    """Name a disk. A scan finds a forgotten one without its name, but with this end of its UUID."""
    is_nameless = disk.vbd == NULL_VBD and disk.image
    return f"{disk.userdevice} ({disk.name}{f', image {disk.image}' if is_nameless else ''})"


def lost_disk_error(vm: Vm) -> OperationNotAllowed | None:
    """Return the error for an operation that needs all disks of the VM, if it has lost any."""
    return OperationNotAllowed(describe_disk_loss(vm)) if vm.lost_disks else None
