"""An import removes the staging files of earlier agents, but not those of concurrent imports."""

import asyncio
import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from host_agent.shell.transfers.staging_files import STAGING_PREFIX, StagingFiles


async def test_the_cleanup_keeps_the_file_of_a_concurrent_import(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    abandoned, foreign = (
        tmp_path / f"{STAGING_PREFIX}host1-old",
        tmp_path / f"{STAGING_PREFIX}host2-old",
    )
    abandoned.mkdir()
    foreign.mkdir()
    files, glob = StagingFiles(tmp_path, "host1"), Path.glob
    is_listing, may_list = threading.Event(), threading.Event()

    def delay_first_listing(directory: Path, pattern: str) -> Iterator[Path]:
        if not is_listing.is_set():
            is_listing.set()
            assert may_list.wait(60)
        return glob(directory, pattern)

    async def import_slowly() -> None:
        async with files.create(tmp_path, reserve=0) as file:
            assert file.path.exists()

    monkeypatch.setattr(Path, "glob", delay_first_listing)
    slow_import = asyncio.create_task(import_slowly())
    assert await asyncio.to_thread(is_listing.wait, 60)
    async with files.create(tmp_path, reserve=0) as file:
        may_list.set()
        await slow_import
        assert file.path.exists()
    assert (abandoned.exists(), foreign.exists()) == (False, True)


async def test_a_staging_file_is_deleted_even_if_closing_it_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """NFS reports a full share when the file is closed."""
    close = os.close

    def close_and_fail_once(descriptor: int) -> None:
        close(descriptor)
        if descriptor == file.descriptor:
            monkeypatch.undo()
            raise OSError(errno.ENOSPC, "No space left on device")

    async with StagingFiles(tmp_path, "host1").create(tmp_path, reserve=0) as file:
        monkeypatch.setattr(os, "close", close_and_fail_once)
    assert not file.path.parent.exists()
