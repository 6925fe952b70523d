"""Creates VMs from OVF packages.

The disks are uploaded for installations, so the pool removes them if the import does not finish.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import zip_longest
from typing import Final

from pool_master.shell.transfers.ovf import OvfDisk, OvfVm
from shared.storage.disk_images import VMDK
from shared.xenapi.installation import COUNTERPART_PREFIX, IF_SUPPORTED, UPLOAD
from vmpool.cli.disks.contents import DiskFile, fill_disk
from vmpool.cli.disks.ovf_package import OvfPackage
from vmpool.client.errors import ApiError
from vmpool.client.input_file import read_chunks
from vmpool.client.installation import Installation, install_vms
from vmpool.client.output.render import Terminal
from vmpool.client.output.tasks import run_command_task
from vmpool.client.pool_client import PoolClient

# The initial size of a disk whose descriptor declares none. The disk grows to fit its image.
_DISK_BYTES_DEFAULT: Final = 512


def import_package(
    client: PoolClient,
    terminal: Terminal,
    package: OvfPackage,
    vms: Sequence[tuple[OvfVm, Installation]],
    *,
    is_disconnected: bool,
) -> list[str]:
    """Create VMs of a package with their disks, NICs and TPMs, and return their references.

    If one disk cannot be imported, no VM is created. A warning names each omitted device.

    Args:
        vms: The OVF description of each VM to import, and its installation without devices.
        is_disconnected: Whether to disconnect all NICs.
    """
    installations = []
    for ovf_vm, base in vms:
        images = [disk for disk in ovf_vm.disks if disk.file]
        upload = partial(_upload_disks, client, terminal, package, images)
        installation = _with_devices(base, ovf_vm, is_disconnected=is_disconnected)
        installations.append(replace(installation, upload=upload if images else None))
    refs = install_vms(client, terminal, *installations)
    for ref, (ovf_vm, _) in zip(refs, vms, strict=True):
        _warn_of_omitted_devices(client, terminal, ref, ovf_vm)
    return refs


def _with_devices(base: Installation, ovf_vm: OvfVm, *, is_disconnected: bool) -> Installation:
    """Add an OVF VM's devices to an installation. A disk without a file stays empty."""
    disks = [
        {
            "name_label": f"{base.name} disk {number}",
            "virtual_size": disk.capacity or _DISK_BYTES_DEFAULT,
            "userdevice": device,
            "source": UPLOAD if disk.file else "",
        }
        for number, (disk, device) in enumerate(zip_longest(ovf_vm.disks, ovf_vm.disk_devices), 1)
    ]
    vifs = [
        {
            "device": device,
            "disconnected": is_disconnected or is_unplugged,
            **{COUNTERPART_PREFIX + key: value for key, value in network.items()},
        }
        for device, network, is_unplugged in ovf_vm.vif_arguments
    ]
    options = {**base.options, "TPM": IF_SUPPORTED if ovf_vm.has_vtpm else ""}
    return replace(base, disks=disks, vifs=vifs, options=options)


def _upload_disks(
    client: PoolClient,
    terminal: Terminal,
    package: OvfPackage,
    disks: Sequence[OvfDisk],
    _task: str,
    vdis: list[str],
) -> None:
    """Upload the image of each OVF disk into its VDI, and verify its checksum.

    A VDI is enlarged if its image exceeds the declared capacity. A note is printed if the package
    has no checksums, except for a VMDK, which has its own.

    Raises:
        OperationError: A file is missing, damaged or not importable.
    """
    for disk, vdi in zip(disks, vdis, strict=True):
        with package.disk_file(disk) as image:
            if not package.has_checksums and image.header.format != VMDK:
                terminal.print_note(
                    f"{disk.file}: the package has no checksums, so damage cannot be detected"
                )
            try:
                if (size := image.header.virtual_size) > client.call("VDI.get_virtual_size", vdi):
                    label = f"Resizing the disk for {disk.file}"
                    run_command_task(client, terminal, "VDI.resize", vdi, size, label=label)
                fill_disk(client, terminal, image, vdi)
            except ApiError:
                _read_to_end(image)  # Report a damaged file as the cause.
                raise
            _read_to_end(image)


def _read_to_end(image: DiskFile) -> None:
    """Read the rest of an image, which triggers the verification of its checksum.

    Raises:
        OperationError: The file is damaged.
    """
    for _ in read_chunks(image.input.file):
        pass


def _warn_of_omitted_devices(
    client: PoolClient, terminal: Terminal, ref: str, ovf_vm: OvfVm
) -> None:
    """Print a warning for the TPM and for each NIC that the new VM `ref` lacks."""
    vm = client.call("VM.get_record", ref)
    if ovf_vm.has_vtpm and not vm["VTPMs"]:
        terminal.print_note(
            f"{vm['name_label']} was imported without its TPM, because no host of this pool "
            "supports TPMs",
            "yellow",
        )
    devices = {client.call("VIF.get_device", vif) for vif in vm["VIFs"]}
    for device, network, _ in ovf_vm.vif_arguments:
        if device not in devices:
            terminal.print_note(
                f"NIC {device} was not imported, because the pool has no network "
                f"{network['name_label']}, and your role cannot create it. Add a NIC with "
                "`vmpool vm add-nic VM NETWORK`.",
                "yellow",
            )
