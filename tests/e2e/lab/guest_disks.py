"""Fills the disks of lab guests, and matches what the guests report about them."""

import os
import subprocess
from pathlib import Path
from typing import Final

from tests.support.lab.guests import MIB

SIZE: Final = 256 * MIB
# The transfer rate in MiB/s. It is low enough to inject a fault during the transfer.
SPEED: Final = 20
END_S_MAX: Final = 300.0
HELD: Final = r"disk vda holds: (\S+)(?: (\d+))?"


def fill(image: Path) -> None:
    """Give the disk much to copy, behind what the guest writes to."""
    raw = image.with_suffix(".filling")
    raw.write_bytes(bytes(4_096) + os.urandom(SIZE - 4_096))
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", str(raw), str(image)], check=True)
    raw.unlink()
