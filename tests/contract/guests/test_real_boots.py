"""A real QEMU's boot order and process name, observed with the serial console.

Each guest is 512 bytes long. It prints its boot device on the serial port, and stops.
"""

import asyncio
import os
import re
import shutil
import struct
import tempfile
from pathlib import Path
from typing import Final

import libvirt
import pytest

from host_agent.core.domains.xml import domain_name
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from shared.protocol.storage import DiskConfig
from tests.contract.guests.booting import boot_sector
from tests.contract.hypervisors import config, embedded_root_folder

pytestmark = [
    pytest.mark.libvirt,
    pytest.mark.skipif(
        os.geteuid() != 0 or shutil.which("qemu-system-x86_64") is None,
        reason="an embedded QEMU driver needs root and qemu-system-x86_64",
    ),
]

SAID_S_MAX: Final = 300.0
SECTOR: Final = 2048


def bootable_cd(text: str) -> bytes:
    """A CD image with nothing but an El Torito boot catalogue and one boot sector."""
    checked = struct.pack("<BBH24sHBB", 1, 0, 0, b"", 0, 0x55, 0xAA)
    total = sum(struct.unpack("<16H", checked))
    catalogue = struct.pack("<BBH24sHBB", 1, 0, 0, b"", -total & 0xFFFF, 0x55, 0xAA)
    catalogue += struct.pack("<BBHBBHI20x", 0x88, 0, 0, 0, 0, 1, 20)
    sectors = [
        b"",
        *[b""] * 15,
        b"\x01CD001\x01",
        b"\x00CD001\x01" + b"EL TORITO SPECIFICATION".ljust(64, b"\0") + struct.pack("<I", 19),
        b"\xffCD001\x01",
        catalogue,
        boot_sector(text),
    ]
    return b"".join(sector.ljust(SECTOR, b"\0") for sector in sectors)


@pytest.mark.parametrize(
    ("order", "device", "platform"),
    [
        ("cd", "disk", {"disk_type": "sata", "device-model": "q35"}),
        ("dc", "CD", {}),
        ("c", "disk", {"disk_type": "sata"}),
        ("ndc", "CD", {}),
    ],
)
async def test_a_guest_boots_from_the_first_bootable_device_in_its_boot_order(
    tmp_path: Path, order: str, device: str, platform: dict[str, str]
) -> None:
    disk, cd = tmp_path / "disk", tmp_path / "cd"
    disk.write_bytes(boot_sector("disk").ljust(1 << 20, b"\0"))
    cd.write_bytes(bootable_cd("CD").ljust(1 << 20, b"\0"))
    wanted = config(
        name_label=f"boots {order}",
        boot_order=order,
        platform=platform,
        disks=(
            DiskConfig(device="vda", source=str(disk)),
            DiskConfig(device="hdc", source=str(cd), read_only=True, is_cdrom=True),
        ),
    )
    with tempfile.TemporaryDirectory() as folder:
        uri = f"qemu:///embed?root={embedded_root_folder()}"
        hypervisor = LibvirtHypervisor(
            LibvirtSettings(
                uri=uri,
                accelerator="tcg",
                console_directory=folder,
                suspend_directory=f"{folder}/images",
                has_vnc=False,
            )
        )
        await hypervisor.open()
        try:
            await hypervisor.start(wanted, paused=False)
            console = Path(folder) / f"{domain_name(wanted.vm_uuid)}.log"
            assert await _booted_from(console) == device
            assert await asyncio.to_thread(_title_of, uri, wanted.vm_uuid) == f"boots {order}"
        finally:
            await hypervisor.destroy(wanted.vm_uuid, 1)
            await hypervisor.close()


def _said_device(console: Path) -> str:
    found = re.search(r"booted from (\w+)\s", console.read_text(errors="replace"))
    return found[1] if found else ""


async def _booted_from(console: Path) -> str:
    async with asyncio.timeout(SAID_S_MAX):
        while True:
            if device := _said_device(console):
                return device
            await asyncio.sleep(0.1)


def _title_of(uri: str, vm_uuid: str) -> str:
    """What `virsh list --title` shows beside the domain."""
    connection = libvirt.open(uri)
    try:
        title: str = connection.lookupByUUIDString(vm_uuid).metadata(
            libvirt.VIR_DOMAIN_METADATA_TITLE, None
        )
        return title
    finally:
        connection.close()
