"""Exports and imports disks by HTTP and NBD, as clients do."""

import asyncio
import hashlib
import http.client
import os
import ssl
import subprocess
import urllib.request
import uuid
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from host_agent.shell.ports.storage import Storage
from host_agent.shell.storage.files import FileStorage
from host_agent.shell.streams.server import StreamServer
from host_agent.shell.streams.stream import ExportStream, Stream
from host_agent.shell.transfers.exported_images import ExportedImage, build_layout
from shared.images.formats.stored import StoredData
from shared.images.image_map import top_files
from shared.images.nbd import open_nbd_image
from shared.protocol.storage import BaseDisk, DiskSpec, ExportDisk, StorageConfig
from shared.storage.disk_images import QCOW2
from shared.tls.contexts import TlsSettings
from tests.contract.storage.srs import calm

MIB = 1 << 20
SIZE = 9 * MIB + 512
PIECE = 300_000


class Bench:
    """A folder with a disk that is written to and snapshotted."""

    def __init__(self, folder: Path, size: int = SIZE) -> None:
        self.storage: Storage = FileStorage()
        self.folder, self.size = folder, size
        place = {"location": str(folder / "sr")}
        self.sr = StorageConfig(sr_uuid="sr", type="file", device_config=place)
        self.top = ""
        self.tls = TlsSettings()

    async def begin(self) -> None:
        await self.storage.attach(self.sr, is_new=True)
        self.top = await self.image()

    async def image(self, base: str = "") -> str:
        name = f"{uuid.uuid4()}.qcow2"
        order = DiskSpec(storage=self.sr, name=name, size=self.size, source=base, base=base)
        await self.storage.create_disks((order,), calm())
        return name

    async def write(self, offset: int, length: int) -> None:
        place = await self.storage.image_options(self.sr, self.top, QCOW2)
        async with open_nbd_image(place, writes=True) as image:
            await image.write(offset, os.urandom(length))

    async def snapshot(self) -> tuple[str, str]:
        """Continue in a new overlay, and return the previous image and a snapshot of it."""
        below, kept = self.top, await self.image(self.top)
        self.top = await self.image(below)
        return below, kept

    async def export(self, name: str, content: str, **more: Any) -> Path:
        place = await self.storage.image_options(self.sr, name, QCOW2)
        own = Path(name).stem
        action = ExportDisk(
            storage=self.sr,
            location=name,
            format=QCOW2,
            size=self.size,
            content=content,
            uuid=own,
            **more,
        )
        target = self.folder / f"{own}.{content}"
        async with open_nbd_image(place, writes=False) as source:
            stored = StoredData()
            layout = await build_layout(
                self.storage, place, source.size, action, calm(), stored=stored
            )
            files = top_files(place, stored.files)
            image = ExportedImage(source, layout)
            with target.open("wb") as file:
                for offset in range(0, image.size, PIECE):
                    file.write(await image.read(offset, min(PIECE, image.size - offset)))
            stream = ExportStream(source.path, source.size, layout, stored, files)
            stream.result.set_result(None)
            assert await self.received(stream) == target.read_bytes()
        assert target.stat().st_size == image.size
        return target

    async def received(self, stream: Stream) -> bytes:
        """Return the data that a client downloads from the host."""
        server, trusted = StreamServer(), self.tls.certificate

        def answer() -> bytes:
            context = ssl.create_default_context(cafile=trusted) if trusted else None
            with urllib.request.urlopen(server.offer(stream), context=context) as response:
                return bytes(response.read())

        async with server.serve("127.0.0.1", 0, advertised="localhost", tls=self.tls):
            return await asyncio.to_thread(answer)

    def base(self, name: str) -> BaseDisk:
        own = Path(name).stem
        return BaseDisk(storage=self.sr, location=name, format=QCOW2, uuid=own)

    def digest(self, image: Path | str, driver: str = QCOW2) -> str:
        raw = self.folder / "raw"
        path = image if isinstance(image, Path) else self.folder / "sr" / image
        subprocess.run(
            ["qemu-img", "convert", "-f", driver, "-O", "raw", str(path), str(raw)], check=True
        )
        return hashlib.sha256(raw.read_bytes()).hexdigest()


def put(url: str, body: bytes) -> tuple[int, str]:
    place = urlsplit(url)
    connection = http.client.HTTPConnection(place.netloc, timeout=300)
    connection.request("PUT", f"{place.path}?{place.query}", body)
    answer = connection.getresponse()
    return answer.status, answer.read().decode()


async def read(port: int, name: str, target: Path, *, tls: Path | None = None) -> str:
    """Copy an export, and return what qemu-img complains of."""
    place = f"driver=nbd,server.type=inet,server.host=127.0.0.1,server.port={port},export={name}"
    trusted = f"tls-creds-x509,id=tls,dir={tls},endpoint=client"
    process = await asyncio.create_subprocess_exec(
        *("qemu-img", "convert", "-O", "raw"),
        *(("--object", trusted) if tls else ()),
        *("--image-opts", f"{place},tls-creds=tls" if tls else place, str(target)),
        stderr=asyncio.subprocess.PIPE,
    )
    _, complaint = await process.communicate()
    return complaint.decode()
