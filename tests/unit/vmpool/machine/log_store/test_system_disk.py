"""The ballast gives the pool's services space on a full disk, and comes back automatically."""

import errno
import os
from pathlib import Path

import pytest

from shared.images.space_claims import allocated_bytes
from shared.storage.space_reserve import Space
from tests.support.facts import MIB
from vmpool.machine.log_store.system_disk import BALLAST, BALLAST_FILES, Ballast

SIZE = 64 * MIB
WHOLE_BALLAST = Space(SIZE, 0).system_reserve // 4


class Disk:
    """A file system that holds the ballast and `other` bytes."""

    def __init__(self, directory: Path) -> None:
        self._directory, self.other = directory, 0
        self.ballast = Ballast(directory, lambda _: self.space)

    @property
    def held(self) -> int:
        return allocated_bytes(self._directory / BALLAST)

    @property
    def space(self) -> Space:
        return Space(SIZE, SIZE - self.other - self.held)

    def fill(self) -> None:
        self.other += self.space.free


def unsupported(*_: int) -> None:
    raise OSError(errno.EOPNOTSUPP, "Operation not supported")


@pytest.mark.parametrize("fallocate", [os.posix_fallocate, unsupported, lambda *_: None])
def test_the_ballast_occupies_its_space_on_any_file_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fallocate: object
) -> None:
    monkeypatch.setattr(os, "posix_fallocate", fallocate)
    disk = Disk(tmp_path)
    disk.ballast.adjust(0)
    assert disk.held == WHOLE_BALLAST


def test_only_the_needed_part_is_released_and_later_restored(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.ballast.adjust(0)
    disk.fill()
    for now in range(600):
        disk.ballast.adjust(now)
    assert disk.space.free == disk.space.system_minimum
    disk.other = 0
    disk.ballast.adjust(600)
    assert disk.held == WHOLE_BALLAST


def test_a_program_that_keeps_writing_does_not_get_the_ballast_within_minutes(
    tmp_path: Path,
) -> None:
    disk = Disk(tmp_path)
    disk.ballast.adjust(0)
    for now in range(180):
        disk.fill()
        disk.ballast.adjust(now)
    assert disk.held == WHOLE_BALLAST // BALLAST_FILES
