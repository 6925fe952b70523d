"""Exports a VM as an OVA file.

An OVA is a tar archive with an OVF descriptor (ovf.py), the disks (vmdk.py) and a manifest of
checksums. The file is written atomically, so it appears under its name only when it is complete.
"""

import hashlib
import re
import tarfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO, Final

from pool_master.shell.transfers.ovf import (
    CORES_PER_SOCKET,
    OvfDisk,
    OvfVm,
    identity_entries,
    render_ovf,
)
from shared.xenapi.enums import VifLockingMode
from shared.xenapi.virtual_hardware import (
    BOOT_FLAGS,
    has_current_enlightenments,
    has_version_2_devices,
)
from shared.xenapi.vm_keys import OVF_ENVIRONMENT, STATIC_ADDRESS_KEY
from vmpool.cli.disks.raw_export import receive_raw
from vmpool.cli.disks.vmdk import VmdkWriter
from vmpool.client.disks import disk_vbds
from vmpool.client.output.render import Terminal
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import transfer_progress
from vmpool.client.transfers import atomic_output

_BLOCK: Final = tarfile.BLOCKSIZE
# The ustar format can store only file sizes below this limit.
_USTAR_BYTES_MAX: Final = 8 << 30
_UNSAFE: Final = re.compile(r"[^\w.-]+")
_TPM_WARNING: Final = (
    "An OVA does not include the TPM state, so encrypted disks will ask for their recovery "
    "key. Export an XVA to include it."
)
_ADDRESS_WARNING: Final = (
    "An OVA does not include MAC addresses, so an imported guest may lose the address {}. "
    "Export an XVA to include them."
)
_GROUPS_WARNING: Final = (
    "An OVA does not include security groups, so it has the NICs with groups as disconnected. "
    "Export an XVA to include them."
)
_PROPERTIES_WARNING: Final = (
    "An OVA does not include the VM's OVF properties. Export an XVA to include them."
)


def export_ova(client: PoolClient, terminal: Terminal, vm: str, path: Path) -> None:
    """Export a halted VM to an OVA file, which is written atomically.

    The archive contains the OVF descriptor, a streamOptimized VMDK for each disk, and a manifest of
    SHA-256 checksums. The disks are downloaded with a progress bar. The state of a TPM is not
    exported, and a warning is printed if the VM has one.

    Raises:
        OperationError: The file cannot be written.
    """
    record = client.call("VM.get_record", vm)
    if record["VTPMs"]:
        terminal.print_note(_TPM_WARNING, "yellow")
    if address := record["other_config"].get(STATIC_ADDRESS_KEY):
        terminal.print_note(_ADDRESS_WARNING.format(address), "yellow")
    if any(client.call("VIF.get_record", x).get("security_groups") for x in record["VIFs"]):
        terminal.print_note(_GROUPS_WARNING, "yellow")
    attached = disk_vbds(client, vm)
    vbds = [x for x in attached if x["mode"] == "RW" or OVF_ENVIRONMENT not in x["other_config"]]
    if vbds != attached:
        terminal.print_note(_PROPERTIES_WARNING, "yellow")
    if record["platform"].get(BOOT_FLAGS) == "true":
        vbds.sort(key=lambda vbd: not vbd["bootable"])  # Importers boot from the first disk.
    name = _UNSAFE.sub("_", record["name_label"]) or "vm"
    devices = {vbd["VDI"]: vbd["userdevice"] for vbd in vbds}
    sizes = {vdi: int(client.call("VDI.get_virtual_size", vdi)) for vdi in devices}
    files = {vdi: f"{name}-disk{number}.vmdk" for number, vdi in enumerate(sizes, 1)}
    disks = tuple(OvfDisk(file=files[vdi], capacity=size) for vdi, size in sizes.items())
    ovf_vm = _describe_vm(client, record, disks, tuple(devices.values()))
    with atomic_output(path) as file:
        archive = _TarWriter(file)
        # The file sizes are filled in later. They do not change the descriptor's length.
        archive.add(f"{name}.ovf", render_ovf(ovf_vm).encode())
        for vdi, size in sizes.items():
            with (
                archive.member(files[vdi]) as write,
                transfer_progress(terminal, f"Exporting {files[vdi]}") as on_progress,
            ):
                disk = VmdkWriter(write, size, files[vdi])
                receive_raw(client, vdi, disk, on_progress)
        disks = tuple(replace(disk, file_size=archive.sizes[disk.file]) for disk in ovf_vm.disks)
        archive.rewrite_first(render_ovf(replace(ovf_vm, disks=disks)).encode())
        lines = [f"SHA256({file})= {digest}\n" for file, digest in archive.digests.items()]
        archive.add(f"{name}.mf", "".join(lines).encode())
        file.write(bytes(2 * _BLOCK))


