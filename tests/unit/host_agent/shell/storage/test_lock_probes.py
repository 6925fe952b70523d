"""A process that another thread starts does not inherit the lock with which the agent probes.

Such a child can wait for a stalled SR before it has closed its files. The next LVM command would
then wait for the lock on the event loop.
"""

import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.luns.reservations import _is_locked
from host_agent.shell.storage.lvm.commands import LvmCommands

STARTS: Final = 30


@pytest.fixture
def slow_starts() -> Iterator[Future[None]]:
    def start() -> None:
        for _ in range(STARTS):
            # Fixed delay: the child holds the inherited descriptors for this time.
            subprocess.run("true", check=True, preexec_fn=lambda: time.sleep(0.01))

    with ThreadPoolExecutor(1) as thread:
        yield (starts := thread.submit(start))
        starts.result()


async def test_an_idle_volume_group_stays_unlocked(
    tmp_path: Path, slow_starts: Future[None]
) -> None:
    while not slow_starts.done():
        assert not await LvmCommands(tmp_path).is_changing("group")


def test_an_idle_lun_stays_unlocked(tmp_path: Path, slow_starts: Future[None]) -> None:
    while not slow_starts.done():
        assert not _is_locked(tmp_path / "lock")
