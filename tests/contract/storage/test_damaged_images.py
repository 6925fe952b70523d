"""A host detects images with lost data before it modifies a disk.

QEMU would read the lost data as zeros.
"""

import asyncio
import os
import struct
import subprocess
import uuid
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.transfers.imported_images import validate_image
from shared.storage.disk_images import QCOW2, VHDX
from shared.xenapi.errors import VdiIoError
from tests.contract.storage.srs import MIB, needs_qemu

pytestmark = needs_qemu
SIZE: Final = 6 * MIB
TABLE_OF_VHDX: Final = 2 * MIB


def table_of(qcow2: bytes) -> int:
    """Where the first of the tables is that say where the clusters are."""
    (top,) = struct.unpack_from(">Q", qcow2, 40)
    (entry,) = struct.unpack_from(">Q", qcow2, top)
    return int(entry) & ~(1 << 63)


def assert_refused(image: Path, kind: str, place: int, data: bytes, why: str) -> None:
    """Damage the image for this once."""
    whole = image.read_bytes()
    with image.open("r+b") as file:
        file.seek(place)
        file.write(data)
    with pytest.raises(VdiIoError, match=why):
        asyncio.run(validate_image(image, kind, SIZE))
    image.write_bytes(whole)


def test_an_image_whose_tables_lack_some_of_its_data_is_refused(tmp_path: Path) -> None:
    raw = tmp_path / "raw"
    raw.write_bytes(os.urandom(2 * MIB) + bytes(3 * MIB) + os.urandom(MIB))
    for kind, options in ((QCOW2, ()), (VHDX, ("-o", "block_size=1M"))):
        image = tmp_path / kind
        subprocess.run(["qemu-img", "convert", "-O", kind, *options, raw, image], check=True)
        asyncio.run(validate_image(image, kind, SIZE))

    qcow2, vhdx = tmp_path / QCOW2, tmp_path / VHDX
    table = table_of(qcow2.read_bytes())
    assert_refused(qcow2, QCOW2, table, bytes(8), "belong to no part of the disk")
    assert_refused(qcow2, QCOW2, table, b"\xff" * 8, "metadata is inconsistent")
    for entry in (0, 1, 5):
        place = TABLE_OF_VHDX + 8 * entry
        assert_refused(vhdx, VHDX, place, bytes(8), "its table lacks 1 of 3 blocks")
    first = vhdx.read_bytes()[TABLE_OF_VHDX:][:8]
    assert_refused(vhdx, VHDX, TABLE_OF_VHDX + 8, first, "overlaps other content")


def crc32c(data: bytes) -> int:
    """The checksum in a VHDX."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def cut_off(vhdx: Path) -> None:
    """Undo the last change of its table: only the log has it, as when the machine is switched off."""
    data = bytearray(vhdx.read_bytes())
    log = max(n for n in range(MIB, 2 * MIB, 4096) if data[n:].startswith(b"loge"))
    struct.pack_into("<Q", data, TABLE_OF_VHDX + 8 * 5, 0)
    for header in (64 << 10, 128 << 10):
        data[header + 48 : header + 64] = data[log + 32 : log + 48]
        struct.pack_into("<I", data, header + 4, 0)
        struct.pack_into("<I", data, header + 4, crc32c(bytes(data[header : header + 4096])))
    vhdx.write_bytes(data)


def test_data_that_is_only_in_the_log_of_a_vhdx_is_included(tmp_path: Path) -> None:
    vhdx, raw = tmp_path / VHDX, tmp_path / "raw"
    subprocess.run(
        ["qemu-img", "create", "-q", "-f", VHDX, "-o", "block_size=1M", vhdx, str(SIZE)], check=True
    )
    for write in ("write -P 7 0 1M", "write -P 8 5M 1M"):
        subprocess.run(["qemu-io", "-f", VHDX, "-c", write, vhdx], check=True)
    cut_off(vhdx)
    asyncio.run(validate_image(vhdx, VHDX, SIZE))
    subprocess.run(["qemu-img", "convert", "-O", "raw", vhdx, raw], check=True)
    assert raw.read_bytes() == b"\x07" * MIB + bytes(4 * MIB) + b"\x08" * MIB


def test_a_vhdx_with_large_sectors_is_not_called_damaged(tmp_path: Path) -> None:
    vhdx = tmp_path / VHDX
    subprocess.run(["qemu-img", "create", "-q", "-f", VHDX, vhdx, str(SIZE)], check=True)
    data = vhdx.read_bytes()
    item = data.index(uuid.UUID("8141bf1d-a96f-4709-ba47-f233a8faab5f").bytes_le)
    (offset,) = struct.unpack_from("<I", data, item + 16)
    place = item - item % MIB + offset
    assert_refused(vhdx, VHDX, place, struct.pack("<I", 4096), "it has 4096-byte sectors")
