"""Chains of images with known contents, for the tests of merges."""

import subprocess
import uuid
from pathlib import Path

from host_agent.shell.ports.storage import Storage
from shared.protocol.storage import DiskSpec, MergeImages, StorageConfig
from tests.contract.storage.srs import calm, empty_disk

# What is written to each image, from the lowest, and what the uppermost then reads.
WRITES = (
    ("write -P 1 0 256k",),
    ("write -P 2 64k 64k", "write -z 128k 64k", "write -P 2 512k 128k"),
    ("write -P 3 512k 4k",),
)
READS = (
    *("read -P 1 0 64k", "read -P 2 64k 64k", "read -P 0 128k 64k", "read -P 1 192k 64k"),
    *("read -P 3 512k 4k", "read -P 2 516k 124k", "read -P 0 640k 384k"),
)


def qemu_io(image: Path, *commands: str) -> None:
    options = [word for command in commands for word in ("-c", command)]
    argv = ["qemu-io", "-f", "qcow2", *options, str(image)]
    assert "failed" not in subprocess.run(argv, check=True, capture_output=True, text=True).stdout


async def overlay(storage: Storage, sr: StorageConfig, below: str) -> str:
    name = f"{uuid.uuid4()}.qcow2"
    order = DiskSpec(
        storage=sr, name=name, size=1 << 20, source=below, source_storage=sr, base=below
    )
    await storage.create_disks((order,), calm())
    return name


async def a_chain(storage: Storage, sr: StorageConfig, *, has_data: bool = True) -> MergeImages:
    """Create three images, and return the commit of the second."""
    names = [await empty_disk(storage, sr)]
    for commands in WRITES:
        if commands is not WRITES[0]:
            names.append(await overlay(storage, sr, names[-1]))
        if has_data:
            qemu_io(Path(sr.device_config["location"], names[-1]), *commands)
    base, top, above = names
    return MergeImages(
        vm_uuid="", incarnation=0, storage=sr, device="", above=above, top=top, base=base
    )
