"""Disks, CDs and NICs for the guests of the contract tests."""

import subprocess
from pathlib import Path

from shared.protocol.messages import NicConfig
from shared.protocol.storage import DiskConfig

DRIVE = DiskConfig(device="hdc", source="", read_only=True, is_cdrom=True)


def an_image(folder: Path, name: str, image_format: str = "qcow2") -> str:
    path = folder / name
    arguments = ["qemu-img", "create", "-q", "-f", image_format, str(path), "1M"]
    subprocess.run(arguments, check=True)
    return str(path)


def a_disk(folder: Path, device: str = "vdb") -> DiskConfig:
    path = an_image(folder, f"{device}.qcow2")
    return DiskConfig(device=device, source=path, format="qcow2", is_shared=True)


def a_cd(folder: Path) -> DiskConfig:
    path = an_image(folder, "cd.raw", "raw")
    return DiskConfig(device="hdc", source=path, read_only=True, is_cdrom=True)


def writes(path: Path) -> bool:
    """Return whether another process could write to the image now."""
    arguments = ["qemu-io", "-f", "qcow2", "-c", "write 0 4k", str(path)]
    said = subprocess.run(arguments, capture_output=True, text=True, check=False)
    assert said.returncode == 0 or "lock" in said.stderr, said.stderr
    return said.returncode == 0


def nic(bridge: str, number: int = 1) -> NicConfig:
    mac = f"02:00:00:00:00:{number:02x}"
    return NicConfig(device=str(number), mac=mac, bridge=bridge, mtu=1400, is_internal=True)
