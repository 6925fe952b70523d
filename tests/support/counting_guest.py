"""A guest without an operating system that writes numbered records, and a check of its disk.

At each timer tick, the guest writes its own boot sector to the start of the next 64 KiB cluster.
That sector contains its address. The guest stops for good if it sees an I/O error.
"""

import asyncio
import struct
import subprocess
from operator import methodcaller
from pathlib import Path
from typing import Final

from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from shared.protocol.messages import DomainConfig

CLUSTER_BYTES: Final = 1 << 16
_ADDRESS_OFFSET: Final = 0x48
# xor ax,ax; mov ds,ax; sti; again: hlt; add dword [0x7c48],128; mov si,0x7c40; mov ax,0x4300;
# mov dl,0x80; int 0x13; jnc again; cli; hlt
_CODE: Final = bytes.fromhex("31c08ed8fb f4 668106487c80000000 be407c b80043 b280 cd13 73ea faf4")
# One sector from 0000:7c00.
_PACKET: Final = struct.pack("<BBHHHQ", 16, 0, 1, 0x7C00, 0, 0)
BOOT_SECTOR: Final = (_CODE.ljust(0x40, b"\0") + _PACKET).ljust(510, b"\0") + b"\x55\xaa"


def install(image: Path, scratch: Path) -> None:
    """Write the guest to the first sector of an image, whose suffix is its format."""
    (sector := scratch / "boot-sector").write_bytes(BOOT_SECTOR)
    write = ["qemu-io", "-f", image.suffix[1:], "-c", f"write -s {sector} 0 512", str(image)]
    subprocess.run(write, check=True, capture_output=True)


async def wait_for_writes(
    hypervisor: LibvirtHypervisor, guest: DomainConfig, count: int = 3
) -> int:
    """Wait until the guest has written `count` more records, and return its process's total."""

    async def writes() -> int:
        query = methodcaller("blockStats", "vda")
        return int((await hypervisor.query_domain(guest.vm_uuid, guest.incarnation, query))[2])

    wanted = await writes() + count
    while (total := await writes()) < wanted:  # noqa: ASYNC110 - QEMU has no event for writes
        await asyncio.sleep(0.05)
    return total


def count_records(image: Path, scratch: Path) -> int:
    """Return the number of records in an image, and assert that none is missing or misplaced."""
    raw = scratch / "content.raw"
    convert = ["qemu-img", "convert", "-U", "-f", image.suffix[1:], str(image), str(raw)]
    subprocess.run(convert, check=True, capture_output=True)
    with raw.open("rb") as file:
        addresses = []
        for offset in range(CLUSTER_BYTES, raw.stat().st_size, CLUSTER_BYTES):
            file.seek(offset + _ADDRESS_OFFSET)
            addresses.append(int.from_bytes(file.read(8), "little"))
    written = [address for address in addresses if address]
    expected = [number * CLUSTER_BYTES // 512 for number in range(1, len(written) + 1)]
    assert addresses[: len(written)] == expected
    return len(written)