def _describe_vm(
    client: PoolClient, record: dict[str, Any], disks: tuple[OvfDisk, ...], devices: tuple[str, ...]
) -> OvfVm:
    """Return the description of the VM `record`, whose `disks` have the numbers in `devices`."""
    platform, vifs = record["platform"], [client.call("VIF.get_record", x) for x in record["VIFs"]]
    vifs.sort(key=lambda vif: int(vif["device"]))
    cores = platform.get(CORES_PER_SOCKET, "")
    return OvfVm(
        name=record["name_label"],
        vcpus=int(record["VCPUs_max"]),
        memory=int(record["memory_static_max"]),
        cores_per_socket=int(cores) if cores.isdecimal() else int(record["VCPUs_max"]),
        disks=disks,
        networks=tuple(client.call("network.get_name_label", vif["network"]) for vif in vifs),
        disconnected_nics=tuple(
            index
            for index, vif in enumerate(vifs)
            if vif["disconnected"]
            or vif["locking_mode"] == VifLockingMode.DISABLED
            or vif.get("security_groups")
        ),
        has_uefi=record["HVM_boot_params"].get("firmware") == "uefi",
        has_secure_boot=platform.get("secureboot") == "true",
        has_vtpm=bool(record["VTPMs"]),
        disk_type=platform.get("disk_type", ""),
        nic_type=platform.get("nic_type", ""),
        has_current_hardware=has_version_2_devices(platform),
        has_viridian=has_current_enlightenments(platform),
        identity=identity_entries(platform),
        disk_devices=devices,
        nic_devices=tuple(vif["device"] for vif in vifs),
    )


class _TarWriter:
    """Writes a tar archive whose member sizes are not known in advance.

    Attributes:
        sizes: The size of each member in bytes, by name.
        digests: The hexadecimal SHA-256 digest of each member, by name.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.sizes: dict[str, int] = {}
        self.digests: dict[str, str] = {}

    def add(self, name: str, data: bytes) -> None:
        """Append a member with the given contents."""
        with self.member(name) as write:
            write(data)

    @contextmanager
    def member(self, name: str) -> Iterator[Callable[[bytes], None]]:
        """Append a member, and yield a function that writes its data.

        When the block ends, the member's header is written, and its size and SHA-256 digest are
        recorded in `sizes` and `digests`.
        """
        start, digest = self._file.tell(), hashlib.sha256()
        self._file.write(bytes(_BLOCK))

        def write(data: bytes) -> None:
            digest.update(data)
            self._file.write(data)

        yield write
        size = self._file.tell() - start - _BLOCK
        self._file.write(bytes(-size % _BLOCK))
        end = self._file.tell()
        self._file.seek(start)
        self._file.write(_header(name, size))
        self._file.seek(end)
        self.sizes[name], self.digests[name] = size, digest.hexdigest()

    def rewrite_first(self, data: bytes) -> None:
        """Overwrite the first member with data of the same length, and update its digest."""
        name, size = next(iter(self.sizes.items()))
        assert len(data) == size, "the first member must not change its length"
        end = self._file.tell()
        self._file.seek(_BLOCK)
        self._file.write(data)
        self._file.seek(end)
        self.digests[name] = hashlib.sha256(data).hexdigest()


def _header(name: str, size: int) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.size = size
    is_small = size < _USTAR_BYTES_MAX
    return entry.tobuf(tarfile.USTAR_FORMAT if is_small else tarfile.GNU_FORMAT)
