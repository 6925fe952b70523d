"""Exported images as QEMU reads them, and reimporting differencing images."""

import asyncio
import hashlib
import itertools
import math
import os
import socket
import threading
import time
import urllib.request
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import anyio
import pytest
from msgspec.structs import replace

from host_agent.shell.storage.files import FileStorage
from host_agent.shell.streams.server import StreamServer
from host_agent.shell.streams.stream import WRITE_PERMIT_S, ImportStream, Stream
from host_agent.shell.transfers import disks
from host_agent.shell.transfers.disks import DiskTransfers, DiskUntouched
from host_agent.shell.transfers.imported_images import (
    apply_difference,
    load_difference,
    load_uploaded_image,
    vhd_uuid,
)
from shared.images import image_map
from shared.images.formats.vhd import vhd_difference
from shared.images.nbd import open_nbd_image
from shared.images.options import ImageOptions
from shared.images.qemu_img import run
from shared.protocol.requests.transfer import (
    ChangedBlocks,
    EndTransfer,
    OpenTransfer,
    ReadChangedBlocks,
    TransferOpened,
    WriteTransfer,
)
from shared.protocol.storage import BaseDisk, ExportDisk, ImportDisk
from shared.storage.disk_images import QCOW2, QCOW2_DELTA, RAW, VHD
from shared.tls.certificates import ensure_certificate
from shared.tls.contexts import TlsSettings
from shared.xenapi.errors import VdiContentIdMismatch, VdiIoError
from tests.contract.storage.srs import calm, needs_qemu, opened, qemu_io
from tests.contract.storage.transfers import MIB, SIZE, Bench
from tests.support.clients.xen_orchestra import vhd_of

pytestmark = needs_qemu


@pytest.mark.parametrize(
    ("content", "driver"), [(VHD, "vpc"), (QCOW2, QCOW2), (QCOW2_DELTA, QCOW2), (RAW, RAW)]
)
async def test_a_whole_export_is_what_qemu_reads_from_the_disk(
    content: str, driver: str, tmp_path: Path
) -> None:
    bench = Bench(tmp_path)
    if content == VHD:
        files = ensure_certificate(tmp_path, [])
        bench.tls = TlsSettings(certificate=str(files.certificate), key=str(files.key))
    await bench.begin()
    empty = await bench.export(bench.top, content)
    assert bench.digest(empty, driver) == bench.digest(bench.top)
    for offset in (0, 5 * MIB - 100, SIZE - 700):
        await bench.write(offset, 700)
    _, kept = await bench.snapshot()

    image = await bench.export(kept, content)

    assert bench.digest(image, driver) == bench.digest(kept)
    if driver == QCOW2:
        await run(("check", image))
        assert image.stat().st_size < MIB


