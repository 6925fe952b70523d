"""Each kind of bulk write to an SR is admitted by its allocated data, and leaves the reserve."""

import asyncio
import os
import shutil
from contextlib import nullcontext
from pathlib import Path

import anyio
import pytest
from msgspec.structs import replace

from host_agent.shell.commands.bulk_jobs import run_with_space_claim
from host_agent.shell.ports.storage import MemoryWrite, MergeWrite, Storage
from host_agent.shell.storage import iso_uploads
from host_agent.shell.storage.incoming_disks import IncomingDisks
from host_agent.shell.transfers.disks import DiskTransfers, DiskUntouched
from shared.images.control import CommandControl
from shared.protocol.requests.transfer import EndTransfer, TransferOpened
from shared.protocol.storage import DiskSpec, ImportDisk, SpaceExhausted, StorageConfig
from shared.storage.disk_images import QCOW2, RAW, VHD
from shared.tls.contexts import TlsSettings
from shared.xenapi.chunks import HEAD, LAST
from shared.xenapi.errors import SrFull
from tests.contract.conftest import SMALL_FILESYSTEM_BYTES
from tests.contract.storage.srs import FILES, MIB, an_sr, calm, new_name, opened, qemu_io
from tests.contract.storage.transfers import put

GIB = 1 << 30

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("qemu-img") is None, reason="requires root and qemu-img"
)


async def create_disk(
    storage: Storage, sr: StorageConfig, *writes: str, base: str = ""
) -> DiskSpec:
    disk = DiskSpec(storage=sr, name=new_name(), size=GIB, source=base, base=base)
    await storage.create_disks((disk,), calm())
    for write in writes:
        qemu_io(Path(sr.device_config["location"], disk.name), write)
    return disk


def copy_of(disk: DiskSpec) -> DiskSpec:
    return replace(disk, name=new_name(), source=disk.name, source_storage=disk.storage)


async def upload(
    storage: Storage, disk: DiskSpec, body: bytes, *, content: str, query: str = ""
) -> None:
    transfers = DiskTransfers(storage, Path())
    action = ImportDisk(
        storage=disk.storage, location=disk.name, format=QCOW2, size=disk.size, content=content
    )
    async with transfers.streams.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings()):
        importing = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
        place = await opened(transfers, length=len(body), is_direct=True)
        assert isinstance(place, TransferOpened)
        sending = asyncio.create_task(asyncio.to_thread(put, place.url + query, body))
        try:
            await importing
        finally:
            # The client receives its response after the master has acknowledged the result.
            await transfers.handle(EndTransfer(transfer="one", is_complete=True))
            await sending


async def test_of_two_concurrent_copies_the_one_that_fits_is_completed(small: Path) -> None:
    async with an_sr(FILES, small) as (storage, sr):
        source = await create_disk(storage, sr, "write 0 15M")
        copies = (storage.create_disks((copy_of(source),), calm()) for _ in range(2))
        results = await asyncio.gather(*copies, return_exceptions=True)
        assert sorted(isinstance(result, SrFull) for result in results) == [False, True]


async def test_the_configured_reserve_refuses_copies_but_no_snapshot_or_deletion(
    small: Path,
) -> None:
    async with an_sr(FILES, small) as (storage, default):
        sr = replace(default, space_reserve=SMALL_FILESYSTEM_BYTES)
        source = await create_disk(storage, sr, "write 0 1M")
        with pytest.raises(SrFull):
            await storage.create_disks((copy_of(source),), calm())
        snapshot = await create_disk(storage, sr, base=source.name)
        (small / "guest").write_bytes(bytes(shutil.disk_usage(small).free))
        await storage.delete(sr, snapshot.name)
        await storage.delete(sr, source.name)
        assert not (await storage.scan(sr)).disks


@pytest.mark.parametrize(("offset", "fits"), [("0", True), ("100M", False)])
async def test_a_merge_is_admitted_by_the_growth_of_its_base(
    small: Path, offset: str, *, fits: bool
) -> None:
    async with an_sr(FILES, small) as (storage, sr):
        base = await create_disk(storage, sr, "write 0 15M")
        top = await create_disk(storage, sr, f"write {offset} 15M", base=base.name)
        above = await create_disk(storage, sr, base=top.name)
        write = MergeWrite(above=above.name, source=top.name, target=base.name)
        jobs: list[bool] = []

        async def job(control: CommandControl) -> None:
            jobs.append(control.is_cancelled())
            control.check()

        claimed = run_with_space_claim(
            storage.claim_space(sr, write, calm()), job, may_be_running=True
        )
        (result,) = await asyncio.gather(claimed, return_exceptions=True)
        # A refusal also aborts the job that a previous agent may have started.
        assert (isinstance(result, SrFull), jobs) == (not fits, [not fits])


@pytest.mark.parametrize(
    ("writes", "fits"),
    [
        (("write 1M 10M",), True),
        (("write 4M 10M",), False),  # more than a quarter of the free space
        (("write 20M 1M",), False),  # frees nothing
    ],
)
async def test_a_small_merge_that_frees_space_runs_inside_the_reserve(
    small: Path, writes: tuple[str, ...], *, fits: bool
) -> None:
    async with an_sr(FILES, small) as (storage, sr):
        base = await create_disk(storage, sr, "write 0 10M")
        top = await create_disk(storage, sr, *writes, base=base.name)
        above = await create_disk(storage, sr, base=top.name)
        (small / "guest").write_bytes(bytes(shutil.disk_usage(small).free - 8 * MIB))
        write = MergeWrite(above=above.name, source=top.name, target=base.name)
        with nullcontext() if fits else pytest.raises(SrFull):
            async with storage.claim_space(replace(sr, space_reserve=20 * MIB), write, calm()):
                pass


