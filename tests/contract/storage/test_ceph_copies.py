"""Copies of disks in a real Ceph need only the space of their data, and use each SR's own key."""

import base64
import os
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from msgspec.structs import replace

from deploy.lab.ceph import Ceph
from host_agent.shell.storage.bulk_writes import estimate_copies
from host_agent.shell.storage.ceph import images
from host_agent.shell.storage.ceph.commands import Rbd
from host_agent.shell.storage.volumes import PoolStorage
from shared.images.nbd import open_nbd_image
from shared.protocol.storage import DiskSpec, StorageConfig
from shared.storage.drivers.ceph import KEY, OBJECT_BYTES
from tests.contract.storage.ceph_hosts import content
from tests.contract.storage.srs import calm, needs_qemu, new_name
from tests.support.lab.ceph import needs_ceph, own_loopback_address, running_ceph

pytestmark = [needs_qemu, needs_ceph, pytest.mark.nightly]
SIZE: Final = 16 * OBJECT_BYTES
DATA: Final = os.urandom(4096)


class WithoutLibvirt(PoolStorage):
    """The driver, which takes an SR's key from its device_config."""

    def __init__(self) -> None:
        super().__init__(None)  # type: ignore[arg-type]

    async def tool(self, storage: StorageConfig) -> Rbd:
        return Rbd(storage, base64.b64decode(storage.device_config[KEY]))


@pytest.fixture(scope="module")
def ceph() -> Iterator[Ceph]:
    with running_ceph(own_loopback_address()) as cluster:
        yield cluster


async def a_disk_in_a_new_sr(ceph: Ceph, storage: PoolStorage) -> DiskSpec:
    """Create a pool with its own user, and a disk that begins with DATA."""
    name = str(uuid.uuid4())
    ceph.run_tool("osd", "pool", "create", name, "1")
    capabilities = ("mon", "profile rbd", "osd", f"profile rbd pool={name}")
    key = ceph.run_tool("auth", "get-or-create-key", f"client.{name}", *capabilities).strip()
    config = {"hosts": ceph.address, "pool": name, "user": name, KEY: key}
    sr = StorageConfig(sr_uuid=name, type="rbd", device_config=config, space_reserve=1)
    await images.create_marker(await storage.tool(sr), f"vmpool-sr.{name}")
    disk = DiskSpec(storage=sr, name=new_name("raw"), size=SIZE, format="raw")
    await storage.create_disks((disk,), calm())
    async with open_nbd_image(await storage.empty(disk, calm()), writes=True) as image:
        await image.write(0, DATA)
        await image.flush()
    return disk


def copy_of(disk: DiskSpec, *, is_linked: bool = False) -> DiskSpec:
    origin = {"source": disk.name, "source_format": "raw", "source_storage": disk.storage}
    return replace(disk, name=new_name("raw"), is_linked=is_linked, **origin)


async def test_only_the_data_of_a_clone_is_estimated_and_discarded(
    ceph: Ceph, tmp_path: Path
) -> None:
    storage = WithoutLibvirt()
    clone = copy_of(await a_disk_in_a_new_sr(ceph, storage), is_linked=True)
    await storage.create_disks((clone,), calm())

    needed = await estimate_copies((copy_of(clone),), storage.image_options, calm())
    emptied = await storage.empty(clone, calm())

    assert OBJECT_BYTES <= needed < 2 * OBJECT_BYTES
    assert not any(await content(emptied, tmp_path))


async def test_a_disk_is_copied_to_an_sr_with_another_key(ceph: Ceph, tmp_path: Path) -> None:
    storage = WithoutLibvirt()
    source, other = [await a_disk_in_a_new_sr(ceph, storage) for _ in range(2)]
    copy = replace(copy_of(source), storage=other.storage)

    await storage.create_disks((copy,), calm())

    options = await storage.image_options(copy.storage, copy.name, "raw")
    assert (await content(options, tmp_path)).rstrip(b"\0") == DATA.rstrip(b"\0")


async def test_a_flattened_clone_leaves_no_snapshot_on_its_source(
    ceph: Ceph, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(images, "DEPTH_MAX", 0)
    storage = WithoutLibvirt()
    disk = await a_disk_in_a_new_sr(ceph, storage)

    await storage.create_disks((copy_of(disk, is_linked=True),), calm())

    assert await (await storage.tool(disk.storage)).query("snap", "ls", disk.name) == []