async def test_a_disk_that_was_sent_in_parts_is_the_same(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    await bench.begin()
    for offset in (0, 3 * MIB, 5 * MIB - 100, SIZE - 700):
        await bench.write(offset, 700)
    _, kept = await bench.snapshot()
    there, before = await bench.image(), ""
    asked = ImportDisk(storage=bench.sr, location=there, format=QCOW2, size=SIZE, content=VHD)

    for start, end in itertools.pairwise((0, 3 * MIB + 100, 4 * MIB, SIZE)):
        part = await bench.export(kept, VHD, start=start, end=end, parent=before)
        image = await load_uploaded_image(part, replace(asked, holds=(before,)))
        await image.apply(await bench.storage.image_options(bench.sr, there, QCOW2), calm())
        before = str(uuid.uuid4())

    assert bench.digest(there) == bench.digest(kept)


async def test_changes_that_were_sent_in_parts_make_the_same_disk(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    await bench.begin()
    await bench.write(0, 4 * MIB)
    _, old = await bench.snapshot()
    for offset in (3 * MIB, SIZE - 700):
        await bench.write(offset, 700)
    _, new = await bench.snapshot()
    there, (before, after) = await bench.image(), (Path(name).stem for name in (old, new))
    asked = ImportDisk(storage=bench.sr, location=there, format=QCOW2, size=SIZE, content=VHD)
    target = await bench.storage.image_options(bench.sr, there, QCOW2)
    await (await load_uploaded_image(await bench.export(old, VHD), asked)).apply(target, calm())

    for start, end, held in ((0, 4 * MIB, before), (4 * MIB, SIZE, after)):
        which = {"start": start, "end": end, "parent": held if start else ""}
        part = await bench.export(new, VHD, base=bench.base(old), **which)
        image = await load_uploaded_image(part, replace(asked, holds=(held,)))
        await image.apply(target, calm())

    assert bench.digest(there) == bench.digest(new)


async def test_a_qcow2_delta_of_a_large_disk_carries_trimmed_ranges_as_zero_clusters(
    tmp_path: Path,
) -> None:
    bench, far = Bench(tmp_path, (2 << 40) + 512), 2040 << 30
    await bench.begin()
    await bench.write(far, 20 * MIB)
    common, old = await bench.snapshot()
    options = await bench.storage.image_options(bench.sr, bench.top, QCOW2)
    async with open_nbd_image(options, writes=True) as image:
        await image.clear(far + MIB, 18 * MIB)
    await bench.write(bench.size - 700, 700)
    copy = await bench.image(old)

    delta = await bench.export(bench.top, QCOW2_DELTA, base=bench.base(old), common=common)

    assert delta.stat().st_size < MIB
    disk: dict[str, Any] = {"storage": bench.sr, "location": copy, "format": QCOW2}
    asked = ImportDisk(**disk, size=bench.size, content=QCOW2_DELTA, holds=(Path(old).stem,))
    received = await load_uploaded_image(delta, asked)
    target = await bench.storage.image_options(bench.sr, copy, QCOW2)
    assert await received.estimate(target, calm()) < MIB
    await received.apply(target, calm())
    assert (tmp_path / "sr" / copy).stat().st_size < MIB
    # QEMU finds the base of the delta by its name.
    for result in (copy, delta.rename(tmp_path / "sr" / "delta")):
        await run(("compare", tmp_path / "sr" / result, tmp_path / "sr" / bench.top))


async def test_a_disk_of_2_tib_that_is_nearly_empty_is_a_small_file(tmp_path: Path) -> None:
    bench = Bench(tmp_path, 2 << 40)
    await bench.begin()
    await bench.write(bench.size - 700, 700)

    image = await bench.export(bench.top, QCOW2)

    assert image.stat().st_size < MIB
    await run(("compare", "-f", QCOW2, "-F", QCOW2, image, tmp_path / "sr" / bench.top))
    with pytest.raises(VdiIoError, match="a VHD holds at most"):
        await bench.export(bench.top, VHD)


async def test_the_disk_holds_the_data_that_a_client_sends(tmp_path: Path) -> None:
    bench, server = Bench(tmp_path), StreamServer()
    await bench.begin()
    # Pieces with data, of zeros, that begin with zeros, and one that is cut off.
    sent = os.urandom(3 * MIB) + bytes(2 * MIB + 4_096) + os.urandom(SIZE - 5 * MIB - 4_096)
    place = await bench.storage.image_options(bench.sr, bench.top, QCOW2)

    def put(stream: Stream) -> int:
        # Some clients end each path with a slash.
        request = urllib.request.Request(f"{server.offer(stream)}/", sent, method="PUT")
        with urllib.request.urlopen(request) as response:
            return int(response.status)

    async with (
        server.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()),
        open_nbd_image(place, writes=True) as image,
    ):
        stream = ImportStream(lambda stream: stream.open_image(image.path))
        stream.result.set_result(None)
        sending = asyncio.create_task(asyncio.to_thread(put, stream))
        while not sending.done():
            stream.permit()
            await asyncio.wait((sending,), timeout=WRITE_PERMIT_S / 4)
    assert sending.result() == 200
    assert bench.digest(bench.top) == hashlib.sha256(sent).hexdigest()


async def test_the_client_gets_the_last_bytes_only_after_the_export_has_ended(
    tmp_path: Path,
) -> None:
    """So it gets the end of the content only when the master has heard that the export is over."""
    bench = Bench(tmp_path)
    await bench.begin()
    await bench.write(SIZE - 700, 700)
    transfers = DiskTransfers(bench.storage, tmp_path / "transfers")
    action = ExportDisk(
        storage=bench.sr, location=bench.top, format=QCOW2, size=SIZE, content=RAW, uuid="own"
    )

    def read(url: str) -> bytes:
        with urllib.request.urlopen(url) as response:
            return bytes(response.read())

    async with transfers.streams.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()):
        exporting = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
        place = await opened(transfers, is_direct=True)
        assert isinstance(place, TransferOpened)
        reading = asyncio.create_task(asyncio.to_thread(read, place.url))
        await exporting
        too_early, _ = await asyncio.wait((reading,), timeout=0.2)
        await transfers.handle(EndTransfer(transfer="one", is_complete=True))
        content = await reading
    assert not too_early
    assert hashlib.sha256(content).hexdigest() == bench.digest(bench.top)