async def test_a_raw_import_stops_at_the_reserve_but_zeros_need_no_space(small: Path) -> None:
    async with an_sr(FILES, small) as (storage, default):
        disk = await create_disk(storage, replace(default, space_reserve=30 * MIB))
        await upload(storage, disk, bytes(2 * SMALL_FILESYSTEM_BYTES) + b"x" * MIB, content=RAW)
        with pytest.raises(SrFull):
            await upload(storage, disk, b"x" * (30 * MIB), content=RAW)
        assert shutil.disk_usage(small).used < 2 * MIB


@pytest.mark.parametrize(
    ("subformat", "data_bytes"), [("fixed", MIB), ("dynamic", SMALL_FILESYSTEM_BYTES)]
)
async def test_only_a_dynamic_vhd_is_refused_by_its_length(
    small: Path, tmp_path: Path, subformat: str, data_bytes: int
) -> None:
    plain, vhd = tmp_path / "plain.raw", tmp_path / "image.vhd"
    plain.write_bytes((b"x" * data_bytes).ljust(SMALL_FILESYSTEM_BYTES, b"\0"))
    options = ("-fraw", "-Ovpc", f"-osubformat={subformat}")
    await anyio.run_process(("qemu-img", "convert", *options, plain, vhd))
    async with an_sr(FILES, small) as (storage, sr):
        disk = await create_disk(storage, sr)
        if subformat == "fixed":
            await upload(storage, disk, vhd.read_bytes(), content=VHD)
            qemu_io(small / "sr" / disk.name, f"read -P {ord('x')} 0 1M")
        else:
            with pytest.raises(DiskUntouched, match=f"SR_FULL.*{vhd.stat().st_size}"):
                await upload(storage, disk, vhd.read_bytes(), content=VHD)


async def test_a_restore_that_does_not_fit_is_refused_by_its_length(small: Path) -> None:
    async with an_sr(FILES, small) as (storage, sr):
        body = HEAD.pack(0, SMALL_FILESYSTEM_BYTES) + b"x" * SMALL_FILESYSTEM_BYTES + LAST
        with pytest.raises(SrFull) as refusal:
            await upload(
                storage, await create_disk(storage, sr), body, content=RAW, query="?chunked=true"
            )
        assert refusal.value.parameters[0] == str(len(body))


async def test_an_image_that_expands_too_much_leaves_the_disk_unchanged(
    small: Path, tmp_path: Path
) -> None:
    plain, packed = tmp_path / "plain.raw", tmp_path / "packed.qcow2"
    plain.write_bytes(b"x" * SMALL_FILESYSTEM_BYTES)
    await anyio.run_process(("qemu-img", "convert", "-c", "-fraw", "-Oqcow2", plain, packed))
    async with an_sr(FILES, small) as (storage, sr):
        disk = await create_disk(storage, sr, "write -P 7 0 1M")
        with pytest.raises(DiskUntouched, match="SR_FULL"):
            await upload(storage, disk, packed.read_bytes(), content=QCOW2)
        qemu_io(small / "sr" / disk.name, "read -P 7 0 1M")


async def test_an_iso_upload_leaves_the_reserve(small: Path) -> None:
    library = StorageConfig(sr_uuid="isos", type="iso", device_config={"location": str(small)})
    with pytest.raises(SrFull):
        await iso_uploads.create(
            DiskSpec(storage=library, name="a.iso", size=SMALL_FILESYSTEM_BYTES - MIB)
        )


async def test_a_save_of_memory_is_refused_only_before_it_has_started(small: Path) -> None:
    async with an_sr(FILES, small) as (storage, sr):
        write = MemoryWrite(location=new_name("raw"), size=SMALL_FILESYSTEM_BYTES - MIB)
        with pytest.raises(SrFull):
            async with storage.claim_space(sr, write, calm()):
                pass
        (await storage.reserve(sr, write.location)).write_bytes(b"x")
        async with storage.claim_space(sr, write, calm()):
            pass


async def test_the_destination_of_a_migration_reports_a_shortage(small: Path) -> None:
    incoming, reports = IncomingDisks(), asyncio.Queue[SpaceExhausted]()
    async with an_sr(FILES, small) as (storage, sr), anyio.create_task_group() as tasks:
        tasks.start_soon(incoming.run, storage, reports.put)
        disk = DiskSpec(storage=sr, name=new_name(), size=GIB, incoming_bytes=30 * MIB)
        with pytest.raises(SrFull):
            await storage.create_disks(
                (replace(disk, incoming_bytes=SMALL_FILESYSTEM_BYTES),), calm()
            )
        await storage.create_disks((disk,), calm())
        incoming.expect("task", (disk,))
        (small / "guest").write_bytes(bytes(20 * MIB))
        report = await asyncio.wait_for(reports.get(), 60)
        assert (report.task, report.needed // MIB, report.available // MIB) == ("task", 29, 17)
        tasks.cancel_scope.cancel()
