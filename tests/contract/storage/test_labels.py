"""Generations and marks in directories. test_lvm.py and test_pool_storage.py check the others."""

import errno
import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from host_agent.shell.commands.marks import marking_import
from host_agent.shell.storage.label_files import GENERATION_SUBDIRECTORY, SAME_CHANGE_NS
from host_agent.shell.transfers.disks import DiskUntouched
from shared.protocol.storage import ImportDisk
from shared.xenapi.errors import SrBackendFailure
from tests.contract.conftest import SMALL_FILESYSTEM_BYTES
from tests.contract.storage.labels import a_stamp, check_labels
from tests.contract.storage.srs import FILES, FOLDER, MEMORY, an_sr, new_name


@pytest.mark.parametrize("kind", [FILES, MEMORY, FOLDER])
async def test_an_sr_keeps_its_generation_and_its_marks(kind: str, tmp_path: Path) -> None:
    async with an_sr(kind, tmp_path) as (storage, sr):
        await check_labels(storage, sr)
        await storage.detach(sr, is_final=True)
        assert not (tmp_path / "sr" / GENERATION_SUBDIRECTORY).exists()
        with pytest.raises(SrBackendFailure):  # An empty mount point is not an older copy.
            await storage.read_generation(sr)


def touch_until(path: Path, ctime_ns: int) -> None:
    while path.stat().st_ctime_ns <= ctime_ns:
        os.utime(path, (0, 0))


@pytest.mark.parametrize("is_copy_older", [True, False])
async def test_the_copy_that_was_copied_over_another_one_counts(
    tmp_path: Path, *, is_copy_older: bool
) -> None:
    first, last = map(a_stamp, (2, 1) if is_copy_older else (1, 2))
    async with an_sr(FILES, tmp_path) as (storage, sr):
        await storage.replace_generation(sr, "", first)
        directory = tmp_path / "sr" / GENERATION_SUBDIRECTORY
        shutil.copy2(directory / first, directory / last)
        touch_until(directory / last, (directory / first).stat().st_ctime_ns + SAME_CHANGE_NS)
        assert await storage.read_generation(sr) == last
        await storage.replace_generation(sr, last, a_stamp(3))
        assert [x.name for x in directory.iterdir()] == [a_stamp(3)]


async def test_a_change_of_all_modes_hides_no_older_copy(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        await storage.replace_generation(sr, "", a_stamp(2))
        newer, older = (tmp_path / "sr" / GENERATION_SUBDIRECTORY / a_stamp(x) for x in (2, 1))
        older.touch()
        while not 0 < newer.stat().st_ctime_ns - older.stat().st_ctime_ns < SAME_CHANGE_NS:
            older.chmod(0o644)
            touch_until(newer, older.stat().st_ctime_ns)
        assert await storage.read_generation(sr) == a_stamp(1)


async def test_the_stamp_of_a_read_only_sr_needs_no_flush(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_args: object, **_options: object) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    async with an_sr(FILES, tmp_path) as (storage, sr):
        await storage.replace_generation(sr, "", a_stamp(1))
        monkeypatch.setattr(os, "rename", refuse)
        assert await storage.replace_generation(sr, a_stamp(1), a_stamp(1)) == a_stamp(1)
        with pytest.raises((OSError, SrBackendFailure), match="Read-only"):
            await storage.replace_generation(sr, a_stamp(1), a_stamp(2))


async def test_a_full_sr_advances(small: Path) -> None:
    async with an_sr(FILES, small) as (storage, sr):
        await storage.replace_generation(sr, "", a_stamp(1))
        with pytest.raises(OSError, match="No space"):
            (small / "filler").write_bytes(bytes(SMALL_FILESYSTEM_BYTES))
        assert await storage.replace_generation(sr, a_stamp(1), a_stamp(2)) == a_stamp(2)


@pytest.mark.parametrize("is_disposable", [False, True])
async def test_an_image_is_marked_from_the_start_of_an_import_until_a_success(
    tmp_path: Path, *, is_disposable: bool
) -> None:
    async with an_sr(MEMORY, tmp_path) as (storage, sr):
        name = new_name()

        async def kinds_after(error: Exception | None) -> list[str]:
            action = ImportDisk(
                storage=sr,
                location=name,
                format="qcow2",
                size=1,
                is_disposable=is_disposable,
            )
            with suppress(DiskUntouched, OSError):
                async with marking_import(storage, action):
                    if error:
                        raise error
            return [mark.partition(".")[0] for mark in await storage.read_marks(sr)]

        assert await kinds_after(DiskUntouched("X")) == []
        assert await kinds_after(OSError()) == ["import"]
        assert await kinds_after(DiskUntouched("X")) == ["import"]
        assert await kinds_after(None) == []
