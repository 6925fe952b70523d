"""Imports of qcow2 deltas, with QEMU's tools and in memory. A hostile delta changes nothing."""

import asyncio
import ctypes
import os
import struct
import subprocess
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from host_agent.shell.ports.images import Images
from host_agent.shell.ports.storage import Storage
from host_agent.shell.storage.files import FileStorage
from host_agent.shell.transfers.disks import DiskTransfers, DiskUntouched
from host_agent.shell.transfers.staging_files import STAGING_PREFIX
from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.parts import DiskRange
from shared.images.formats.qcow2 import Qcow2Layout
from shared.images.image_map import QEMU_IMAGES
from shared.protocol.requests.transfer import (
    CHUNK_BYTES_MAX,
    EndTransfer,
    OpenTransfer,
    TransferPending,
    WriteTransfer,
)
from shared.protocol.storage import DiskSpec, ImportDisk, StorageConfig
from shared.storage.disk_images import QCOW2, QCOW2_DELTA
from shared.xenapi.errors import XenApiError
from tests.contract.storage.srs import calm, needs_qemu
from vmpool.simulator.memory.images import DISK_BYTES, MemoryImages, MemoryStorage, image_bytes
from vmpool.simulator.memory.received import MemoryReceivedFiles
from vmpool.simulator.memory.stall import StorageStall

pytestmark = needs_qemu
FIRST, SECOND, OTHER = (str(uuid.UUID(int=number)) for number in (1, 2, 3))
# The offsets of the L1 table, the L2 table and the data in the image of a small disk.
L1, L2, DATA = (number * BLOCK_BYTES for number in (3, 4, 5))
IN_OPEN: Final = 0x20
IN_CREATE: Final = 0x100
RELAYED_BYTES: Final = 4 * BLOCK_BYTES


def delta(*words: str | None, own: str = SECOND, parent: str = FIRST) -> bytes:
    """Return a delta with a word for each half of the disk: None omits it, and "" zeroes it."""
    data, zeros = Blocks(DISK_BYTES), Blocks(DISK_BYTES)
    for number, word in enumerate(words):
        if word is not None:
            (data if word else zeros).add(number * CHUNK_BYTES_MAX, CHUNK_BYTES_MAX)
    disk = image_bytes("+".join(word or "" for word in words))
    layout = Qcow2Layout(data, zeros, own=own, parent=parent)
    parts: Any = layout.parts(0, layout.size)
    return b"".join(
        disk[x.start : x.start + x.length] if isinstance(x, DiskRange) else x for x in parts
    )


class Host:
    """A host with one disk, which receives imports over the message bus."""

    def __init__(self, directory: Path, *, is_real: bool) -> None:
        self.storage: Storage = FileStorage()
        self.images: Images = QEMU_IMAGES
        files = None
        if not is_real:
            disks, stall = dict[str, bytes](), StorageStall()
            self.storage = MemoryStorage(disks, "a", faults=lambda _: None, stall=stall)
            self.images = images = MemoryImages(disks, lambda _: None, stall=stall)
            files = MemoryReceivedFiles(images)
        self.transfers = DiskTransfers(self.storage, directory, images=self.images, files=files)
        location = {"location": str(directory / "sr")}
        self.sr = StorageConfig(sr_uuid="sr", type="file", device_config=location)
        self.disk, self.holds = f"{uuid.uuid4()}.qcow2", ""

    async def receive(self, image: bytes, *, is_disposable: bool = False) -> None:
        """Import an image, and remember the content ID as the pool does."""
        disk: Any = {"storage": self.sr, "location": self.disk, "format": QCOW2, "size": DISK_BYTES}
        action = ImportDisk(
            **disk, content=QCOW2_DELTA, holds=(*self.holds.split(),), is_disposable=is_disposable
        )
        handle = self.transfers.handle
        running = asyncio.ensure_future(self.transfers.run("t", action, calm(), lambda: 1))
        while isinstance(await handle(OpenTransfer(transfer="t")), TransferPending):
            assert not running.done()
        for offset in range(0, len(image), RELAYED_BYTES):
            # Like the master, omit zeros, and repeat a request whose response was lost.
            for data in 2 * [image[offset : offset + RELAYED_BYTES]]:
                if any(data):
                    await handle(WriteTransfer(transfer="t", offset=offset, data=data))
        await handle(EndTransfer(transfer="t", is_complete=True, length=len(image)))
        observed = await running
        assert observed is not None
        self.holds = observed.disks[0].content

    async def has(self, content: str) -> bool:
        options = await self.storage.image_options(self.sr, self.disk, QCOW2)
        async with self.images.open_image(options, writes=False) as image:
            return await image.read(0, DISK_BYTES) == image_bytes(content)