async def test_an_export_fails_if_the_client_dies_just_before_its_end(
    tmp_path: Path,
) -> None:
    """All that it has not read fits into the connection's buffers, so nothing more would have to be sent.

    Its own machine has not taken all, or nothing would tell its death from that of a client that
    has read everything.
    """
    bench = Bench(tmp_path)
    await bench.begin()
    transfers = DiskTransfers(bench.storage, tmp_path / "transfers")
    action = ExportDisk(
        storage=bench.sr, location=bench.top, format=QCOW2, size=SIZE, content=RAW, uuid="own"
    )

    def read_most(url: str) -> None:
        address = urlsplit(url)
        with socket.socket() as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 << 10)
            client.connect((address.hostname, address.port))
            client.sendall(f"GET {address.path} HTTP/1.1\r\n\r\n".encode())
            left = SIZE - (200 << 10)
            while left > 0:
                left -= len(client.recv(64 << 10))
            # Fixed delay: the client stalls while the host sends the rest.
            time.sleep(0.2)

    async with transfers.streams.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()):
        exporting = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
        place = await opened(transfers, is_direct=True)
        assert isinstance(place, TransferOpened)
        await asyncio.to_thread(read_most, place.url)
        with pytest.raises(VdiIoError, match="was interrupted"):
            await exporting


async def test_a_disk_is_exported_while_its_images_are_merged_one_after_another(
    tmp_path: Path,
) -> None:
    """Whenever it is known where they are, the next one is deleted before it is opened."""
    bench = Bench(tmp_path)
    await bench.begin()
    layers = [bench.top]
    for _ in range(4):
        layers.insert(0, await bench.image(layers[0]))
    top, *merged, lowest = layers

    class Merging(FileStorage):
        async def image_options(self, *names: Any) -> ImageOptions:
            place = await super().image_options(*names)
            if merged:
                (tmp_path / "sr" / merged.pop(0)).unlink()
                below = [*merged, lowest][0]
                await run(("rebase", "-u", "-F", QCOW2, "-b", below, tmp_path / "sr" / top))
            return place

    transfers = DiskTransfers(Merging(), tmp_path / "transfers")
    action = ExportDisk(
        storage=bench.sr,
        location=top,
        format=QCOW2,
        size=SIZE,
        content=RAW,
        layers=tuple(layers[1:]),
    )
    exporting = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
    opening = asyncio.create_task(opened(transfers))
    await asyncio.wait((exporting, opening), return_when=asyncio.FIRST_COMPLETED)
    assert not exporting.done(), exporting.exception()
    assert await opening == TransferOpened(size=SIZE)
    await transfers.handle(EndTransfer(transfer="one", is_complete=True))
    await exporting


@asynccontextmanager
async def standing_export(
    folder: Path, patch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[asyncio.Task[Any], socket.socket]]:
    """Yield an export, and its client, which has begun to read. From then on any pause is longer than IDLE_S_MAX."""
    patch.setattr(disks, "_POLL_INTERVAL_S", 0.01)
    bench = Bench(folder, 64 * MIB)
    await bench.begin()
    transfers = DiskTransfers(bench.storage, folder / "transfers")
    action = ExportDisk(
        storage=bench.sr, location=bench.top, format=QCOW2, size=64 * MIB, content=RAW, uuid="own"
    )
    async with transfers.streams.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()):
        exporting = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
        place = await opened(transfers, is_direct=True)
        assert isinstance(place, TransferOpened)
        address = urlsplit(place.url)
        with socket.create_connection(("127.0.0.1", address.port)) as client:
            client.sendall(f"GET {address.path} HTTP/1.1\r\n\r\n".encode())
            await asyncio.to_thread(client.recv, MIB, socket.MSG_WAITALL)
            patch.setattr(disks, "IDLE_TIMEOUT_S", 0.0)
            yield exporting, client


