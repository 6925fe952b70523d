"""The storage contract, for directories of real image files and for the simulation."""

import asyncio
import contextlib
import json
import os
import subprocess
import uuid
from pathlib import Path

import anyio
import pytest

from host_agent.shell.ports.storage import MemoryWrite
from host_agent.shell.simulated.storage import SimulatedStorage
from host_agent.shell.storage.files import FileStorage
from shared.images.control import Cancelled, CommandControl
from shared.protocol.storage import (
    DiskSpec,
    StorageConfig,
)
from shared.xenapi.errors import SrBackendFailure, SrFull, SrNotEmpty, VdiMissing
from tests.contract.conftest import SMALL_FILESYSTEM_BYTES
from tests.contract.storage.srs import (
    FILES,
    FOLDER,
    MEMORY,
    MIB,
    a_clone,
    an_sr,
    calm,
    clone_order,
    empty_disk,
    names_in,
    needs_qemu,
    new_name,
    qemu_io,
)
from tests.support.nfs import CAN_MOUNT

on_every_storage = pytest.mark.parametrize(
    "kind", [pytest.param(FILES, marks=needs_qemu), MEMORY, FOLDER]
)


@on_every_storage
@pytest.mark.parametrize("image_format", ["qcow2", "raw"])
async def test_a_created_disk_is_found_with_its_size(
    kind: str, image_format: str, tmp_path: Path
) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        name = await empty_disk(storage, sr, image_format)

        found = await storage.scan(sr)

        assert [(x.location, x.virtual_size, x.format) for x in found.disks] == [
            (name, MIB, image_format)
        ]
        assert found.physical_size > 0


