"""Creates VMs from OVF packages.

If an import fails or is interrupted by Ctrl-C, all VMs and disks that it created are destroyed.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from itertools import zip_longest
from typing import Any

from pool_master.shell.transfers.ovf import OvfDisk, OvfVm
from shared.storage.disk_images import VMDK
from shared.xenapi.errors import PermissionDenied
from vmpool.cli.disks.contents import DiskFile, attach, import_disk
from vmpool.cli.disks.ovf_package import OvfPackage
from vmpool.client.disks import create_disk, restore_tpm
from vmpool.client.errors import ApiError, undo_on_error
from vmpool.client.input_file import read_chunks
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient


def import_package(
    client: PoolClient,
    terminal: Terminal,
    package: OvfPackage,
    records: Sequence[tuple[OvfVm, dict[str, Any]]],
    *,
    sr: str,
) -> list[str]:
    """Create VMs of a package with their disks and NICs, and return their references.

    If one import fails, all VMs and disks that this call has created are destroyed.

    Args:
        records: The OVF description and the XenAPI record of each VM to import.
        sr: The reference of the SR for the disks, or "" for the pool's default SR.
    """
    with ExitStack() as rollback:
        return [
            _import_vm(client, terminal, package, ovf_vm, record, sr=sr, rollback=rollback)
            for ovf_vm, record in records
        ]


def _import_vm(
    client: PoolClient,
    terminal: Terminal,
    package: OvfPackage,
    ovf_vm: OvfVm,
    record: dict[str, Any],
    *,
    sr: str,
    rollback: ExitStack,
) -> str:
    """Import one VM's disks, create the VM with its TPM and NICs, and return its reference.

    The VM and its disks are registered with `rollback`, which destroys them if it exits with an
    error. If no host supports TPMs, the VM's TPM is omitted with a warning.
    """
    disks = []
    for number, disk in enumerate(ovf_vm.disks, 1):
        name = f"{record['name_label']} disk {number}"
        disks.append(_import_disk(client, terminal, package, disk, name=name, sr=sr))
        rollback.enter_context(undo_on_error(client.call, "VDI.destroy", disks[-1]))
    vm = str(client.call("VM.create", record))
    rollback.enter_context(undo_on_error(client.call, "VM.destroy", vm))
    for vdi, device in zip_longest(disks, ovf_vm.disk_devices, fillvalue=""):
        attach(client, vm, vdi, number=device)
    if ovf_vm.has_vtpm and not restore_tpm(client, vm, ""):
        terminal.print_note(
            f"{record['name_label']} was imported without its TPM, because no host of this pool "
            "supports TPMs",
            "yellow",
        )
    _create_nics(client, terminal, vm, ovf_vm)
    return vm


def _import_disk(
    client: PoolClient,
    terminal: Terminal,
    package: OvfPackage,
    disk: OvfDisk,
    *,
    name: str,
    sr: str,
) -> str:
    """Create a VDI for an OVF disk, upload its image, and return the VDI's reference.

    A disk without a file becomes an empty VDI. The size is the declared capacity, or the image's
    size if that is larger. The image is read to its end to verify its checksum. A note is printed
    if the package has no checksums, except for a VMDK, which has its own.

    Raises:
        OperationError: The file is missing, damaged or not importable. No VDI remains.
    """
    if not disk.file:
        return create_disk(client, name, disk.capacity, sr=sr)
    with package.disk_file(disk) as image:
        size = max(disk.capacity, image.header.virtual_size)
        # Compressed VMDKs contain their own checksums.
        if not package.has_checksums and image.header.format != VMDK:
            terminal.print_note(
                f"{disk.file}: the package has no checksums, so damage cannot be detected"
            )
        try:
            vdi = import_disk(client, terminal, image, name=name, sr=sr, size=size)
        except ApiError:
            _read_to_end(image)  # Report a damaged file as the cause.
            raise
        with undo_on_error(client.call, "VDI.destroy", vdi):
            _read_to_end(image)
    return vdi


def _read_to_end(image: DiskFile) -> None:
    """Read the rest of an image, which triggers the verification of its checksum.

    Raises:
        OperationError: The file is damaged.
    """
    for _ in read_chunks(image.input.file):
        pass


def _create_nics(client: PoolClient, terminal: Terminal, vm: str, ovf_vm: OvfVm) -> None:
    """Create the VM's NICs. The pool chooses their networks, and creates those that it lacks.

    A user with a scoped role cannot create networks. Such a NIC is omitted with a warning.
    """
    for device, network, is_disconnected in ovf_vm.vif_arguments:
        try:
            client.call("VM.import_VIF", vm, device, network, is_disconnected)
        except ApiError as error:
            if error.code != PermissionDenied.code:
                raise
            terminal.print_note(
                f"NIC {device} was not imported, because the pool has no network "
                f"{network['name_label']}, and your role cannot create it. Add a NIC with "
                "`vmpool vm add-nic VM NETWORK`.",
                "yellow",
            )
