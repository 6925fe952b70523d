"""Each replacement of a file is handled at once, within a limit for each directory."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import anyio
import pytest

from host_agent.shell.qemu import rename_watch
from host_agent.shell.qemu.rename_watch import RenameWatch
from shared.protocol.guest_limits import RateLimit


class Directories:
    """The directories "a" and "b", each with a file, and a handler that reads it."""

    def __init__(self, root: Path, burst: int) -> None:
        self._root = root
        self.watch = RenameWatch(
            root.joinpath, self._read, RateLimit(burst=burst, interval_s=3_600.0)
        )
        self.seen = asyncio.Queue[str]()
        self.may_return = asyncio.Event()
        self.may_return.set()

    def replace(self, key: str, text: str) -> None:
        (self._root / key).mkdir(exist_ok=True)
        (self._root / key / "draft").write_text(text)
        (self._root / key / "draft").replace(self._root / key / "file")

    async def _read(self, key: str) -> None:
        self.seen.put_nowait((self._root / key / "file").read_text())
        await self.may_return.wait()


@asynccontextmanager
async def watched(root: Path, burst: int = 100) -> AsyncIterator[Directories]:
    directories = Directories(root, burst)
    async with asyncio.timeout(60.0), anyio.create_task_group() as tasks:
        tasks.start_soon(directories.watch.run)
        for key in ("a", "b"):
            directories.replace(key, "first")
            directories.watch.request(key)
            assert await directories.seen.get() == "first"
        yield directories
        tasks.cancel_scope.cancel()


async def test_a_change_during_a_slow_run_gets_its_own_run(tmp_path: Path) -> None:
    async with watched(tmp_path) as directories:
        directories.may_return.clear()
        directories.replace("a", "slow")
        assert await directories.seen.get() == "slow"
        directories.replace("a", "meanwhile")
        directories.replace("b", "not delayed")
        assert await directories.seen.get() == "not delayed"
        assert directories.seen.empty()
        directories.may_return.set()
        assert await directories.seen.get() == "meanwhile"


async def test_a_busy_writer_uses_up_only_its_own_limit(tmp_path: Path) -> None:
    async with watched(tmp_path, burst=3) as directories:
        for text in ("second", "third"):
            directories.replace("a", text)
            assert await directories.seen.get() == text
        for text in ("other", "another"):
            directories.replace("a", "too many")
            directories.replace("b", text)
            assert await directories.seen.get() == text
        assert directories.seen.empty()


async def test_requests_are_handled_without_inotify(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rename_watch, "_libc", SimpleNamespace(inotify_init1=lambda _flags: -1))
    async with watched(tmp_path) as directories:
        directories.replace("a", "polled")
        directories.watch.request("a")
        assert await directories.seen.get() == "polled"