async def test_a_client_that_stalls_briefly_still_gets_its_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with standing_export(tmp_path, monkeypatch) as (exporting, client):
        await asyncio.wait([exporting], timeout=0.3)
        assert not exporting.done()
        monkeypatch.setattr(disks, "IDLE_TIMEOUT_S", math.inf)
        await asyncio.to_thread(client.recv, 63 * MIB - 512, socket.MSG_WAITALL)
        await exporting


async def test_a_disk_is_not_held_forever_for_a_stalled_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with standing_export(tmp_path, monkeypatch) as (exporting, _):
        monkeypatch.setattr(disks, "STALL_TIMEOUT_S", 0.0)
        with pytest.raises(VdiIoError, match="was interrupted"):
            await exporting


async def test_a_disk_is_not_held_long_for_a_client_whose_machine_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ip_minttl = 21
    async with standing_export(tmp_path, monkeypatch) as (exporting, client):
        # The client now drops all packets, because none has such a high TTL.
        client.setsockopt(socket.IPPROTO_IP, ip_minttl, 255)
        with pytest.raises(VdiIoError, match="was interrupted"):
            await exporting


async def test_a_disk_is_released_if_the_client_never_connects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disks, "CONNECT_TIMEOUT_S", 0.0)
    monkeypatch.setattr(disks, "IDLE_TIMEOUT_S", math.inf)
    bench = Bench(tmp_path)
    await bench.begin()
    transfers = DiskTransfers(bench.storage, tmp_path / "transfers")
    action = ExportDisk(
        storage=bench.sr, location=bench.top, format=QCOW2, size=SIZE, content=RAW, uuid="own"
    )
    async with transfers.streams.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()):
        exporting = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
        await transfers.handle(OpenTransfer(transfer="one", is_direct=True))
        with pytest.raises(VdiIoError):
            await exporting


async def test_a_disk_is_released_when_the_relaying_master_loses_the_leadership(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disks, "IDLE_TIMEOUT_S", math.inf)
    bench, terms = Bench(tmp_path), [1]
    await bench.begin()
    transfers = DiskTransfers(bench.storage, tmp_path / "transfers")
    action = ImportDisk(storage=bench.sr, location=bench.top, format=QCOW2, size=SIZE, content=RAW)
    importing = asyncio.create_task(transfers.run("one", action, calm(), lambda: terms[-1]))
    await opened(transfers)
    terms.append(2)
    async with asyncio.timeout(60):
        with pytest.raises(VdiIoError):
            await importing


@pytest.mark.parametrize(("left_s", "permit_s"), [(0.25, 0.25), (60.0, WRITE_PERMIT_S)])
async def test_a_write_permit_ends_before_the_host_can_be_declared_dead(
    tmp_path: Path, left_s: float, permit_s: float
) -> None:
    bench = Bench(tmp_path)
    await bench.begin()
    transfers = DiskTransfers(bench.storage, tmp_path / "transfers", lease_left_s=lambda: left_s)
    action = ImportDisk(storage=bench.sr, location=bench.top, format=QCOW2, size=SIZE, content=VHD)
    started_at = time.monotonic()
    importing = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
    await opened(transfers)
    stream = transfers._open["one"].stream
    assert isinstance(stream, ImportStream)
    assert started_at <= stream._permitted_until - permit_s <= time.monotonic()
    await transfers.handle(EndTransfer(transfer="one", is_complete=False))
    with pytest.raises(DiskUntouched):
        await importing


