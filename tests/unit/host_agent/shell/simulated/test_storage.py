"""Simulated hosts share their disks with other processes, which change them at any time."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from host_agent.shell.simulated.images import SimulatedImages
from host_agent.shell.simulated.storage import DirectoryMapping, SimulatedDisk, SimulatedStorage
from shared.protocol.codec import encode
from shared.protocol.storage import DiskSpec, StorageConfig
from tests.contract.storage.srs import MIB, calm

SR = StorageConfig(sr_uuid="sr", type="file", device_config={"location": "/sr"}, shared=True)
ROUNDS = 100


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[SimulatedStorage]:
    """A host's storage, in which another host creates and deletes a disk all the time."""
    entries, stop = tmp_path / "entries", threading.Event()

    def create_and_delete() -> None:
        disks = DirectoryMapping(entries)
        while not stop.is_set():
            disks["/sr|other.qcow2"] = encode(SimulatedDisk(size=MIB, format="qcow2"))
            del disks["/sr|other.qcow2"]

    other_host = threading.Thread(target=create_and_delete)
    other_host.start()
    yield SimulatedStorage(
        DirectoryMapping(entries), "a", images=SimulatedImages(tmp_path / "images")
    )
    stop.set()
    other_host.join()


async def test_a_deletion_succeeds_while_another_host_deletes_disks(
    storage: SimulatedStorage, tmp_path: Path
) -> None:
    await storage.attach(SR, is_new=True)
    disk = DiskSpec(storage=SR, name="own.qcow2", size=MIB)
    for _ in range(ROUNDS):
        await storage.create_disks((disk,), calm())
        await storage.empty(disk, calm())

        await storage.delete(SR, disk.name)

    assert not list((tmp_path / "images").iterdir())


async def test_a_scan_succeeds_while_another_host_deletes_disks(storage: SimulatedStorage) -> None:
    await storage.attach(SR, is_new=True)
    await storage.create_disks((DiskSpec(storage=SR, name="own.qcow2", size=MIB),), calm())

    for _ in range(ROUNDS):
        assert "own.qcow2" in [disk.location for disk in (await storage.scan(SR)).disks]
