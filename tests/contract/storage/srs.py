"""SRs and disks for the storage contract, in real directories and in the simulation."""

import contextlib
import shutil
import subprocess
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.ports.storage import Storage
from host_agent.shell.simulated.storage import DirectoryMapping, SimulatedStorage
from host_agent.shell.storage.files import FileStorage
from host_agent.shell.transfers.disks import DiskTransfers
from shared.images.control import CommandControl
from shared.protocol.requests.transfer import OpenTransfer, TransferPending, TransferResponse
from shared.protocol.storage import DiskSpec, StorageConfig

FILES, MEMORY, FOLDER = "image files", "simulated in memory", "simulated in a folder"
MIB = 1024 * 1024
needs_qemu = pytest.mark.skipif(shutil.which("qemu-img") is None, reason="there is no qemu-img")


def storage_of(kind: str, folder: Path) -> Storage:
    match kind:
        case "image files":
            return FileStorage()
        case "simulated in memory":
            return SimulatedStorage({}, "a")
        case _:
            return SimulatedStorage(DirectoryMapping(folder / "entries"), "a")


@contextlib.asynccontextmanager
async def an_sr(kind: str, folder: Path) -> AsyncIterator[tuple[Storage, StorageConfig]]:
    storage = storage_of(kind, folder)
    config = StorageConfig(
        sr_uuid=str(uuid.uuid4()),
        type="file",
        device_config={"location": str(folder / "sr")},
    )
    await storage.attach(config, is_new=True)
    yield storage, config


def new_name(image_format: str = "qcow2") -> str:
    return f"{uuid.uuid4()}.{image_format}"


def calm() -> CommandControl:
    return CommandControl(lambda _share: None, lambda: False)


async def opened(transfers: DiskTransfers, **asked: Any) -> TransferResponse:
    """Poll the host as a master does until the transfer `one` has begun, and return its response."""
    while (
        answer := await transfers.handle(OpenTransfer(transfer="one", **asked))
    ) == TransferPending():
        pass
    return answer


async def empty_disk(storage: Storage, sr: StorageConfig, image_format: str = "qcow2") -> str:
    name = new_name(image_format)
    await storage.create_disks(
        (DiskSpec(storage=sr, name=name, size=MIB, format=image_format),), calm()
    )
    return name


async def names_in(storage: Storage, sr: StorageConfig) -> list[str]:
    return sorted(disk.location for disk in (await storage.scan(sr)).disks)


def clone_order(sr: StorageConfig, source: str) -> DiskSpec:
    return DiskSpec(
        storage=sr,
        name=new_name(),
        size=MIB,
        source=source,
        source_storage=sr,
        base=new_name(),
    )


async def a_clone(storage: Storage, sr: StorageConfig) -> tuple[str, DiskSpec]:
    """A disk, and what made its clone."""
    source = await empty_disk(storage, sr)
    order = clone_order(sr, source)
    await storage.create_disks((order,), calm())
    return source, order


def qemu_io(path: Path, command: str) -> str:
    arguments = ["qemu-io", "-f", "qcow2", "-c", command, str(path)]
    return subprocess.run(arguments, capture_output=True, text=True, check=True).stdout