@pytest.fixture(params=["qemu", "memory"])
async def host(request: pytest.FixtureRequest, tmp_path: Path) -> Host:
    """A host whose disk has the content "a+b", with the ID FIRST."""
    host = Host(tmp_path, is_real=request.param == "qemu")
    await host.storage.attach(host.sr, is_new=True)
    spec = DiskSpec(storage=host.sr, name=host.disk, size=DISK_BYTES)
    await host.storage.create_disks((spec,), calm())
    await host.receive(delta("a", "b", own=FIRST, parent=""))
    return host


@pytest.mark.parametrize("is_disposable", [False, True])
async def test_a_delta_applies_its_data_and_its_zero_clusters_and_nothing_else(
    host: Host, is_disposable: bool
) -> None:
    await host.receive(delta(None, "c"), is_disposable=is_disposable)
    assert (await host.has("a+c"), host.holds) == (True, SECOND)

    await host.receive(delta("", None, own=OTHER, parent=SECOND), is_disposable=is_disposable)
    assert (await host.has("+c"), host.holds) == (True, OTHER)

    # These data clusters contain only zeros.
    await host.receive(delta("d", "\0", parent=OTHER), is_disposable=is_disposable)
    assert (await host.has("d+"), host.holds) == (True, SECOND)


async def test_a_disposable_disk_needs_no_staging_file_and_keeps_none_of_its_old_data(
    host: Host, tmp_path: Path
) -> None:
    host.holds = ""
    (tmp_path / "sr").mkdir(exist_ok=True)

    with watching(tmp_path / "sr", IN_CREATE) as events:
        await host.receive(delta("\0", None, parent=""), is_disposable=True)
        assert STAGING_PREFIX.encode() not in events()

    assert (await host.has("+"), host.holds) == (True, SECOND)


async def test_an_image_without_a_base_replaces_the_disk(host: Host) -> None:
    await host.receive(delta(None, "c", parent=""))
    assert (await host.has("+c"), host.holds) == (True, SECOND)


async def test_a_delta_for_another_base_is_refused_and_the_error_names_the_content(
    host: Host,
) -> None:
    with pytest.raises(DiskUntouched) as refused:
        await host.receive(delta("c", "d", parent=OTHER))
    assert list(refused.value.description) == ["VDI_CONTENT_ID_MISMATCH", OTHER, FIRST]
    assert await host.has("a+b")


def patched(offset: int, layout: str, value: int) -> bytes:
    image = bytearray(delta("c", "d"))
    struct.pack_into(layout, image, offset, value)
    return bytes(image)


async def test_a_damaged_delta_is_refused_before_the_disk_changes(host: Host) -> None:
    for image, reason in (
        (b"raw data" * 512, "no qcow2 header"),
        (delta("c", "d")[:80], "incomplete"),
        (delta("c", "d")[:-1], "incomplete"),
        (delta("c", "d", parent="")[:-1], "incomplete"),
        (patched(20, ">I", 9), "default options"),  # the cluster size
        (patched(24, ">Q", DISK_BYTES + 512), "larger than the disk"),
        (patched(32, ">I", 2), "default options"),  # encryption
        (patched(36, ">I", 0), "too short"),
        (patched(40, ">Q", 1 << 63), "incomplete"),  # the offset of the L1 table
        (patched(72, ">Q", 16), "default options"),  # extended L2 entries
        (patched(128, ">B", 1), "names a backing file"),  # the flag of a whole disk
        (patched(L1, ">Q", L1), "overlaps"),
        (patched(L1, ">Q", 1 << 50), "incomplete"),
        (patched(L2 + 120, ">Q", DATA), "overlaps"),
        (patched(L2 + 120, ">Q", 1 << 63), "overlaps"),  # the header as data
        (patched(L2 + 120, ">Q", 1 << 50), "incomplete"),
        (patched(L2 + 120, ">Q", 1 << 62 | DATA), "compressed"),
    ):
        with pytest.raises(DiskUntouched) as refused:
            await host.receive(image)
        assert refused.value.description[0] == "VDI_IO_ERROR"
        assert reason in refused.value.description[1]
    assert await host.has("a+b")


