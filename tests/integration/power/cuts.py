"""Cuts the power during and after an operation, and compares what survives with what must."""

import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.linux.power import PluggedDisk

# What a program finds when it starts. Each item must be old or new, independently of the others.
State = Mapping[str, object]
# The power is cut before each call of these functions of `os`, in any thread.
STEPS: Final = ("fsync", "rename", "replace", "link", "unlink", "chown", "chmod")


def assert_durable(
    disk: PluggedDisk, operate: Callable[[], object], read: Callable[[], State]
) -> None:
    """Assert that a completed operation survives a power cut, and that an earlier cut is harmless.

    `operate` runs twice, each time from the disk's current content, and must close its files.
    `read` may repair files, as a starting program does.
    """
    disk.flush()
    first, second, cuts = disk.capture(), disk.capture(), list[Path]()
    old = read()

    # The earlier cuts need their own run, because they flush the directories.
    disk.restart(first)
    operate()
    completed = disk.capture()
    new = read()
    assert new != old, "the operation changes nothing"
    disk.restart(completed)
    assert read() == new, "a completed operation was lost"

    disk.restart(second)
    with _before_each_step(lambda: cuts.append(capture_metadata(disk))):
        operate()
    cuts.append(capture_metadata(disk))
    new = read()
    for number, image in enumerate(cuts):
        disk.restart(image)
        found = read()
        for key in {*old, *new, *found}:
            assert found.get(key) in (old.get(key), new.get(key)), f"cut {number} damaged {key}"


def capture_metadata(disk: PluggedDisk) -> Path:
    """Return the image of a power cut after ext4 has committed its journal, as it may at any time.

    The image has all names, owners and modes, but only the content that was flushed.
    """
    descriptor = os.open(disk.mount_point, os.O_RDONLY)
    try:
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)
    return disk.capture()


@contextmanager
def _before_each_step(cut: Callable[[], None]) -> Iterator[None]:
    lock = threading.Lock()

    def step(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        with lock:
            cut()
            return function(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        for name in STEPS:
            patch.setattr(os, name, partial(step, getattr(os, name)))
        yield


def files_in(directory: Path, pattern: str = "[!.]*") -> dict[str, object]:
    """Return the content, mode and owner of each matching file below a directory."""
    return {
        str(path.relative_to(directory)): (path.read_bytes(), s.st_mode, s.st_uid, s.st_gid)
        for path in directory.rglob(pattern)
        if path.is_file() and (s := path.stat())
    }


def assert_files_durable(
    disk: PluggedDisk, operate: Callable[[], object], pattern: str = "[!.]*"
) -> None:
    """Like `assert_durable`, for each file on the disk whose name matches. Hidden files do not."""
    assert_durable(disk, operate, partial(files_in, disk.mount_point, pattern))
