"""Guests are paused before they take the system reserve, and only if they could take it."""

import asyncio
import errno
import os
from pathlib import Path

import pytest

from host_agent.shell.qemu import system_disk
from host_agent.shell.qemu.system_disk import (
    POLL_INTERVAL_S_MAX,
    POLL_INTERVAL_S_MIN,
    SystemDiskGuard,
    SystemDisks,
    writable_image_blocks,
)
from shared.hardware.host_conditions import Failure
from shared.storage.space_reserve import Space
from tests.support.facts import GIB, MIB


class Machine:
    """A system disk of 100 GiB, with the images of two guests."""

    def __init__(self, directory: Path) -> None:
        self.free, self.blocks = 0, {"idle": 1, "writer": 1}
        directories = (directory / "missing", directory)
        self.disks = SystemDisks(directories, lambda _: Space(100 * GIB, self.free))
        self.guard = SystemDiskGuard(self.disks, images=lambda _: self.blocks, pause=self.pause)

    async def pause(self, vm_uuid: str) -> None:
        raise AssertionError(vm_uuid)

    def poll(self, free_mib: int) -> set[str]:
        self.free = free_mib * MIB
        self.blocks["writer"] += 1
        self.delay_s, to_pause = self.guard.poll()
        return to_pause

    @property
    def failure(self) -> Failure | None:
        worst = self.disks.worst_shortage()
        return worst.failure if worst else None


def test_a_warning_comes_long_before_a_guest_is_paused(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    assert (machine.poll(50_000), machine.failure) == (set(), None)
    assert machine.delay_s == POLL_INTERVAL_S_MAX
    for free_mib in (10_000, 2_100):
        assert (machine.poll(free_mib), machine.failure) == (set(), Failure.LOW)
    assert (machine.delay_s, machine.guard.blocked) == (POLL_INTERVAL_S_MIN, frozenset())


def test_an_idle_guest_is_paused_only_when_most_of_the_reserve_is_gone(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    paused = [machine.poll(free_mib) for free_mib in (2_000, 1_900, 500)]
    assert paused == [set(), {"writer"}, {"idle", "writer"}]


def test_no_guest_resumes_until_clearly_more_than_the_reserve_is_free(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    for free_mib in (0, 2_100):
        machine.poll(free_mib)
        assert (set(machine.guard.blocked), machine.failure) == ({"idle", "writer"}, Failure.FULL)
    assert (machine.poll(2_600), machine.guard.blocked) == (set(), frozenset())


def test_a_lack_of_inodes_is_reported_but_pauses_no_guest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    half_full = os.statvfs_result((GIB, GIB, 100, 50, 50, 1000, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: half_full)
    disks = SystemDisks([tmp_path])
    guard = SystemDiskGuard(disks, images=lambda _: {"guest": 1}, pause=Machine(tmp_path).pause)
    assert (guard.poll()[1], guard.blocked) == (set(), frozenset())
    worst = disks.worst_shortage()
    assert worst is not None
    assert (worst.failure, "no inodes" in worst.detail) == (Failure.FULL, True)


def test_a_guest_whose_files_cannot_be_listed_does_not_count_as_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_path: Path) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    def guests() -> list[str]:
        return list(writable_image_blocks("", lambda _: ["disk.qcow2"], tmp_path))

    monkeypatch.setattr(system_disk, "find_guests", lambda _: {"guest": os.getpid(), "exited": 0})
    with (tmp_path / "disk.qcow2").open("w"):
        assert guests() == ["guest"]
        with monkeypatch.context() as patch:
            patch.setattr(Path, "iterdir", fail)
            with pytest.raises(OSError, match="Too many"):
                guests()


async def test_a_failed_poll_is_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    errors, paused = [OSError(errno.EMFILE, "Too many open files")], asyncio.Event()

    def images(_directory: Path) -> dict[str, int]:
        if errors:
            raise errors.pop()
        return {"guest": 1}

    async def pause(_vm_uuid: str) -> None:
        paused.set()

    monkeypatch.setattr(system_disk, "POLL_RETRY_DELAY_S", 0.0)
    guard = SystemDiskGuard(Machine(tmp_path).disks, images=images, pause=pause)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(guard.run())
        await paused.wait()
        running.cancel()
