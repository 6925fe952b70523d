"""UEFI guests under a real QEMU: firmware selection and persistent variables."""

import os
import shutil
import struct
import subprocess
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from host_agent.core.firmware.efi_variables import export_variables, nvram_image
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.qemu.firmware import nvram_template
from shared.protocol.messages import (
    AttachDisk,
    AttachNic,
    ChangeMedium,
    NicConfig,
    UefiConfig,
)
from shared.protocol.storage import DiskConfig
from tests.contract.guests.booting import booted_linux, running_guest
from tests.contract.guests.devices import DRIVE, a_cd, a_disk
from tests.contract.hypervisors import EMBEDDED, config, running_hypervisor
from tests.support.linux.image import LinuxUnavailable
from tests.support.linux.packages import unpacked_package
from tests.unit.host_agent.core.firmware.nvram_images import nvram, variable

pytestmark = [
    pytest.mark.libvirt,
    pytest.mark.skipif(
        os.geteuid() != 0
        or shutil.which("qemu-system-x86_64") is None
        or nvram_template(has_secure_boot=True) is None,
        reason="needs root, qemu-system-x86_64 and ovmf",
    ),
]
SECURE: Final = UefiConfig(has_secure_boot=True)


async def test_a_guest_gets_the_firmware_and_the_variables_of_its_vm() -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor:
        assert isinstance(hypervisor, LibvirtHypervisor)
        assert {"uefi", "secure-boot"} <= set((await hypervisor.describe()).capabilities)
        guest = config(uefi=UefiConfig())
        await hypervisor.start(guest, paused=True)
        assert await hypervisor.efi_variables(guest.vm_uuid) == ""
        await hypervisor.destroy(guest.vm_uuid, 1)

        # With those of the template it would look as if it had not run here yet.
        variables = export_variables(nvram(variable("PK", b"own"), variable("Boot0001", b"debian")))
        secure = UefiConfig(has_secure_boot=True, variables=variables)
        again = config(2, vm_uuid=guest.vm_uuid, uefi=secure)
        await hypervisor.start(again, paused=True)
        xml = await hypervisor.on_libvirt(
            lambda connection: connection.lookupByUUIDString(guest.vm_uuid).XMLDesc(0)
        )
        assert "secure='yes'" in xml
        assert await hypervisor.efi_variables(guest.vm_uuid) == variables


def template() -> bytes:
    """The NVRAM of the firmware with Secure Boot."""
    found = nvram_template(has_secure_boot=True)
    assert found is not None
    return found.read_bytes()


async def test_a_guest_with_uefi_takes_devices_and_media_while_it_runs(tmp_path: Path) -> None:
    cd, disk = a_cd(tmp_path), a_disk(tmp_path)
    nic = NicConfig(device="0", mac="02:00:00:00:00:09", bridge="")
    async with running_hypervisor(EMBEDDED) as hypervisor:
        guest = config(uefi=UefiConfig(), disks=(DRIVE,))
        await hypervisor.start(guest, paused=False)
        for change in (ChangeMedium(disk=cd), ChangeMedium(disk=DRIVE), ChangeMedium(disk=cd)):
            seen = await hypervisor.change(guest.vm_uuid, 1, change)
            assert seen.disks is not None
            assert [each.source for each in seen.disks] == [change.disk.source]
        await hypervisor.change(guest.vm_uuid, 1, AttachDisk(disk=disk))
        seen = await hypervisor.change(guest.vm_uuid, 1, AttachNic(nic=nic))
        assert seen.disks is not None
        assert sorted(each.device for each in seen.disks) == ["hdc", "vdb"]
        assert seen.nics == (nic.mac,)


@pytest.mark.nightly
async def test_a_guest_knows_whether_it_was_started_by_secure_boot() -> None:
    # What the kernel says of its boot, which it otherwise keeps to itself. Newer firmware refuses
    # one that it cannot verify.
    enabled = r"secureboot: Secure boot enabled|Secure boot image verification failed"
    async with booted_linux(uefi=SECURE, arguments="loglevel=7", first=enabled) as guest:
        variables = await guest.hypervisor.efi_variables(guest.config.vm_uuid)
    # The user has switched it off in the firmware's menu; that is a variable, too.
    image = nvram_image(template(), variables)
    place = image.index("SecureBootEnable\0".encode("utf-16-le")) + 2 * len("SecureBootEnable\0")
    assert image[place] == 1
    switched_off = export_variables(image[:place] + b"\0" + image[place + 1 :])
    uefi = UefiConfig(has_secure_boot=True, variables=switched_off)
    async with booted_linux(uefi=uefi, arguments="loglevel=7") as guest:
        await guest.says(r"secureboot: Secure boot disabled")


def disk_with_shim_of_2023(directory: Path) -> DiskConfig:
    """Return a boot disk with Debian's shim, from which the signature of 2011 has been removed."""
    try:
        root = unpacked_package("shim-signed", default_cache())
    except LinuxUnavailable as error:
        pytest.skip(str(error))
    shim = (root / "usr/lib/shim/shimx64.efi.signed").read_bytes()
    # The PE header points to the table of signatures, which is at the end of the file.
    entry = struct.unpack_from("<I", shim, 0x3C)[0] + 168
    start = offset = struct.unpack_from("<I", shim, entry)[0]
    kept = b""
    while offset < len(shim):
        signature = shim[offset:][: (struct.unpack_from("<I", shim, offset)[0] + 7) & ~7]
        kept += signature if b"Microsoft UEFI CA 2023" in signature else b""
        offset += len(signature)
    assert kept, "this shim has no signature of 2023"
    loader = directory / "esp/EFI/BOOT/BOOTX64.EFI"
    loader.parent.mkdir(parents=True)
    loader.write_bytes(
        shim[: entry + 4] + struct.pack("<I", len(kept)) + shim[entry + 8 : start] + kept
    )
    image = directory / "esp.raw"
    argv = ["qemu-img", "convert", f"fat:{directory / 'esp'}", str(image)]
    subprocess.run(argv, check=True, capture_output=True)
    return DiskConfig(device="vda", source=str(image))


@pytest.mark.nightly
async def test_a_boot_loader_of_2023_starts_only_with_the_new_certificates(tmp_path: Path) -> None:
    old, started, refused = export_variables(template()), "grubx64.efi", "Access Denied"
    disks = (disk_with_shim_of_2023(tmp_path),)
    for uefi, expected in (
        (UefiConfig(has_secure_boot=True, variables=old), refused),
        (UefiConfig(has_secure_boot=True, variables=old, updates_certificates=True), started),
        (SECURE, started),
    ):
        memory = {"memory_static_max": 256 << 20, "memory_target": 256 << 20}
        changes = {"uefi": uefi, "disks": disks, "kernel": "", **memory}
        async with running_guest(changes, has_vnc=False, first=f"{started}|{refused}") as guest:
            assert expected in guest.text
