"""Disks of paravirtual guests: an ext4 file system with a GRUB configuration, and no boot code."""

import struct
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

MIB: Final = 1 << 20
# Prints the command line, a space and the ramdisk to the serial port, and stops:
#   mov ebx,esi; mov dx,0x3f8; mov esi,[ebx+0x228]; next: lodsb; test al,al; jz done; out dx,al;
#   jmp next; done: mov al,' '; out dx,al; mov esi,[ebx+0x218]; mov ecx,[ebx+0x21c]; rep outsb;
#   mov al,'\n'; out dx,al; stop: hlt; jmp stop
_PRINT_ARGUMENTS: Final = bytes.fromhex(
    "89f366baf8038bb328020000ac84c07403eeebf8b020ee8bb3180200008b8b1c020000f36eb00aeef4ebfd"
)


def tiny_kernel() -> bytes:
    """Return a kernel in Linux's format that prints its command line and its ramdisk."""
    header = bytearray(1024)
    struct.pack_into("<B", header, 0x1F1, 1)  # setup_sects
    struct.pack_into("<HBB4sH", header, 0x1FE, 0xAA55, 0xEB, 0x3A, b"HdrS", 0x206)
    struct.pack_into("<BHI", header, 0x211, 1, 0, MIB)  # loadflags, code32_start
    struct.pack_into("<I", header, 0x22C, 0x37FFFFFF)  # initrd_addr_max
    struct.pack_into("<I", header, 0x238, 2047)  # cmdline_size
    return bytes(header) + _PRINT_ARGUMENTS.ljust(4096, b"\0")


def write_pv_disk(
    path: Path, files: Mapping[str, bytes], *, is_partitioned: bool = False, boot_code: bytes = b""
) -> None:
    """Write a raw disk with these files, in its only partition or without a partition table."""
    content, offset = path.with_suffix(".files"), MIB if is_partitioned else 0
    for name, data in files.items():
        (content / name).parent.mkdir(parents=True, exist_ok=True)
        (content / name).write_bytes(data)
    size = (8 + 2 * sum(map(len, files.values())) // MIB) * MIB
    with path.open("wb") as disk:
        disk.truncate(offset + size)
        if is_partitioned:
            entry = struct.pack("<B3xB3xII", 0x80, 0x83, offset // 512, size // 512)
            disk.write(boot_code[:446].ljust(446, b"\0") + entry.ljust(64, b"\0") + b"\x55\xaa")
    options = ["-q", "-F", "-d", str(content), "-E", f"offset={offset},nodiscard"]
    subprocess.run(["mkfs.ext4", *options, path, f"{size >> 10}k"], check=True, capture_output=True)
