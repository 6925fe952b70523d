"""A minimal installer CD, which writes a boot sector to the first disk and reboots.

The guest then boots from the disk. The installer and the installed boot sector each print a message
on the serial console. The CD has only the structures that a BIOS reads (El Torito, no emulation),
and no file system.
"""

from typing import Final

INSTALLING: Final = b"installing\r\n"
INSTALLED: Final = b"installed\r\n"
_CD_SECTOR: Final = 2048
_SECTOR: Final = 512
# The address at which a BIOS loads both programs. The second sector of the CD's boot image is
# written to the disk.
_ORIGIN: Final = 0x7C00
_RECORD, _CATALOG, _IMAGE = 17, 18, 19

# mov ax, 0x0301; mov bx, 0x7e00; mov cx, 1; mov dx, 0x80; int 0x13 (write one sector to the first
# disk)
_WRITE: Final = bytes.fromhex("b80103 bb007e b90100 ba8000 cd13")
# jmp 0xffff:0
_RESET: Final = bytes.fromhex("ea0000ffff")
# hlt; jmp to it
_HALT: Final = bytes.fromhex("f4 ebfd")


def installer_iso() -> bytes:
    """Return the image of the installer CD."""
    record = b"\0CD001\1EL TORITO SPECIFICATION".ljust(0x47, b"\0") + _little_endian(_CATALOG, 4)
    validation = b"\1".ljust(0x1E, b"\0") + b"\x55\xaa"
    entry = (
        b"\x88".ljust(6, b"\0")
        + _little_endian(_CD_SECTOR // _SECTOR, 2)
        + _little_endian(_IMAGE, 4)
    )
    image = _program(INSTALLING, _WRITE + _RESET) + boot_sector(INSTALLED)
    sectors = {_RECORD: record, _CATALOG: validation + entry, _IMAGE: image}
    return b"".join(
        sectors.get(number, b"").ljust(_CD_SECTOR, b"\0") for number in range(_IMAGE + 1)
    )


def boot_sector(text: bytes) -> bytes:
    """Return a boot sector that prints `text` on the first serial port, and halts the CPU."""
    return _program(text, _HALT)


def _program(text: bytes, then: bytes) -> bytes:
    """Return a boot sector that prints `text` on the first serial port and then runs `then`."""
    # xor ax, ax; mov ds, ax; mov es, ax; mov si, TEXT
    begin = bytes.fromhex("31c0 8ed8 8ec0 be")
    # lodsb; test al, al; jz after; mov dx, 0x3f8; out dx, al; jmp to the beginning of the loop
    print_loop = bytes.fromhex("ac 84c0 7406 baf803 ee ebf5")
    length = len(begin) + 2 + len(print_loop) + len(then)
    code = begin + _little_endian(_ORIGIN + length, 2) + print_loop + then + text + b"\0"
    return code.ljust(_SECTOR - 2, b"\0") + b"\x55\xaa"


def _little_endian(number: int, size: int) -> bytes:
    return number.to_bytes(size, "little")
