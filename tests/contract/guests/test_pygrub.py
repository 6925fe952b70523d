"""GRUB boots a real guest with `PV_bootloader=pygrub` from the configuration on its disk."""

from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from deploy.lab.hosts import default_cache
from host_agent.shell.qemu.grub_image import MODULE_DIRECTORY
from shared.protocol.storage import DiskConfig
from tests.contract.guests.booting import MIB, boot_sector, running_guest
from tests.support.linux.image import COMMAND_LINE, build_linux
from tests.support.pv_disks import tiny_kernel, write_pv_disk

pytestmark = [
    pytest.mark.libvirt,
    pytest.mark.skipif(not MODULE_DIRECTORY.exists(), reason="needs the package grub-pc-bin"),
]

nightly = partial(pytest.param, marks=pytest.mark.nightly)

FILES: Final = {"boot/vmlinuz": tiny_kernel(), "boot/initrd": b"RAMDISK"}
# The parts of Debian's configuration that matter, with a menu that would wait for a password.
GRUB_CFG: Final = b"""
if [ -s $prefix/grubenv ]; then load_env; fi
set default="${saved_entry}"
function load_video { insmod all_video; }
if loadfont unicode; then insmod gfxterm; fi
terminal_output gfxterm
set timeout=-1
set superusers=root
menuentry 'Debian' --class debian --id simple {
    load_video
    insmod gzio
    insmod part_msdos
    insmod ext2
    linux /boot/vmlinuz root=/dev/xvda ro console=hvc0
    initrd /boot/initrd
}
submenu 'Advanced' {
    menuentry 'Old' {
        linux16 /boot/vmlinuz old
        initrd16 /boot/initrd
    }
}
"""
GRUBENV: Final = b"# GRUB Environment Block\nsaved_entry=Advanced>Old\n".ljust(1024, b"#")
MENU_LST: Final = b"""
default 1
hiddenmenu
title Other
    kernel /boot/vmlinuz other
title CentOS
    root (hd0,0)
    kernel /boot/vmlinuz ro root=LABEL=/
    initrd /boot/initrd
"""
CFG: Final = "boot/grub/grub.cfg"
LST: Final = "boot/grub/menu.lst"


def pv_guest(disk: Path, **changes: Any) -> dict[str, Any]:
    disks = (DiskConfig(device="vda", source=str(disk)),)
    return {"bootloader": "pygrub", "kernel_args": "pv=1", "disks": disks, **changes}


@pytest.mark.parametrize(
    ("files", "is_partitioned", "changes", "said"),
    [
        (
            {CFG: GRUB_CFG},
            False,
            {"kernel_args": '-- a="b c" $x;y,z', "boot_order": "d"},
            r'root=/dev/vda ro console=ttyS0 -- "a=b c" \$x;y,z RAMDISK',
        ),
        ({CFG: GRUB_CFG, "boot/grub/grubenv": GRUBENV}, True, {}, "vmlinuz old pv=1 RAMDISK"),
        ({LST: MENU_LST}, False, {}, "vmlinuz ro root=LABEL=/ pv=1 RAMDISK"),
        nightly({LST: MENU_LST}, True, {"bootloader_args": "-q --entry 0"}, "vmlinuz other pv=1 "),
        nightly(
            {},
            True,
            {"bootloader_args": "--kernel=/boot/vmlinuz --ramdisk /boot/initrd --args='a b'"},
            "vmlinuz a b pv=1 RAMDISK",
        ),
        nightly({LST: MENU_LST.replace(b"default 1", b"default 7")}, False, {}, "other pv=1 "),
    ],
)
async def test_a_disk_without_boot_code_boots_with_the_vms_arguments(
    tmp_path: Path,
    files: dict[str, bytes],
    *,
    is_partitioned: bool,
    changes: dict[str, Any],
    said: str,
) -> None:
    write_pv_disk(tmp_path / "disk", FILES | files, is_partitioned=is_partitioned)
    wanted = pv_guest(tmp_path / "disk", **changes)
    async with running_guest(wanted, has_vnc=False, first=said) as guest:
        seen = await guest.hypervisor.observe(guest.config.vm_uuid)
        assert seen is not None
        assert "pygrub" in seen.cpu_flags
        assert "pygrub" in (await guest.hypervisor.describe()).capabilities