@on_every_storage
async def test_a_check_passes_until_the_sr_is_gone(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        await storage.check(sr)
        await storage.detach(sr, is_final=True)

        with pytest.raises(SrBackendFailure):
            await storage.check(sr)


async def test_a_check_fails_on_a_read_only_file_system_but_not_on_a_full_one(small: Path) -> None:
    async with an_sr(FILES, small) as (storage, sr):
        with pytest.raises(OSError, match="No space"):
            (small / "filler").write_bytes(bytes(SMALL_FILESYSTEM_BYTES))
        await storage.check(sr)
        await anyio.run_process(("mount", "-o", "remount,ro", str(small)))

        with pytest.raises(OSError, match="Read-only"):
            await storage.check(sr)


@on_every_storage
async def test_every_operation_is_idempotent(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        await storage.attach(sr, is_new=True)
        orders = (DiskSpec(storage=sr, name=new_name(), size=MIB),)
        first = await storage.create_disks(orders, calm())
        assert (await storage.create_disks(orders, calm())).disks == first.disks
        name = orders[0].name
        for _ in range(2):
            seen = await storage.resize(sr, name, image_format="qcow2", size=2 * MIB)
            assert seen.disks[0].virtual_size == 2 * MIB
        for _ in range(2):
            await storage.delete(sr, name)
        for _ in range(2):
            await storage.detach(sr, is_final=True)


@on_every_storage
async def test_a_clone_leaves_its_source_and_a_base(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        source = await empty_disk(storage, sr)
        order = clone_order(sr, source)
        for _ in range(2):  # begun again by an agent that died in between
            seen = await storage.create_disks((order,), calm())
            assert [x.location for x in seen.disks] == [order.base, order.name]
        assert await names_in(storage, sr) == sorted([source, order.base, order.name])


@on_every_storage
async def test_a_scan_reports_the_backing_file_of_a_disk(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        source, order = await a_clone(storage, sr)
        found = {disk.location: disk.backing for disk in (await storage.scan(sr)).disks}
        assert found == {order.base: "", source: order.base, order.name: order.base}


@needs_qemu
@pytest.mark.skipif(not CAN_MOUNT, reason="nothing can be mounted here")
async def test_an_image_that_cannot_be_read_hides_no_other_one(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        there, bad = await empty_disk(storage, sr), tmp_path / "sr" / new_name()
        bad.touch()
        # A regular file that answers with an input/output error.
        await anyio.run_process(["mount", "--bind", f"/proc/{os.getpid()}/mem", str(bad)])
        try:
            assert await names_in(storage, sr) == [there]
            assert (await storage.scan(sr)).skipped == (bad.name,)
        finally:
            await anyio.run_process(["umount", str(bad)])


@on_every_storage
async def test_a_deleted_image_is_reported_as_missing(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        source, there = new_name(), await empty_disk(storage, sr)
        copy = DiskSpec(storage=sr, name=new_name(), size=MIB, source=source, source_storage=sr)
        for order in (clone_order(sr, source), copy):
            with pytest.raises(VdiMissing) as refused:
                await storage.create_disks((order,), calm())
            assert refused.value.parameters == (sr.sr_uuid, source)
        with pytest.raises(VdiMissing):
            await storage.resize(sr, source, image_format="qcow2", size=2 * MIB)
        assert await names_in(storage, sr) == [there]


@needs_qemu
@pytest.mark.parametrize(
    "options",
    [
        ("-F", "raw", "-b", "/etc/hostname"),
        ("-F", "raw", "-b", "{raw}"),
        ("-F", "qcow2", "-b", "../{image}"),
        ("-o", "data_file=elsewhere.bin"),
    ],
    ids=["the host's file", "another format than its name says", "another folder", "data file"],
)
async def test_a_foreign_image_that_points_outside_its_sr_is_reported(
    options: tuple[str, ...], tmp_path: Path
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        folder, below, name = tmp_path / "sr", new_name(), new_name()
        for place in (folder / below, tmp_path / below):
            made = ("qemu-img", "create", "-q", "-f", "qcow2", str(place), "1M")
            await asyncio.to_thread(subprocess.run, made, check=True)
        arguments = [argument.format(raw=below, image=below) for argument in options]
        create = ["qemu-img", "create", "-q", "-u", "-f", "qcow2", *arguments, name, "1M"]
        await asyncio.to_thread(subprocess.run, create, check=True, cwd=folder)
        found = {disk.location: disk.backing for disk in (await storage.scan(sr)).disks}
        assert found == {below: "", name: None}


@on_every_storage
async def test_a_clone_of_an_unmodified_disk_shares_the_existing_base(
    kind: str, tmp_path: Path
) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        source, first = await a_clone(storage, sr)
        second = DiskSpec(
            storage=sr,
            name=new_name(),
            size=MIB,
            source=first.base,
            source_storage=sr,
            base=first.base,
        )
        await storage.create_disks((second,), calm())
        assert await names_in(storage, sr) == sorted([source, first.base, first.name, second.name])


@on_every_storage
async def test_nothing_is_left_where_one_of_several_disks_cannot_be_made(
    kind: str, tmp_path: Path
) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        source = await empty_disk(storage, sr)
        orders = (
            clone_order(sr, source),
            DiskSpec(storage=sr, name=new_name(), size=MIB, source=new_name(), source_storage=sr),
        )
        with pytest.raises(VdiMissing):
            await storage.create_disks(orders, calm())
        assert await names_in(storage, sr) == [source]


@on_every_storage
async def test_nothing_is_left_if_the_command_is_cancelled(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        source = await empty_disk(storage, sr)
        shares: list[float] = []
        control = CommandControl(shares.append, lambda: len(shares) > 1)
        orders = tuple(clone_order(sr, source) for _ in range(1)) + tuple(
            DiskSpec(storage=sr, name=new_name(), size=MIB, source=source, source_storage=sr)
            for _ in range(3)
        )
        with pytest.raises(Cancelled):
            await storage.create_disks(orders, control)
        assert await names_in(storage, sr) == [source]


@on_every_storage
async def test_a_late_rollback_of_a_clone_keeps_later_writes_to_its_source(
    kind: str, tmp_path: Path
) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        source, order = await a_clone(storage, sr)
        if isinstance(storage, SimulatedStorage):
            storage.write(sr, source, "of a guest that runs elsewhere")
        else:
            qemu_io(tmp_path / "sr" / source, "write -P 7 0 64k")
        await storage.roll_back_disks((order,))
        assert await names_in(storage, sr) == sorted([source, order.base])
        if isinstance(storage, SimulatedStorage):
            assert storage.content(sr, source) == "of a guest that runs elsewhere"
        else:
            read = qemu_io(tmp_path / "sr" / source, "read -P 7 0 64k")
            assert "Pattern verification failed" not in read


@on_every_storage
async def test_another_sr_is_not_mistaken_for_the_requested_one(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        other = StorageConfig(
            sr_uuid=str(uuid.uuid4()), type="file", device_config=sr.device_config
        )
        for is_new in (True, False):
            with pytest.raises(SrBackendFailure):
                await storage.attach(other, is_new=is_new)
        with pytest.raises(SrBackendFailure):
            await storage.scan(other)


@on_every_storage
async def test_an_sr_with_disks_is_not_destroyed(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        name = await empty_disk(storage, sr)
        with pytest.raises(SrNotEmpty):
            await storage.detach(sr, is_final=True)
        assert await names_in(storage, sr) == [name]


@on_every_storage
async def test_disks_of_several_srs_are_made_together_and_all_shown(
    kind: str, tmp_path: Path
) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        place = {"location": str(tmp_path / "other")}
        other = StorageConfig(sr_uuid=str(uuid.uuid4()), type="file", device_config=place)
        await storage.attach(other, is_new=True)
        orders = tuple(DiskSpec(storage=x, name=new_name(), size=MIB) for x in (sr, other))
        for seen in (
            await storage.create_disks(orders, calm()),
            await storage.observe_disks(orders),
        ):
            assert [disk.location for disk in seen.disks] == [order.name for order in orders]
        assert await names_in(storage, other) == [orders[1].name]


# --- what only real files can show


def backing(path: Path) -> str | None:
    arguments = ["qemu-img", "info", "--output=json", "-f", "qcow2", str(path)]
    said = subprocess.run(arguments, capture_output=True, check=True).stdout
    found: str | None = json.loads(said).get("backing-filename")
    return found


@needs_qemu
async def test_source_and_clone_start_equal_and_change_independently(
    tmp_path: Path,
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        folder = tmp_path / "sr"
        source = await empty_disk(storage, sr)
        qemu_io(folder / source, "write -P 7 0 64k")
        order = clone_order(sr, source)
        await storage.create_disks((order,), calm())
        qemu_io(folder / order.name, "write -P 9 0 4k")

        assert backing(folder / source) == backing(folder / order.name) == order.base
        assert "Pattern verification failed" not in qemu_io(folder / source, "read -P 7 0 64k")
        assert "Pattern verification failed" not in qemu_io(folder / order.name, "read -P 9 0 4k")
        assert "Pattern verification failed" not in qemu_io(folder / order.name, "read -P 7 4k 60k")


@needs_qemu
async def test_a_copy_is_independent_of_its_source(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        folder = tmp_path / "sr"
        source = await empty_disk(storage, sr)
        qemu_io(folder / source, "write -P 7 0 64k")
        clone = clone_order(sr, source)
        await storage.create_disks((clone,), calm())
        copy = DiskSpec(storage=sr, name=new_name(), size=MIB, source=clone.name, source_storage=sr)
        shares: list[float] = []
        await storage.create_disks((copy,), CommandControl(shares.append, lambda: False))

        assert backing(folder / copy.name) is None
        assert "Pattern verification failed" not in qemu_io(folder / copy.name, "read -P 7 0 64k")


@needs_qemu
async def test_a_draft_that_a_killed_agent_left_is_recreated(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        name = new_name()
        (tmp_path / "sr" / f".{name}.tmp").write_bytes(b"half of it")
        await storage.create_disks((DiskSpec(storage=sr, name=name, size=MIB),), calm())
        assert [path.name for path in (tmp_path / "sr").iterdir() if path.suffix == ".tmp"] == []
        assert await names_in(storage, sr) == [name]


@needs_qemu
async def test_an_agent_that_stops_leaves_the_command_to_its_successor(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        source = await empty_disk(storage, sr)
        order = clone_order(sr, source)
        making = asyncio.create_task(storage.create_disks((order,), calm()))
        # Fixed delay: the moment of the interruption. The test must pass at any moment.
        await asyncio.sleep(0.03)
        making.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await making

        await storage.create_disks((order,), calm())

        assert await names_in(storage, sr) == sorted([source, order.base, order.name])


@needs_qemu
async def test_a_missing_mount_is_not_written_to(tmp_path: Path) -> None:
    storage = FileStorage()
    (tmp_path / "mnt").mkdir()
    sr = StorageConfig(
        sr_uuid=str(uuid.uuid4()),
        type="nfs",
        shared=True,
        device_config={"location": str(tmp_path / "mnt")},
    )
    with pytest.raises(SrBackendFailure):
        await storage.attach(sr, is_new=False)
    with pytest.raises(SrBackendFailure):
        await empty_disk(storage, sr)
    assert list((tmp_path / "mnt").iterdir()) == []


async def test_a_full_sr_is_reported_as_full() -> None:
    storage = SimulatedStorage({}, "a")
    sr = StorageConfig(sr_uuid="u", type="file", device_config={"location": "/sr"})
    await storage.attach(sr, is_new=True)
    with pytest.raises(SrFull):
        await storage.create_disks((DiskSpec(storage=sr, name=new_name(), size=1 << 50),), calm())


@on_every_storage
async def test_an_externally_written_image_is_a_disk_once_it_is_committed(
    kind: str, tmp_path: Path
) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        name = new_name("raw")
        place = await storage.reserve(sr, name)
        if kind == FILES:
            place.write_bytes(b"x" * 1000)
        assert await names_in(storage, sr) == []
        assert await storage.find(sr, name) is None

        for _ in range(2):
            seen = await storage.commit_reserved(sr, name)
            assert [disk.location for disk in seen.disks] == [name]

        found = await storage.find(sr, name)
        assert found is not None
        # What follows "#" in a simulated host's answer says which copy it is.
        assert str(await storage.reserve(sr, name)) == str(found).partition("#")[0]
        if kind == FILES:
            assert found.read_bytes() == b"x" * 1000
        await storage.delete(sr, name)
        assert await names_in(storage, sr) == []


@on_every_storage
async def test_a_space_claim_is_refused_if_there_is_no_space(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        write = MemoryWrite(location=new_name("raw"), size=1 << 60)
        with pytest.raises(SrFull):
            async with storage.claim_space(sr, write, calm()):
                pass


@needs_qemu
async def test_an_uncommitted_image_is_deleted_with_its_disk(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        name = new_name("raw")
        place = await storage.reserve(sr, name)
        place.write_bytes(b"x")
        await storage.delete(sr, name)
        assert not place.exists()


@needs_qemu
async def test_a_clone_is_refused_if_hard_links_have_different_inode_numbers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SMB with noserverino behaves so. The source's guest would write to the clone's base."""
    for owner in (os.path, Path):
        monkeypatch.setattr(owner, "samefile", lambda _one, _other: False)
    async with an_sr(FILES, tmp_path) as (storage, sr):
        source = await empty_disk(storage, sr)
        with pytest.raises(SrBackendFailure, match="inode numbers"):
            await storage.create_disks((clone_order(sr, source),), calm())
        assert await names_in(storage, sr) == [source]