async def test_uploaded_data_is_written_before_its_file_is_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Later its descriptor would mean another file, into which the rest would be written."""
    bench, busy = Bench(tmp_path), threading.Event()
    await bench.begin()
    transfers = DiskTransfers(bench.storage, tmp_path / "transfers")
    action = ImportDisk(storage=bench.sr, location=bench.top, format=QCOW2, size=SIZE, content=VHD)
    importing = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
    await opened(transfers)

    write = os.pwrite

    def write_late(descriptor: int, data: bytes, offset: int) -> int:
        if data == b"late":
            busy.wait()
        return write(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write_late)
    piece = WriteTransfer(transfer="one", offset=0, data=b"late")
    writing = asyncio.create_task(transfers.handle(piece))
    await asyncio.sleep(0)
    await transfers.handle(EndTransfer(transfer="one", is_complete=False))
    await asyncio.wait((importing,), timeout=0.2)
    was_closed = importing.done()
    busy.set()
    await asyncio.wait((importing, writing))
    assert not was_closed
    assert isinstance(importing.exception(), DiskUntouched)


async def listed(bench: Bench, after: str, before: str, common: str) -> bytes:
    """What a master is told when it asks which blocks have changed."""
    export = ExportDisk(
        storage=bench.sr,
        location=after,
        format=QCOW2,
        size=SIZE,
        base=bench.base(before),
        common=common,
    )
    transfers = DiskTransfers(bench.storage, bench.folder / "transfers")
    answer = await transfers.handle(ReadChangedBlocks(export=export))
    assert isinstance(answer, ChangedBlocks)
    return answer.data


async def two_snapshots(bench: Bench) -> tuple[str, str, str]:
    """Return what is below the first snapshot, and both: the second differs within a block, and at the disk's end."""
    await bench.begin()
    await bench.write(0, 5 * MIB)
    below, before = await bench.snapshot()
    await bench.write(2 * MIB - 1_000, 70_000)
    await bench.write(SIZE - 10, 10)
    _, after = await bench.snapshot()
    return below, before, after