async def test_a_damaged_delta_or_one_for_other_content_fails_on_a_disposable_disk(
    host: Host,
) -> None:
    for image, reason in (
        (delta("c", "d", parent=OTHER), "VDI_CONTENT_ID_MISMATCH"),
        (delta("c", "d", parent=""), "VDI_CONTENT_ID_MISMATCH"),
        (b"", "incomplete"),
        (delta("c", "d")[:L2], "incomplete"),
        (delta("c", "d")[:-1], "incomplete"),
        (delta("c", "d")[:-BLOCK_BYTES], "incomplete"),
        (delta("c", "d") + bytes(BLOCK_BYTES), "after its last cluster"),
        (patched(24, ">Q", 1 << 40), "too short"),
        (patched(24, ">Q", DISK_BYTES + 512), "larger than the disk"),
        (patched(40, ">Q", 0), "overlaps"),
        (patched(40, ">Q", 1 << 63), "too far"),
        (patched(L1, ">Q", L1), "order"),
        (patched(L2 + 120, ">Q", DATA), "order"),
        (patched(L2 + 120, ">Q", 1 << 62 | DATA), "compressed"),
    ):
        with pytest.raises(XenApiError) as failed:
            await host.receive(image, is_disposable=True)
        assert reason in " ".join(failed.value.description)
        assert not isinstance(failed.value, DiskUntouched)


@contextmanager
def watching(path: Path, mask: int) -> Iterator[Callable[[], bytes]]:
    """Yield a function that returns the file's inotify events since its last call."""
    libc = ctypes.CDLL(None)
    with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as events:
        assert libc.inotify_add_watch(events.fileno(), bytes(path), mask) > 0
        yield lambda: events.read(BLOCK_BYTES) or b""


def create_image(path: Path, *options: str) -> bytes:
    command = ("qemu-img", "create", "-q", "-f", QCOW2, *options, str(path), str(DISK_BYTES))
    subprocess.run(command, check=True)
    return path.read_bytes()


async def test_no_file_that_a_delta_names_is_opened(host: Host, tmp_path: Path) -> None:
    secret, file = tmp_path / f"{FIRST}.qcow2", tmp_path / "delta"
    protocol = f'json:{{"driver": "file", "filename": "{secret}", "x": "/x"}}'
    with_data_file = create_image(file, "-o", f"data_file={secret},data_file_raw=on")
    # Without its feature bit, only the header extension names the data file.
    with_hidden_data_file = with_data_file[:72] + bytes(24) + with_data_file[96:]
    with_protocol = create_image(file, "-u", "-F", "raw", "-b", protocol)
    with_base = create_image(file, "-u", "-F", "raw", "-b", str(secret))
    secret.write_bytes(image_bytes("secret+secret"))

    with watching(secret, IN_OPEN) as was_opened:
        for image in (with_data_file, with_hidden_data_file, with_protocol):
            with pytest.raises(DiskUntouched):
                await host.receive(image)
        await host.receive(with_base)
        assert (await host.has("a+b"), host.holds) == (True, "")
        host.holds = FIRST
        for image in (with_data_file, with_hidden_data_file, with_protocol):
            with pytest.raises(XenApiError):
                await host.receive(image, is_disposable=True)
        await host.receive(with_base.ljust(L2, b"\0"), is_disposable=True)
        assert not was_opened()
        secret.read_bytes()
        assert was_opened()
