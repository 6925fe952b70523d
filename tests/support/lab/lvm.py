"""A loop device for an LVM volume group. LVM tests are skipped without the device mapper."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

SIZE: Final = 1 << 30
# LVM creates /dev/mapper/control even if the kernel has no device mapper.
_HAS_LVM: Final = (
    "device-mapper" in Path("/proc/misc").read_text() and shutil.which("lvm") is not None
)
needs_lvm = pytest.mark.skipif(not _HAS_LVM, reason="needs lvm2 and the kernel's device mapper")


@contextmanager
def loop_device() -> Iterator[str]:
    """Yield the path of a temporary loop device of SIZE bytes."""
    with tempfile.NamedTemporaryFile(prefix="vmpool-lvm-") as file:
        file.truncate(SIZE)
        argv = ["losetup", "--find", "--show", file.name]
        device = subprocess.run(argv, check=True, capture_output=True, text=True).stdout.strip()
        try:
            yield device
        finally:
            subprocess.run(["losetup", "--detach", device], check=True)
