"""UEFI boot entries for a VM whose disks were installed elsewhere.

Without an entry, the firmware finds only `EFI/BOOT/BOOTX64.EFI`. An entry that consists of a file
path makes it search all file systems, and is skipped if none has the file (UEFI 2.10, 3.1.2).

A UEFI VM without variables gets four boot entries, and no more because OVMF probes all devices for
each.

See docs/design/storage.md#imports-from-other-hypervisors.
"""

import struct
import uuid
from typing import Final

from shared.xenapi.varstored import EfiVariable, encode_variables

# The paths below `EFI`. Only shim passes Secure Boot, so it precedes GRUB. Keep the list short: at
# each boot, OVMF probes all devices again for each entry. Other systems install a fallback loader.
LOADERS: Final = (
    r"debian\shimx64.efi",
    r"debian\grubx64.efi",
    r"ubuntu\shimx64.efi",
    r"Microsoft\Boot\bootmgfw.efi",
)
_GLOBAL_VARIABLE: Final = uuid.UUID("8be4df61-93ca-11d2-aa0d-00e098032b8c").bytes_le
_NON_VOLATILE_AT_BOOT_AND_RUNTIME: Final = 7
_ACTIVE: Final = 1
# The type and subtype of a device path's node for a file, and the node that ends the path.
_FILE_NODE: Final = b"\x04\x04"
_END_NODE: Final = b"\x7f\xff\x04\x00"


def default_boot_entries() -> str:
    """Return a value for `VM.NVRAM` that boots the first of the LOADERS that exists.

    It has no Secure Boot keys, so the VM gets the firmware's, like any new VM.
    """
    values = {f"Boot{number:04X}": _load_option(path) for number, path in enumerate(LOADERS)}
    values["BootOrder"] = struct.pack(f"<{len(LOADERS)}H", *range(len(LOADERS)))
    return encode_variables(
        [
            EfiVariable(_GLOBAL_VARIABLE, name, _NON_VOLATILE_AT_BOOT_AND_RUNTIME, bytes(16), data)
            for name, data in values.items()
        ]
    )


def _load_option(loader: str) -> bytes:
    label, file = (f"{text}\0".encode("utf-16-le") for text in (loader, rf"\EFI\{loader}"))
    path = _FILE_NODE + struct.pack("<H", 4 + len(file)) + file + _END_NODE
    return struct.pack("<IH", _ACTIVE, len(path)) + label + path
