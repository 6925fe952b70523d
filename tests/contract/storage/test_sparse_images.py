"""Exports and imports that skip the holes of a disk preserve its content.

See docs/design/storage.md#sparse-disks.
"""

import os
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.transfers.imported_images import WholeImage, load_uploaded_image
from shared.images.formats.blocks import BLOCK_BYTES
from shared.images.qemu_img import file_options, run
from shared.protocol.storage import ImportDisk
from shared.storage.disk_images import QCOW2, RAW, VMDK
from shared.xenapi.errors import VdiIoError
from tests.contract.storage.srs import calm, needs_qemu
from tests.contract.storage.transfers import MIB, SIZE, Bench
from vmpool.cli.disks.raw_export import RawDecoder
from vmpool.cli.disks.vmdk import VmdkWriter
from vmpool.client.errors import OperationError

pytestmark = needs_qemu
HUGE: Final = 1 << 40


def decode(image: bytes, raw: Path) -> None:
    with raw.open("wb") as file:
        decoder = RawDecoder(file)
        for start in range(0, len(image), BLOCK_BYTES):
            if any(cluster := image[start : start + BLOCK_BYTES]):
                decoder.write(cluster)
            else:
                decoder.seek(len(cluster), os.SEEK_CUR)
        decoder.truncate(len(image))


async def test_a_qcow2_export_is_decoded_to_the_raw_disk_unless_it_is_cut(tmp_path: Path) -> None:
    bench, raw = Bench(tmp_path), tmp_path / "decoded"
    await bench.begin()
    for offset in (5 * MIB - 100, 0, SIZE - 700):
        await bench.write(offset, 700)
        image = (await bench.export(bench.top, QCOW2)).read_bytes()
        decode(image, raw)
        assert bench.digest(raw, RAW) == bench.digest(bench.top)
        with pytest.raises(OperationError, match="cannot be read"):
            decode(image[:-BLOCK_BYTES], raw)


async def test_an_export_with_a_backing_file_is_refused(tmp_path: Path) -> None:
    await run(("create", "-f", QCOW2, "-u", "-b", "base", "-F", QCOW2, tmp_path / "delta", "1M"))
    with pytest.raises(OperationError, match="backing file"):
        decode((tmp_path / "delta").read_bytes(), tmp_path / "decoded")


async def test_only_the_grains_of_a_mostly_empty_vmdk_are_imported(tmp_path: Path) -> None:
    vmdk, raw, disk = (tmp_path / name for name in (VMDK, RAW, QCOW2))
    data = os.urandom(BLOCK_BYTES)
    with vmdk.open("wb") as file, raw.open("wb") as expected:
        writer = VmdkWriter(file.write, HUGE, "disk")
        # The first run crosses the border of two grain tables, and the last one ends the disk.
        for block in (*range(500, 520), 1 << 20, HUGE // BLOCK_BYTES - 1):
            hole = block * BLOCK_BYTES - expected.tell()
            for sink in (writer, expected):
                sink.seek(hole, os.SEEK_CUR)
                sink.write(data)
        writer.truncate(HUGE)
    await run(("create", "-f", QCOW2, disk, str(HUGE)))
    sr, target = Bench(tmp_path).sr, file_options(disk, QCOW2)

    action = ImportDisk(storage=sr, location=disk.name, format=QCOW2, size=HUGE, content=VMDK)
    image = await load_uploaded_image(vmdk, action)
    assert isinstance(image, WholeImage)
    assert len(image.ranges or ()) == 3
    await image.apply(target, calm())

    await run(("compare", "-f", RAW, raw, disk))
    assert await image.estimate(target, calm()) >= disk.stat().st_size
    vmdk.write_bytes(vmdk.read_bytes().replace(data[100:200], bytes(100)))
    with pytest.raises(VdiIoError, match="damaged"):
        await image.apply(target, calm())