async def test_applying_a_difference_to_a_snapshot_gives_the_next_snapshot(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    below, before, after = await two_snapshots(bench)
    copy = await bench.image(before)
    assert bench.digest(copy) == bench.digest(before)

    # As qcow2, a difference is built on an image of the first. Where it is not known what both
    # share, they are compared.
    lower = (await bench.export(before, QCOW2)).rename(tmp_path / "lower")
    for common in ("", below):
        upper = await bench.export(after, QCOW2, base=bench.base(before), common=common)
        assert upper.stat().st_size < MIB
        await run(("rebase", "-u", "-F", "qcow2", "-b", lower, upper))
        assert bench.digest(upper, "qcow2") == bench.digest(after)
    difference = {"base": bench.base(before), "common": below}
    image = await bench.export(after, VHD, **difference)
    assert image.stat().st_size < 6.1 * MIB
    image = await bench.export(after, VHD, **difference, is_compact=True)
    assert image.stat().st_size < MIB / 2, "a host gets more than what has changed"

    # Blocks of 64 KiB: 31 to 33, and the last one.
    changed = bytes([0, 0, 0, 1, 0b1100_0000, *[0] * 13, 0x80])
    assert await listed(bench, after, before, below) == changed

    asked = ImportDisk(storage=bench.sr, location=copy, format=QCOW2, size=SIZE, content=VHD)
    with pytest.raises(VdiContentIdMismatch):
        load_difference(image, asked, SIZE)
    holds = (before.removesuffix(".qcow2"),)
    asked = ImportDisk(
        storage=bench.sr, location=copy, format=QCOW2, size=SIZE, content=VHD, holds=holds
    )
    received = load_difference(image, asked, SIZE)
    assert received is not None
    assert (received.own, vhd_uuid(image)) == (after.removesuffix(".qcow2"),) * 2
    place = await bench.storage.image_options(bench.sr, copy, QCOW2)
    await apply_difference(received, image, place, calm())
    assert bench.digest(copy) == bench.digest(after)

    with pytest.raises(VdiIoError):
        load_difference(image, asked, SIZE - 512)
    os.truncate(image, image.stat().st_size // 2)
    with pytest.raises(VdiIoError):
        load_difference(image, asked, SIZE)
    assert vhd_difference(lambda _offset, length: bytes(length)) is None


async def test_a_comparison_that_takes_too_long_exports_the_remaining_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(image_map, "COMPARE_TIMEOUT_S", 0.0)
    bench = Bench(tmp_path)
    _, before, after = await two_snapshots(bench)

    upper = await bench.export(after, QCOW2, base=bench.base(before))

    assert upper.stat().st_size > 5 * MIB
    assert bench.digest(upper) == bench.digest(after)


async def test_the_changed_blocks_of_a_disk_are_listed_again_after_it_has_changed(
    tmp_path: Path,
) -> None:
    bench = Bench(tmp_path)
    await bench.begin()
    below, before = await bench.snapshot()
    disk: dict[str, Any] = {"storage": bench.sr, "location": bench.top, "format": QCOW2}
    export = ExportDisk(**disk, size=SIZE, base=bench.base(before), common=below)
    transfers = DiskTransfers(bench.storage, tmp_path / "transfers")

    first = await transfers.handle(ReadChangedBlocks(export=export))
    await bench.write(0, 1)

    assert await transfers.handle(ReadChangedBlocks(export=export)) != first


async def test_a_differencing_image_without_a_parent_changes_only_its_target_disk(
    tmp_path: Path,
) -> None:
    """Xen Orchestra writes such images, and tracks their parents itself."""
    bench = Bench(tmp_path)
    _, _, after = await two_snapshots(bench)
    was, block = bench.digest(after), os.urandom(2 * MIB)
    raw = bytearray((tmp_path / "raw").read_bytes())
    image = tmp_path / "difference.vhd"
    image.write_bytes(vhd_of(SIZE, {1: block}, is_difference=True))

    asked = ImportDisk(storage=bench.sr, location=bench.top, format=QCOW2, size=SIZE, content=VHD)
    difference = load_difference(image, asked, SIZE)
    assert difference is not None
    place = await bench.storage.image_options(bench.sr, bench.top, QCOW2)
    await apply_difference(difference, image, place, calm())

    raw[2 * MIB : 4 * MIB] = block
    assert bench.digest(bench.top) == hashlib.sha256(raw).hexdigest()
    assert bench.digest(after) == was


async def test_another_vhd_reader_can_read_a_differencing_export(tmp_path: Path) -> None:
    """QEMU reads only whole ones."""
    pyvhdi = pytest.importorskip("pyvhdi", reason="libvhdi-python is not installed")
    bench = Bench(tmp_path)
    below, before, after = await two_snapshots(bench)
    images = [
        await bench.export(before, VHD),
        await bench.export(after, VHD, base=bench.base(before), common=below),
    ]
    whole, difference = pyvhdi.file(), pyvhdi.file()
    for file, image in zip((whole, difference), images, strict=True):
        file.open(str(image))
    assert difference.get_parent_identifier() == whole.get_identifier()
    difference.set_parent(whole)
    content = difference.read_buffer_at_offset(SIZE, 0)
    assert hashlib.sha256(content).hexdigest() == bench.digest(after)


@pytest.mark.parametrize("content", [QCOW2, VHD])
async def test_the_part_that_a_resize_adds_is_not_a_change(tmp_path: Path, content: str) -> None:
    """Backups export qcow2; replicas, also at a second site, export VHD."""
    bench = Bench(tmp_path, 12 * MIB)
    await bench.begin()
    await bench.write(0, MIB)
    common, old = await bench.snapshot()
    bench.size = 200 * MIB
    await bench.storage.resize(bench.sr, bench.top, image_format=QCOW2, size=bench.size)
    await bench.write(100 * MIB, 65_536)
    _, new = await bench.snapshot()
    base = BaseDisk(storage=bench.sr, location=old, format=QCOW2, uuid=Path(old).stem)

    exported = await bench.export(new, content, base=base, common=common)

    assert exported.stat().st_size < 3 * MIB
    export = ExportDisk(
        storage=bench.sr, location=new, format=QCOW2, size=bench.size, base=base, common=common
    )
    listed = await DiskTransfers(bench.storage, tmp_path).handle(
        ReadChangedBlocks(export=export, offset=0)
    )
    assert isinstance(listed, ChangedBlocks)
    assert listed.data == bytes(200) + b"\x80" + bytes(199)


async def test_discarded_blocks_take_no_space_in_a_difference(tmp_path: Path) -> None:
    bench = Bench(tmp_path, 32 * MIB)
    await bench.begin()
    await bench.write(0, 20 * MIB)
    common, old = await bench.snapshot()
    full = await bench.export(old, QCOW2)
    bench.size = 40 << 30
    await bench.storage.resize(bench.sr, bench.top, image_format=QCOW2, size=bench.size)
    for start in ("1M", "1G", "39G"):
        qemu_io(tmp_path / "sr" / bench.top, f"write -z -u {start} 1G")
    await bench.write(2 * MIB, 512)
    _, new = await bench.snapshot()
    base = BaseDisk(storage=bench.sr, location=old, format=QCOW2, uuid=Path(old).stem)

    difference = await bench.export(new, QCOW2, base=base, common=common)

    assert difference.stat().st_size < MIB
    await anyio.run_process(("qemu-img", "rebase", "-u", "-Fqcow2", "-b", full, difference))
    await anyio.run_process(("qemu-img", "check", difference))
    await anyio.run_process(("qemu-img", "compare", difference, tmp_path / "sr" / new))
