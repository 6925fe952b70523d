"""Reading and writing disk contents for transfers, with real and simulated images.

Real images are accessed through qemu-nbd.
"""

from pathlib import Path

import pytest

from host_agent.shell.ports.storage import Storage
from host_agent.shell.simulated.images import SimulatedImages
from host_agent.shell.simulated.storage import SimulatedStorage
from host_agent.shell.storage.files import FileStorage
from shared.images.nbd import open_nbd_image
from shared.protocol.storage import DiskSpec, StorageConfig
from shared.xenapi.errors import SrBackendFailure
from tests.contract.storage.srs import MIB, calm, clone_order, empty_disk, needs_qemu

pytestmark = needs_qemu
BLOCK = 64 * 1024


def storage_in(folder: Path, *, is_simulated: bool) -> Storage:
    if is_simulated:
        return SimulatedStorage({}, "a", images=SimulatedImages(folder / "images"))
    return FileStorage()


async def rewrite(storage: Storage, sr: StorageConfig, name: str, offset: int, data: bytes) -> None:
    disk = DiskSpec(storage=sr, name=name, size=MIB, format=name.rpartition(".")[2])
    async with open_nbd_image(await storage.empty(disk, calm()), writes=True) as image:
        await image.write(offset, data)
        await image.flush()


async def content(storage: Storage, sr: StorageConfig, name: str) -> bytes:
    place = await storage.image_options(sr, name, name.rpartition(".")[2])
    async with open_nbd_image(place, writes=False) as image:
        assert image.size == MIB
        return await image.read(0, MIB)


@pytest.mark.parametrize("is_simulated", [False, True])
async def test_new_content_replaces_the_whole_disk_and_does_not_affect_its_clones(
    tmp_path: Path, *, is_simulated: bool
) -> None:
    storage = storage_in(tmp_path, is_simulated=is_simulated)
    place = {"location": str(tmp_path / "sr")}
    sr = StorageConfig(sr_uuid="sr", type="file", device_config=place)
    await storage.attach(sr, is_new=True)
    disk = await empty_disk(storage, sr)
    old, new = b"old" * 1_000, b"new" * 1_000
    await rewrite(storage, sr, disk, BLOCK, old)
    clone = clone_order(sr, disk)
    await storage.create_disks((clone,), calm())

    await rewrite(storage, sr, disk, 3 * BLOCK, new)

    assert await content(storage, sr, disk) == (bytes(3 * BLOCK) + new).ljust(MIB, b"\0")
    assert await content(storage, sr, clone.name) == (bytes(BLOCK) + old).ljust(MIB, b"\0")


async def test_a_raw_file_can_be_used_as_a_disk(tmp_path: Path) -> None:
    storage = storage_in(tmp_path, is_simulated=False)
    place = {"location": str(tmp_path / "sr")}
    sr = StorageConfig(sr_uuid="sr", type="file", device_config=place)
    await storage.attach(sr, is_new=True)
    disk = await empty_disk(storage, sr, "raw")
    await rewrite(storage, sr, disk, BLOCK, b"content")
    assert (tmp_path / "sr" / disk).read_bytes()[BLOCK:].startswith(b"content")


async def test_an_image_that_cannot_be_opened_says_why(tmp_path: Path) -> None:
    storage = storage_in(tmp_path, is_simulated=False)
    place = {"location": str(tmp_path / "sr")}
    sr = StorageConfig(sr_uuid="sr", type="file", device_config=place)
    await storage.attach(sr, is_new=True)
    disk = await empty_disk(storage, sr)
    (tmp_path / "sr" / disk).write_bytes(b"no image")
    with pytest.raises(SrBackendFailure, match="qcow2"):
        await content(storage, sr, disk)
