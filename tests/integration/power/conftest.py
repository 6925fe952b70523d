"""The disk on which the tests of this directory cut the power."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.linux.power import PluggedDisk


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[PluggedDisk]:
    if os.geteuid() != 0 or not os.access("/dev/loop-control", os.W_OK):
        pytest.skip("a power cut needs root and loop devices")
    if shutil.which("mkfs.ext4") is None:
        pytest.skip("there is no mkfs.ext4")
    plugged = PluggedDisk(tmp_path / "disk", tmp_path)
    with plugged.running():
        yield plugged
    for image in tmp_path.glob("*.image"):
        image.unlink()