@pytest.mark.parametrize(
    "files",
    [
        {},
        nightly({CFG: b"menuentry gone { linux /boot/gone; }"}),
        nightly({CFG: b"blscfg"}),
        nightly({CFG: b"menuentry BSD { kfreebsd /kernel; }"}),
    ],
)
async def test_the_disks_boot_code_runs_if_grub_cannot_boot_the_guest(
    tmp_path: Path, files: dict[str, bytes]
) -> None:
    disk = tmp_path / "disk"
    write_pv_disk(disk, FILES | files, is_partitioned=True, boot_code=boot_sector("disk"))
    async with running_guest(pv_guest(disk), has_vnc=False, first="booted from disk") as guest:
        assert "returns to the BIOS" in guest.text


async def test_the_first_disk_boots_from_sata_although_a_data_disk_has_boot_code(
    tmp_path: Path,
) -> None:
    """parted writes boot code to each disk that it partitions."""
    system, data = tmp_path / "system", tmp_path / "data"
    write_pv_disk(system, FILES | {CFG: GRUB_CFG})
    write_pv_disk(data, {"file": b""}, is_partitioned=True, boot_code=boot_sector("data"))
    disks = (
        DiskConfig(device="vda", source=str(system)),
        DiskConfig(device="vdb", source=str(data)),
    )
    wanted = pv_guest(system, disks=disks, platform={"disk_type": "sata"})
    async with running_guest(wanted, has_vnc=False, first="RAMDISK|booted from") as guest:
        assert "root=/dev/sda ro" in guest.text


@pytest.mark.parametrize("code", [0, pytest.param(2, marks=pytest.mark.nightly)])
async def test_the_bootable_disk_boots_whichever_disk_has_boot_code(
    tmp_path: Path, code: int
) -> None:
    paths = [tmp_path / f"vd{letter}" for letter in "abc"]
    write_pv_disk(paths[code], {"file": b""}, is_partitioned=True, boot_code=boot_sector("data"))
    write_pv_disk(paths[1], FILES | {CFG: GRUB_CFG})
    write_pv_disk(paths[2 - code], {"file": b""})
    disks = tuple(DiskConfig(device=path.name, source=str(path)) for path in paths)
    wanted = pv_guest(paths[1], disks=disks, boot_disks=(1,))
    async with running_guest(wanted, has_vnc=False, first="RAMDISK|booted from") as guest:
        assert "RAMDISK" in guest.text


@pytest.mark.nightly
async def test_a_later_disk_with_boot_code_boots_if_the_first_has_no_system(tmp_path: Path) -> None:
    data, system = tmp_path / "data", tmp_path / "system"
    write_pv_disk(data, {"file": b""})
    write_pv_disk(system, {"file": b""}, is_partitioned=True, boot_code=boot_sector("vdb"))
    disks = (
        DiskConfig(device="vda", source=str(data)),
        DiskConfig(device="vdb", source=str(system)),
    )
    async with running_guest(pv_guest(data, disks=disks), has_vnc=False, first="booted from vdb"):
        pass


@pytest.mark.nightly
async def test_linux_boots_from_an_unpartitioned_disk(tmp_path: Path) -> None:
    linux = build_linux(default_cache())
    files = {"boot/vmlinuz": linux.kernel.read_bytes(), "boot/initrd": linux.initrd.read_bytes()}
    write_pv_disk(tmp_path / "disk", {**files, CFG: GRUB_CFG})
    memory = dict.fromkeys(("memory_static_max", "memory_target"), 256 * MIB)
    arguments = COMMAND_LINE.replace(" quiet", "")
    wanted = pv_guest(tmp_path / "disk", kernel_args=f"{arguments} pv=1", **memory)
    async with running_guest(wanted, has_vnc=False, first=r"tick 2 .*blocks=vda") as guest:
        await guest.says(r"Command line: .* root=/dev/vda ro .* pv=1")
