"""Builds NVRAM images with UEFI variables, and QEMU's descriptions of firmware."""

import json
import struct
from pathlib import Path
from typing import Any, Final

GUID: Final = bytes(range(16))
ADDED, REPLACED, DELETED = 0x3F, 0x3E, 0x3C
SPACE: Final = 4096
HEADER: Final = 72


def variable(name: str, data: bytes, state: int = ADDED) -> bytes:
    """A variable as EDK2 stores it, aligned."""
    text = f"{name}\0".encode("utf-16-le")
    head = struct.pack("<HBBIQ16sIII", 0x55AA, state, 0, 7, 0, bytes(16), 0, len(text), len(data))
    record = head + GUID + text + data
    return record + b"\xff" * (-len(record) % 4)


def nvram(*variables: bytes, space: int = SPACE) -> bytes:
    """An image with these variables, and what the firmware needs behind them to write safely."""
    volume = bytes(40) + b"_FVH" + bytes(4) + struct.pack("<H", HEADER) + bytes(HEADER - 50)
    kind = bytes.fromhex("782cf3aa7b949a43a1802e144ec37792")
    store = kind + struct.pack("<IBB6x", 28 + space, 0x5A, 0xFE)
    return volume + store + b"".join(variables).ljust(space, b"\xff") + b"working area"


def describe(folder: Path, name: str, *features: str, **changes: Any) -> Path:
    """Write QEMU's description of a firmware, and its template."""
    folder.mkdir(exist_ok=True)
    template = folder / f"{name}.fd"
    template.write_bytes(nvram(*(variable(each, b"1") for each in features)))
    described = {
        "interface-types": ["uefi"],
        "mapping": {"nvram-template": {"filename": str(template), "format": "raw"}},
        "targets": [{"architecture": "x86_64", "machines": ["pc-q35-*"]}],
        "features": ["acpi-s3", *features],
    }
    (folder / f"{name}.json").write_text(json.dumps({**described, **changes}))
    return template
