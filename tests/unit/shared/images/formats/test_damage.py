"""Damage that QEMU does not notice is found before an image is imported."""

import os
import struct
from collections.abc import Callable

import pytest

from shared.images.formats.vhd import VHD_BLOCK, Read, check_vhd
from shared.images.formats.vmdk import check_vmdk
from tests.support.clients.xen_orchestra import vhd_of
from vmpool.cli.disks.vmdk import GRAIN_BYTES, VmdkWriter

SECTOR = 512
# In two tables, of which each lists 512.
GRAINS = (0, 3, 600)
TABLE = struct.pack("<QII", 4, 0, 1)


def checked(check: Callable[[Read, int], None], image: bytes) -> None:
    check(lambda place, length: image[place : place + length], len(image))


def changed(image: bytes, place: int, data: bytes) -> bytes:
    return image[:place] + data + image[place + len(data) :]


def a_vmdk() -> bytes:
    image = bytearray()
    writer = VmdkWriter(image.extend, 700 * GRAIN_BYTES, "disk")
    for grain in range(700):
        if grain in GRAINS:
            writer.write(os.urandom(GRAIN_BYTES))
        else:
            writer.seek(GRAIN_BYTES)
    writer.truncate(700 * GRAIN_BYTES)
    return bytes(image)


def test_a_vmdk_whose_tables_do_not_fit_its_data_is_refused() -> None:
    image = a_vmdk()
    checked(check_vmdk, image)
    table = image.index(TABLE) + SECTOR
    with pytest.raises(ValueError, match="its tables lack 2 of 3 grains"):
        checked(check_vmdk, changed(image, table, bytes(SECTOR)))
    other = image[table + 4 * GRAINS[1] :][:4]
    with pytest.raises(ValueError, match="entry of grain 0 points to other data"):
        checked(check_vmdk, changed(image, table, other))


def test_a_vmdk_whose_tables_are_not_as_their_copy_is_refused() -> None:
    # Of one grain, which is in sector 5: the directories are in sectors 1 and 2, their tables in 3
    # and 4.
    header = struct.pack("<4sII4QI3Q", b"KDMV", 1, 3, 128, 128, 0, 0, 4, 1, 2, 5)
    image = b"".join(
        (part if isinstance(part, bytes) else struct.pack("<I", part)).ljust(SECTOR, b"\0")
        for part in (header, 3, 4, 5, 5)
    )
    checked(check_vmdk, image)
    for place in (3 * SECTOR, 4 * SECTOR):
        with pytest.raises(ValueError, match="differ from their copy"):
            checked(check_vmdk, changed(image, place, bytes(SECTOR)))


def test_a_vhd_that_has_lost_a_sector_before_or_behind_its_blocks_is_refused() -> None:
    blocks = {number: os.urandom(VHD_BLOCK) for number in (0, 2)}
    for is_difference in (True, False):
        image = vhd_of(4 * VHD_BLOCK, blocks, is_difference=is_difference)
        checked(check_vhd, image)
        # The footer's copy, the header, the table of blocks, the footer.
        for place in (0, SECTOR, 3 * SECTOR, len(image) - SECTOR):
            with pytest.raises(ValueError, match=r"checksum|overlaps other content"):
                checked(check_vhd, changed(image, place, bytes(SECTOR)))
