"""A host with an SR on a real Ceph, behind a real libvirtd."""

import contextlib
import uuid
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.storage import volumes as pool_storage
from host_agent.shell.storage.ceph.images import list_images
from host_agent.shell.storage.files import FileStorage
from host_agent.shell.storage.router import StorageRouter
from shared.images.options import ImageOptions
from shared.images.qemu_img import file_options, run
from shared.protocol.storage import DiskSpec, StorageConfig
from shared.storage.sr_types import SrDriver
from tests.contract.hypervisors import DAEMON, running_hypervisor
from tests.contract.storage.locations import Place
from tests.contract.storage.srs import calm, names_in

MIB = 1 << 20
# Of a Ceph's objects, which volumes are made of.
SIZE = 4 * MIB


def sr_at(place: Place, **other: str) -> StorageConfig:
    said = {**place.device_config, **other}
    return StorageConfig(sr_uuid=str(uuid.uuid4()), type=place.type, device_config=said)


class Host:
    """A host with an SR there, and a folder for another SR."""

    def __init__(self, hypervisor: LibvirtHypervisor, place: Place, folder: Path) -> None:
        self.hypervisor = hypervisor
        self.storage = StorageRouter(
            {
                SrDriver.DIRECTORY: FileStorage,
                SrDriver.CEPH: partial(pool_storage.PoolStorage, hypervisor),
            }
        )
        self.pools = pool_storage.PoolStorage(hypervisor)
        self.sr = sr_at(place)
        self.files = StorageConfig(
            sr_uuid=str(uuid.uuid4()), type="file", device_config={"location": str(folder)}
        )

    def order(self, source: str = "", size: int = SIZE, **changes: Any) -> DiskSpec:
        values: dict[str, Any] = {
            "storage": self.sr,
            "name": f"{uuid.uuid4()}.raw",
            "format": "raw",
        }
        if source:
            values |= {"source": source, "source_storage": self.sr, "source_format": "raw"}
        return DiskSpec(size=size, **{**values, **changes})

    async def disk(self, size: int = SIZE) -> str:
        order = self.order(size=size)
        await self.storage.create_disks((order,), calm())
        return order.name

    async def volumes(self) -> list[str]:
        """All volumes of disks, drafts' marks among them."""
        names = await list_images(await self.pools.tool(self.sr))
        return sorted(name for name in names if not name.startswith("vmpool-sr."))

    async def image(self, name: str) -> ImageOptions:
        return await self.storage.image_options(self.sr, name, "raw")


@contextlib.asynccontextmanager
async def a_host(place: Place, folder: Path) -> AsyncIterator[Host]:
    async with running_hypervisor(DAEMON) as hypervisor:
        assert isinstance(hypervisor, LibvirtHypervisor)
        host = Host(hypervisor, place, folder / "files")
        await host.storage.attach(host.sr, is_new=True)
        try:
            yield host
        finally:
            for name in await names_in(host.storage, host.sr):
                await host.storage.delete(host.sr, name)
            await host.storage.detach(host.sr, is_final=True)


async def written(place: ImageOptions, folder: Path, byte: int) -> None:
    """Fill an image with this byte."""
    path = folder / "pattern"
    path.write_bytes(bytes([byte]) * SIZE)
    arguments = ("convert", "-n", "--image-opts", "--target-image-opts")
    await run((*arguments, file_options(path, "raw"), place), key=place.key)


async def content(place: ImageOptions, folder: Path) -> bytes:
    path = folder / "read"
    arguments = ("convert", "-O", "raw", "--image-opts", place, path)
    await run(arguments, key=place.key)
    return path.read_bytes()
