"""A host finds the disk that a BIOS would boot from, in real images."""

import subprocess
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.images.boot_sectors import bootable_disk_index, can_bios_boot
from shared.protocol.storage import DiskConfig
from tests.contract.storage.srs import MIB, needs_qemu, new_name

pytestmark = needs_qemu
SYSTEM: Final = b"\xfa\xfc\x31\xc0".ljust(510, b"\0") + b"\x55\xaa"
PARTITIONED: Final = bytes(510) + b"\x55\xaa"


def disk(folder: Path, content: bytes, image_format: str, *, is_cloned: bool = False) -> DiskConfig:
    """A disk that begins so; a clone has that in the image on which it is built."""
    raw, image = folder / "content", folder / f"{new_name()[:36]}.{image_format}"
    raw.write_bytes(content.ljust(MIB, b"\0"))
    subprocess.run(["qemu-img", "convert", "-O", image_format, raw, image], check=True)
    if is_cloned:
        base, image = image, folder / new_name()
        below = ("-F", image_format, "-b", base.name)
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", *below, image], check=True)
    return DiskConfig(device="", source=str(image), format=image.suffix[1:])


@pytest.mark.parametrize("image_format", ["raw", "qcow2"])
@pytest.mark.parametrize("is_cloned", [False, True])
def test_the_first_disk_with_a_boot_sector_is_found(
    tmp_path: Path, image_format: str, *, is_cloned: bool
) -> None:
    data, partitioned, system = (
        disk(tmp_path, content, image_format, is_cloned=is_cloned)
        for content in (b"data", PARTITIONED, SYSTEM)
    )
    drive = DiskConfig(device="hdc", source="", is_cdrom=True)
    missing = DiskConfig(device="", source=str(tmp_path / new_name()), format="qcow2")

    assert bootable_disk_index((data, drive, partitioned, system, system)) == 2
    assert bootable_disk_index((system, data)) == 0
    assert bootable_disk_index((data, partitioned)) == 0
    assert bootable_disk_index((data, missing, system)) == 1
    assert bootable_disk_index((system, drive, system), preferred=(1,)) == 1
    assert bootable_disk_index((data, system, data), preferred=(2,)) == 1
    assert can_bios_boot((data, drive, system))
    assert not can_bios_boot((data, drive, partitioned))
