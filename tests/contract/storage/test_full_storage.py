"""The errors that a full SR reports, on a file system that is really full."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from host_agent.shell.transfers.disks import DiskTransfers, DiskUntouched
from shared.protocol.requests.transfer import TransferOpened
from shared.protocol.storage import DiskSpec, ImportDisk
from shared.storage.disk_images import QCOW2, RAW, VHD
from shared.storage.space_reserve import reserve_bytes
from shared.tls.contexts import TlsSettings
from shared.xenapi.errors import SrFull
from tests.contract.conftest import SMALL_FILESYSTEM_BYTES
from tests.contract.storage.srs import FILES, MIB, an_sr, calm, new_name, opened, qemu_io
from tests.contract.storage.transfers import put

HELD = 24 * MIB
USABLE = SMALL_FILESYSTEM_BYTES - reserve_bytes(SMALL_FILESYSTEM_BYTES)

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("qemu-img") is None, reason="takes root and qemu-img"
)


async def test_a_copy_that_does_not_fit_reports_the_free_space(small: Path) -> None:
    async with an_sr(FILES, small) as (storage, sr):
        source = DiskSpec(storage=sr, name=new_name(), size=64 * MIB)
        await storage.create_disks((source,), calm())
        qemu_io(small / "sr" / source.name, f"write -P 7 0 {HELD}")
        copy = DiskSpec(
            storage=sr, name=new_name(), size=source.size, source=source.name, source_storage=sr
        )

        with pytest.raises(SrFull) as refusal:
            await storage.create_disks((copy,), calm())

        _, wanted, there = refusal.value.description
        assert HELD <= int(wanted) < HELD + MIB
        assert USABLE - HELD - MIB < int(there) <= USABLE - HELD
        assert [path.name for path in (small / "sr").glob("*.qcow2")] == [source.name]


async def test_an_import_that_does_not_fit_says_so_and_releases_what_it_took(small: Path) -> None:
    async with an_sr(FILES, small) as (storage, sr):
        disk = DiskSpec(storage=sr, name=new_name(), size=2 * SMALL_FILESYSTEM_BYTES)
        await storage.create_disks((disk,), calm())
        transfers = DiskTransfers(storage, small / "transfers")
        action = ImportDisk(
            storage=sr, location=disk.name, format=QCOW2, size=disk.size, content=RAW
        )
        serving = transfers.streams.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings())
        async with serving:
            importing = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
            place = await opened(transfers, length=disk.size, is_direct=True)
            assert isinstance(place, TransferOpened)
            answered = await asyncio.to_thread(put, place.url, os.urandom(disk.size))
            with pytest.raises(SrFull) as refusal:
                await importing
        _, wanted, there = refusal.value.description
        assert answered == (409, f"SR_FULL {wanted} {there}\n")
        assert int(wanted) == disk.size
        # The figure includes the space that the import had taken, and has released.
        assert USABLE - 2 * MIB < int(there) <= SMALL_FILESYSTEM_BYTES
        free = os.statvfs(small)
        assert free.f_bavail * free.f_frsize > SMALL_FILESYSTEM_BYTES - 2 * MIB
        # As small as a new disk: also the tables of what half the import held are gone.
        (left,) = (small / "sr").glob("*.qcow2")
        assert left.stat().st_blocks * 512 < MIB / 2


async def test_an_image_that_does_not_fit_beside_the_disks_is_refused_immediately(
    small: Path, tmp_path: Path
) -> None:
    """It is kept whole before the disk is touched: in the SR, and not on the disk of the log."""
    async with an_sr(FILES, small) as (storage, sr):
        disk = DiskSpec(storage=sr, name=new_name(), size=2 * SMALL_FILESYSTEM_BYTES)
        await storage.create_disks((disk,), calm())
        transfers = DiskTransfers(storage, tmp_path / "transfers")
        action = ImportDisk(
            storage=sr, location=disk.name, format=QCOW2, size=disk.size, content=VHD
        )
        serving = transfers.streams.serve("127.0.0.1", 0, advertised="localhost", tls=TlsSettings())
        async with serving:
            importing = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
            place = await opened(transfers, length=2 * SMALL_FILESYSTEM_BYTES, is_direct=True)
            assert isinstance(place, TransferOpened)
            answered = await asyncio.to_thread(
                put, place.url, os.urandom(2 * SMALL_FILESYSTEM_BYTES)
            )
            with pytest.raises(DiskUntouched, match="SR_FULL"):
                await importing
        assert answered[0] == 409
        assert answered[1].startswith("SR_FULL ")
        assert [path.name for path in (small / "sr").iterdir() if path.is_dir()] == []
        assert not (tmp_path / "transfers").exists()
